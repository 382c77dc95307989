//! State URLs after the response has begun.

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::puppet::{Handler, Peer, Puppet};
use crate::common::{HANG, Scratch, until};
use crate::proxy::world::{GRPC, open_body, post};

pub(super) const EVENTS: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: text/event-stream\r\n\
                      Transfer-Encoding: chunked\r\n\r\n";
pub(super) const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
pub(super) const LAST_CHUNK: &str = "0\r\n\r\n";

fn stream(proxy: &Puppet) -> (Peer, Handler) {
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    handler.peer.write(EVENTS);
    client.read().is(200, "");
    (client, handler)
}

#[test]
fn a_websocket_commits_while_it_is_open_and_shortly_after_its_close() {
    let scratch = Scratch::new("state-socket");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut client, mut socket) = proxy.call("GET /c/ann", UPGRADE);
    socket.state("GET", "").is(404, "");
    socket.put("connected");
    socket
        .peer
        .write(&format!("HTTP/1.1 101 X\r\n{UPGRADE}\r\n"));
    client.read().is(101, "");
    proxy.value("ann").is(200, "connected");

    proxy.store("ann", "newer");
    socket
        .put("based on an older value")
        .is(409, "read it again");
    socket.state("POST", "/commit").is(409, "read it again");
    socket.state("GET", "").is(200, "newer");
    socket.put("message").is(204, "");
    socket.state("POST", "/commit").is(204, "");
    proxy.value("ann").is(200, "message");
    socket.put("rolled back");
    socket.state("POST", "/rollback").is(204, "");
    proxy.value("ann").is(200, "message");

    socket.peer.write("still open\n");
    client.read_to("still open\n").unwrap();

    // The handler of the last message is in its transaction when the connection closes, and that of the disconnect follows.
    socket.state("GET", "").is(200, "message");
    client.close();
    socket.peer.closed();
    socket.peer.close();
    client.closed();
    for value in ["last message", "disconnected"] {
        socket.put(value).is(204, "");
        socket.state("POST", "/commit").is(204, "");
        proxy.value("ann").is(200, value);
    }
    socket.put("never committed").is(204, "");
    proxy.value("ann").is(200, "disconnected");
    socket.state("GET", "").is(410, "");
    proxy
        .node
        .logs(&["a closed WebSocket left a transaction open"]);
}

#[test]
fn the_end_of_a_stream_commits_and_an_abort_discards() {
    let scratch = Scratch::new("state-stream");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (mut client, mut handler) = stream(&proxy);
    handler.put("at the end").is(204, "");
    handler.peer.write(LAST_CHUNK);
    client.read_to(LAST_CHUNK).unwrap();
    proxy.value("ann").is(200, "at the end");
    until(
        || handler.state("GET", "").status(),
        |status| *status == 410,
    );

    let (mut client, handler) = stream(&proxy);
    handler.put("aborted").is(204, "");
    drop(handler);
    assert_eq!(client.read_to(LAST_CHUNK), None);

    // The client does not get a complete response for a transaction that has failed.
    let (mut client, mut handler) = stream(&proxy);
    handler.put("half").is(204, "");
    handler.state("PUT", "/unknown").is(400, "");
    handler.peer.write(LAST_CHUNK);
    assert_eq!(client.read_to(LAST_CHUNK), None);
    let (mut client, mut handler) = proxy.call("POST /c/ann", "");
    handler
        .peer
        .write("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\n");
    client.read_to("\r\n\r\n").unwrap();
    handler.state("PUT", "/unknown").is(400, "");
    handler.peer.write("done\n");
    assert_eq!(client.read_to("done\n"), None);
    proxy.value("ann").is(200, "at the end");
}

#[test]
fn the_status_in_the_trailers_of_a_grpc_call_decides() {
    /// Stores the request's `x-value` before or after the start of the response, and ends with the status in `x-status`.
    async fn handle(request: http::Request<axum::body::Body>) -> Response<axum::body::Body> {
        let header = |name: &str| request.headers()[name].to_str().unwrap().to_owned();
        let (url, status) = (header("funk-state"), header("x-status"));
        let put = move |value: String| {
            let (address, token) = url["http://".len()..].split_once('/').unwrap();
            super::send(address, &format!("PUT /{token}"), "", value.as_bytes())
                .read()
                .is(204, "");
        };
        let (frames, body) = open_body();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", status.parse().unwrap());
        let value = header("x-value");
        if value.starts_with("before") {
            put(value);
            frames.send(Frame::trailers(trailers)).unwrap();
        } else {
            tokio::spawn(async move {
                // The client ends its body once it has the start of the response.
                request.into_body().collect().await.unwrap();
                put(value);
                frames.send(Frame::data(Bytes::from("message"))).unwrap();
                frames.send(Frame::trailers(trailers)).unwrap();
            });
        }
        Response::builder()
            .header("content-type", GRPC)
            .body(body)
            .unwrap()
    }

    let scratch = Scratch::new("state-grpc");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let arguments = format!(
        "--name n1 --listen 127.0.0.1:0 --shards 1 --key path:1 --state log --upstream http://{}",
        listener.local_addr().unwrap()
    );
    runtime.spawn(axum::serve(listener, axum::Router::new().fallback(handle)).into_future());
    let (node, http) = scratch.proxy(&arguments);
    for (value, status, stored) in [
        ("before", "0", "before"),
        ("before, failed", "9", "before"),
        ("after", "0", "after"),
        ("after, failed", "9", "after"),
    ] {
        let call = async {
            let io = TokioIo::new(tokio::net::TcpStream::connect(&http).await.unwrap());
            let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
            let (mut sender, connection) = connected.unwrap();
            tokio::spawn(connection);
            let (upload, body) = open_body();
            let mut request = post("/c/ann", GRPC, body);
            request
                .headers_mut()
                .insert("x-value", value.parse().unwrap());
            request
                .headers_mut()
                .insert("x-status", status.parse().unwrap());
            let response = sender.send_request(request).await.unwrap();
            drop(upload);
            response.collect().await.unwrap()
        };
        let body = runtime.block_on(async { tokio::time::timeout(HANG, call).await });
        assert_eq!(body.unwrap().trailers().unwrap()["grpc-status"], status);
        let get = [
            "state",
            "get",
            "proxy",
            "ann",
            "--connect",
            &node.addr.to_string(),
        ];
        assert_eq!(scratch.funk(&get).json()[0]["text"], stored);
    }
}
