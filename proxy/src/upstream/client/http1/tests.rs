//! A connection to a program that misbehaves, or whose client does.

use bytes::Bytes;
use funk_http::{Body, BoxError};
use futures_util::stream::poll_fn;
use http::Request;
use http::request::Parts;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{Connection, SendError};

const BEGUN: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na";

/// A connection on which the program has written this, and the program's end of it.
async fn connection(response: &str) -> (Box<Connection>, DuplexStream) {
    let (near, mut far) = duplex(1_024);
    far.write_all(response.as_bytes()).await.unwrap();
    (Connection::new(Box::new(near), None), far)
}

fn put() -> Parts {
    Request::put("/").body(()).unwrap().into_parts().0
}

fn upload() -> (UnboundedSender<Result<Frame<Bytes>, BoxError>>, Body) {
    let (sender, mut frames) = unbounded_channel();
    let body = StreamBody::new(poll_fn(move |cx| frames.poll_recv(cx)));
    (sender, body.boxed_unsync())
}

#[tokio::test]
async fn a_connection_is_not_reused_after_a_close_or_surplus_bytes() {
    const DONE: &str = "HTTP/1.1 204 No Content\r\n\r\n";
    for (surplus, later) in [("x", None), ("", Some("x")), ("", Some(""))] {
        let (mut connection, mut program) = connection(&format!("{DONE}{surplus}")).await;
        connection
            .send("h", &put(), Body::default(), Default::default())
            .await
            .unwrap();
        if let Some(later) = later {
            connection.check().await.unwrap();
            match later {
                "" => program.shutdown().await.unwrap(),
                later => program.write_all(later.as_bytes()).await.unwrap(),
            }
        }
        let checked = connection.check().await;
        assert!(
            matches!(checked, Err(SendError::NotSent(_))),
            "{surplus:?} {later:?}"
        );
    }
}

#[tokio::test]
async fn the_response_of_a_program_that_refuses_an_upload_is_read() {
    let (mut connection, program) =
        connection("HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n").await;
    drop(program);
    let response = connection
        .send("h", &put(), Body::default(), Default::default())
        .await;
    assert_eq!(response.unwrap().status(), 413);
    assert!(!connection.is_reusable());
}

#[tokio::test]
async fn a_broken_upload_fails_its_request_or_the_response_that_has_begun() {
    let ((mut early, _program), (client, body)) = (connection("").await, upload());
    client.send(Err("broken".into())).unwrap();
    assert!(matches!(
        early.send("h", &put(), body, Default::default()).await,
        Err(SendError::Upload)
    ));

    let ((mut late, mut program), (client, body)) = (connection(BEGUN).await, upload());
    late.send("h", &put(), body, Default::default())
        .await
        .unwrap();
    client.send(Err("broken".into())).unwrap();
    let mut received = String::new();
    program.read_to_string(&mut received).await.unwrap();
    assert!(received.ends_with("chunked\r\n\r\n"), "{received}");
    drop(program);
    let error = late.collect().await.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(SendError::Upload)),
        "{error}"
    );
}

#[tokio::test]
async fn an_upload_outlasts_its_response_only_if_that_is_complete() {
    for is_complete in [false, true] {
        let ((mut connection, mut program), (client, body)) = (connection(BEGUN).await, upload());
        connection
            .send("h", &put(), body, Default::default())
            .await
            .unwrap();
        if is_complete {
            program.write_all(b"b").await.unwrap();
            (&mut connection).collect().await.unwrap();
        }
        drop((connection, client));
        let mut received = String::new();
        program.read_to_string(&mut received).await.unwrap();
        assert_eq!(received.ends_with("0\r\n\r\n"), is_complete, "{received}");
    }
}
