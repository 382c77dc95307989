//! What the proxy carries besides plain HTTP/1. Every proxy is asked: one owns the key, and the others forward.

use funk_harness::http::send_raw;
use futures_util::{SinkExt, StreamExt};
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Frame;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;

use super::message;
use super::single::http2_over;
use super::world::{GRPC, World, open_body, post};

#[test]
fn http2_and_websockets_pass_through_whichever_proxy_is_asked() {
    let world = World::start::<3>("proxy-protocols");
    for http in &world.http {
        // The program is asked over HTTP/2 for the first, and over HTTP/1 for the second.
        for kind in [GRPC, "text/plain"] {
            bodies_are_streamed_with_their_trailers(&world, http, kind);
        }
        for path in ["/carts/ann", "/without-key"] {
            world.wait(a_websocket_carries_messages(http, path));
        }
    }
    for http in &world.http {
        the_program_sees_the_host_that_the_client_named(&world, http);
        headers_of_one_connection_stay_there(http);
        a_get_keeps_its_streamed_body(&world, http);
        world.wait(many_small_messages_wait_for_a_slow_reader(http));
    }
}

fn bodies_are_streamed_with_their_trailers(world: &World, http: &str, kind: &str) {
    let (sender, body) = open_body();
    let mut request = post("/carts/ann", kind, body);
    // HTTP/1 carries only trailers that were announced.
    let announced = "x-sum".parse().unwrap();
    request.headers_mut().insert("trailer", announced);
    let response = world.ask(http, request);
    assert_eq!(response.status(), 200, "{kind}: {response:?}");
    let mut echo = response.into_body();
    for piece in ["apples", "pears"] {
        sender.send(Frame::data(piece.into())).unwrap();
        let frame = world.wait(echo.frame()).unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), piece, "{kind}");
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", 2.into());
    sender.send(Frame::trailers(trailers.clone())).unwrap();
    drop(sender);
    let rest = world.wait(echo.collect()).unwrap();
    assert_eq!(rest.trailers(), Some(&trailers), "{kind}");
}

async fn a_websocket_carries_messages(http: &str, path: &str) {
    let stream = TcpStream::connect(http).await.unwrap();
    let connected = tokio_tungstenite::client_async(format!("ws://shop.example{path}"), stream);
    let (mut socket, _) = connected.await.unwrap();
    for text in ["apples", "pears"] {
        socket.send(Message::text(text)).await.unwrap();
        assert_eq!(socket.next().await.unwrap().unwrap(), Message::text(text));
    }
    socket.close(None).await.unwrap();
    assert!(socket.next().await.unwrap().unwrap().is_close());
}

fn the_program_sees_the_host_that_the_client_named(world: &World, http: &str) {
    for path in ["/carts/ann", "/without-key"] {
        for kind in ["text/plain", GRPC] {
            let response = world.ask(http, post(path, kind, ""));
            let host = response.headers().get("x-host");
            let host = host.map(|host| host.to_str().unwrap());
            assert_eq!(host, Some("shop.example"), "{path}, {kind}");
        }
    }
}

/// The program would send `x-hop` back, and answers `x-keep` with `keep-alive`.
fn headers_of_one_connection_stay_there(http: &str) {
    for path in ["/carts/ann", "/without-key"] {
        let headers = "Host: shop\r\nConnection: x-hop\r\nx-hop: 1\r\nx-keep: timeout=5";
        let mut stream = send_raw(http, &format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n"));
        let (head, _) = message(&mut stream).unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
        for name in ["x-hop", "keep-alive"] {
            assert!(!head.contains(name), "{path}: {head}");
        }
    }
}

fn a_get_keeps_its_streamed_body(world: &World, http: &str) {
    for path in ["/carts/ann", "/without-key"] {
        let (sender, body) = open_body();
        let mut request = post(path, "text/plain", body);
        *request.method_mut() = http::Method::GET;
        let echo = world.ask(http, request).into_body();
        let _ = sender.send(Frame::data("query".into()));
        drop(sender);
        let echo = world.wait(echo.collect()).unwrap();
        assert_eq!(echo.to_bytes(), "query", "{path}");
    }
}

async fn many_small_messages_wait_for_a_slow_reader(http: &str) {
    const MESSAGE: &str = "\0\0\0\0\x05apple";
    const MESSAGES: usize = 3_000;
    let stream = TcpStream::connect(http).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (sender, body) = open_body();
    let request = post("/carts/ann", GRPC, body);
    let response = http2_over(stream).await.send_request(request);
    for _ in 0..MESSAGES {
        sender.send(Frame::data(MESSAGE.into())).unwrap();
    }
    drop(sender);
    let echo = response.await.unwrap().collect().await.unwrap();
    assert_eq!(echo.to_bytes().len(), MESSAGES * MESSAGE.len());
}
