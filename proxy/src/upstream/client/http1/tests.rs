//! A connection to a program that misbehaves, or whose client does.

use bytes::Bytes;
use funk_http::{Body, BoxError};
use futures_util::FutureExt;
use futures_util::stream::poll_fn;
use http::request::Parts;
use http::{HeaderMap, HeaderName, Request};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{Connection, Extras, SendError};
use crate::transport::full;

/// In these tests `|` stands for the end of a line.
const BEGUN: &str = "HTTP/1.1 200 OK|content-length: 2||a";
const DONE: &str = "HTTP/1.1 204 No Content||";
const PIPE_BYTES: usize = 1_024;

/// A connection, and the program's end of it.
async fn open() -> (Box<Connection>, DuplexStream) {
    let (near, far) = duplex(PIPE_BYTES);
    (Connection::open(Box::new(near), None).await.unwrap(), far)
}

/// Parses "METHOD|name: value|...".
fn head(text: &str) -> Parts {
    let mut lines = text.split('|');
    let mut request = Request::builder().method(lines.next().unwrap());
    for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    request.body(()).unwrap().into_parts().0
}

/// Sends a request, to which the program responds without reading it.
async fn exchange(request: &str, body: Body, response: &str) -> (Box<Connection>, DuplexStream) {
    let (mut connection, mut program) = open().await;
    let (request, response) = (head(request), response.replace('|', "\r\n"));
    let send = connection.send("h", &request, body, Extras::default());
    let (sent, written) = tokio::join!(biased; send, program.write_all(response.as_bytes()));
    sent.unwrap();
    written.unwrap();
    (connection, program)
}

async fn received(mut program: DuplexStream) -> String {
    let mut text = String::new();
    program.read_to_string(&mut text).await.unwrap();
    text.replace("\r\n", "|")
}

fn upload() -> (UnboundedSender<Result<Frame<Bytes>, BoxError>>, Body) {
    let (sender, mut frames) = unbounded_channel();
    let body = StreamBody::new(poll_fn(move |cx| frames.poll_recv(cx)));
    (sender, body.boxed_unsync())
}

#[tokio::test]
async fn a_request_has_exactly_one_framing_and_only_announced_trailers() {
    let streamed = || {
        let (client, body) = upload();
        let trailers =
            ["sum", "other", "host"].map(|name| (HeaderName::from_static(name), 1.into()));
        client.send(Ok(Frame::data("ab".into()))).unwrap();
        client
            .send(Ok(Frame::trailers(HeaderMap::from_iter(trailers))))
            .unwrap();
        body
    };
    for (request, body, expected) in [
        ("GET", full(""), "host: h||"),
        ("POST|host: a", full(""), "host: a|content-length: 0||"),
        (
            "GET",
            streamed(),
            "host: h|transfer-encoding: chunked||2|ab|0||",
        ),
        (
            "PUT|content-length: 2, 2|content-length: 3",
            streamed(),
            "content-length: 2|host: h||ab",
        ),
        (
            "PUT|trailer: Sum, host",
            streamed(),
            "trailer: Sum, host|host: h|transfer-encoding: chunked||2|ab|0|sum: 1||",
        ),
        (
            "GET|te: trailers",
            full(""),
            "te: trailers|host: h|connection: TE||",
        ),
        (
            "GET|upgrade: chat|te: trailers",
            full(""),
            "upgrade: chat|host: h|connection: Upgrade||",
        ),
    ] {
        let (_, program) = exchange(request, body, DONE).await;
        let text = received(program).await;
        assert_eq!(text.split_once(" / HTTP/1.1|").unwrap().1, expected);
    }
}

#[tokio::test]
async fn a_connection_is_reused_only_if_both_sides_agree_on_the_end_of_the_response() {
    for (method, response, is_reused) in [
        ("GET", "1.1 200 OK|content-length: 0||", true),
        ("GET", "1.1 200 OK|content-length: 1||a", true),
        ("GET", "1.1 200 OK|content-length: 1||ab", false),
        (
            "GET",
            "1.1 200 OK|transfer-encoding: chunked||1|a|0||",
            true,
        ),
        (
            "GET",
            "1.1 200 OK|transfer-encoding: chunked||0|a: b||",
            true,
        ),
        ("GET", "1.1 204 OK||", true),
        ("GET", "1.1 204 OK||x", false),
        ("GET", "1.1 204 OK|content-length: 2||", false),
        ("GET", "1.1 304 OK|transfer-encoding: chunked||", false),
        ("HEAD", "1.1 200 OK|content-length: 2||", false),
        ("GET", "1.1 204 OK|connection: x, Close||", false),
        ("GET", "1.0 204 OK||", false),
        ("GET", "1.0 204 OK|connection: Keep-Alive||", true),
    ] {
        let (mut connection, _program) =
            exchange(method, full(""), &format!("HTTP/{response}")).await;
        (&mut connection).collect().await.unwrap();
        assert_eq!(connection.check().is_ok(), is_reused, "{response}");
    }
}

#[tokio::test]
async fn an_idle_connection_is_not_reused_after_a_close_or_surplus_bytes() {
    for closes in [false, true] {
        let (mut connection, mut program) = exchange("PUT", full(""), DONE).await;
        connection.check().unwrap();
        match closes {
            true => program.shutdown().await.unwrap(),
            false => program.write_all(b"x").await.unwrap(),
        }
        assert!(matches!(connection.check(), Err(SendError::NotSent(_))));
    }
}

#[tokio::test]
async fn a_request_is_not_written_if_its_shard_is_lost() {
    let ((mut connection, program), request) = (open().await, head("PUT"));
    let extras = Extras {
        is_shard_lost: Some(&|| true),
        ..Extras::default()
    };
    let sent = connection
        .send("h", &request, full(""), extras)
        .now_or_never();
    assert!(matches!(sent, Some(Err(SendError::Connect(_)))));
    drop(connection);
    assert_eq!(received(program).await, "");
}

#[tokio::test]
async fn the_response_of_a_program_that_refuses_an_upload_is_read() {
    let ((reader, mut program), (writer, _)) = (duplex(PIPE_BYTES), duplex(1));
    let stream = Box::new(tokio::io::join(reader, writer));
    let (mut connection, request) = (Connection::open(stream, None).await.unwrap(), head("PUT"));
    let send = connection.send("h", &request, full("a"), Extras::default());
    let respond = program.write_all(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n");
    let (response, _) = tokio::join!(biased; send, respond);
    assert_eq!(response.unwrap().status(), 413);
    assert!(connection.check().is_err());
}

#[tokio::test]
async fn a_broken_upload_fails_its_request_or_the_response_that_has_begun() {
    for last in [Err("broken".into()), Ok(Frame::data("short".into()))] {
        let ((mut early, _program), (client, body)) = (open().await, upload());
        client.send(last).unwrap();
        drop(client);
        let request = head("PUT|content-length: 9");
        let sent = early.send("h", &request, body, Extras::default()).await;
        assert!(matches!(sent, Err(SendError::Upload)), "{sent:?}");
    }

    let (client, body) = upload();
    let (late, program) = exchange("PUT", body, BEGUN).await;
    client.send(Err("broken".into())).unwrap();
    assert!(received(program).await.ends_with("chunked||"));
    assert!(late.collect().await.is_err());
}

#[tokio::test]
async fn an_upload_outlasts_its_response_only_if_that_is_complete() {
    for is_complete in [false, true] {
        let (client, body) = upload();
        let (mut connection, mut program) = exchange("PUT", body, BEGUN).await;
        if is_complete {
            program.write_all(b"b").await.unwrap();
            (&mut connection).collect().await.unwrap();
        }
        drop((connection, client));
        assert_eq!(received(program).await.ends_with("0||"), is_complete);
    }
}

#[tokio::test]
async fn an_upload_that_waits_in_the_write_buffer_outlasts_its_response() {
    let body = "a".repeat(PIPE_BYTES * 4);
    let (_, program) = exchange("PUT", full(body.clone()), DONE).await;
    assert!(received(program).await.ends_with(&body));
}
