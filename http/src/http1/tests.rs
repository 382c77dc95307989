//! The decoder of responses, by examples and against hyper's client.

use std::time::Duration;

use bytes::BytesMut;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

#[derive(Debug, PartialEq)]
struct Decoded {
    status: u16,
    body: Vec<u8>,
    trailers: HeaderMap,
}

/// Decodes a final response that arrives in pieces of this size, after which the connection closes.
fn decode(bytes: &[u8], size: usize) -> Result<(Head, Decoded), String> {
    let (mut decoder, mut input) = (Decoder::default(), BytesMut::new());
    let (mut pieces, text) = (bytes.chunks(size), |error: Malformed| error.to_string());
    let head = loop {
        match decoder.head(&mut input, false).map_err(text)? {
            Some(head) if head.response.status().is_informational() => {}
            Some(head) => break head,
            None => input.extend(pieces.next().ok_or("cut")?),
        }
    };
    let mut decoded = Decoded {
        status: head.response.status().as_u16(),
        body: Vec::new(),
        trailers: HeaderMap::new(),
    };
    while !decoder.is_complete() {
        match decoder
            .frame(&mut input)
            .map_err(text)?
            .map(|frame| frame.into_data())
        {
            Some(Ok(data)) => decoded.body.extend(data),
            Some(Err(frame)) => decoded.trailers = frame.into_trailers().unwrap(),
            None if let Some(piece) = pieces.next() => input.extend(piece),
            None => {
                decoder.close();
                decoder.remaining().filter(|&left| left == 0).ok_or("cut")?;
            }
        }
    }
    Ok((head, decoded))
}

async fn decode_with_hyper(bytes: Vec<u8>) -> Option<Decoded> {
    let (near, mut far) = tokio::io::duplex(1 << 20);
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(near));
    let (mut sender, connection) = handshake.await.unwrap();
    let server = async move {
        far.read_u8().await.unwrap();
        far.write_all(&bytes).await.unwrap();
    };
    let client = async move {
        let response = sender.send_request(Request::new(Empty::<&[u8]>::new()));
        let (head, body) = response.await.ok()?.into_parts();
        let body = body.collect().await.ok()?;
        Some(Decoded {
            status: head.status.as_u16(),
            trailers: body.trailers().cloned().unwrap_or_default(),
            body: body.to_bytes().into(),
        })
    };
    tokio::join!(client, server, connection).0
}

fn wire(text: &str) -> Vec<u8> {
    text.replace('|', "\r\n").into_bytes()
}

#[test]
fn malformed_responses_are_rejected_however_they_arrive() {
    let chunked = |body: &str| format!("HTTP/1.1 200 OK|transfer-encoding: chunked||{body}");
    let head = |lines: &str| format!("HTTP/1.1 200 OK|{lines}||ab");
    for (response, reason) in [
        ("SSH-2.0".to_owned(), "not HTTP/1"),
        ("HTTP/1.1 099 x||".to_owned(), "not HTTP/1"),
        (head("content-length: 3"), "cut"),
        (head("content-length: +2"), "Content-Length"),
        (
            head("content-length: 1|content-length: 2"),
            "Content-Length",
        ),
        (
            head("content-length: x|content-length: 2"),
            "Content-Length",
        ),
        (
            head("content-length: 18446744073709551618"),
            "Content-Length",
        ),
        (head("transfer-encoding: gzip, chunked"), "coding"),
        (
            head("transfer-encoding: chunked|transfer-encoding: chunked"),
            "coding",
        ),
        (head("a b: c"), "invalid header"),
        (head(&["a: b"; MAX_HEADER_LINES + 1].join("|")), "too many"),
        (
            head(&format!("a: {}", "b".repeat(MAX_HEAD_BYTES as usize))),
            "too large",
        ),
        (chunked("0||").replace("1.1", "1.0"), "HTTP/1.0"),
        (chunked("||"), "chunk"),
        (chunked("1\na|0||"), "chunk"),
        (chunked("1|ab|0||"), "chunk"),
        (chunked("10000000000000001|a|0||"), "chunk"),
        (chunked(&format!("1;{}|a|0||", "x".repeat(20_000))), "chunk"),
        (chunked("1|a|0|"), "cut"),
        (
            chunked(&format!("0|{}|", "a: b|".repeat(MAX_HEADER_LINES + 1))),
            "too many",
        ),
    ] {
        for size in [1, 7, usize::MAX] {
            let error = decode(&wire(&response), size).unwrap_err();
            assert!(error.contains(reason), "{error}: {response:.200}");
        }
    }
}

#[test]
fn a_head_may_have_any_number_of_lines_up_to_the_limit() {
    for lines in (0..70).chain([MAX_HEADER_LINES]) {
        let response = format!("HTTP/1.1 200 OK|{}|", "a: b|".repeat(lines));
        let (head, _) = decode(&wire(&response), usize::MAX).unwrap();
        assert_eq!(head.response.headers().len(), lines);
    }
}

#[test]
fn a_connection_stays_open_only_if_both_sides_agree_on_the_end_of_the_response() {
    for (response, stays_open) in [
        ("HTTP/1.1 200 OK|content-length: 0||", true),
        ("HTTP/1.1 204 OK||", true),
        ("HTTP/1.1 200 OK||", false),
        (
            "HTTP/1.1 204 OK|connection: x, Close|connection: keep-alive||",
            false,
        ),
        ("HTTP/1.0 204 OK||", false),
        ("HTTP/1.0 204 OK|connection: Keep-Alive||", true),
        ("HTTP/1.1 200 OK|transfer-encoding: chunked||0||", true),
        (
            "HTTP/1.1 200 OK|transfer-encoding: chunked|content-length: 1||0||",
            false,
        ),
    ] {
        let (head, _) = decode(&wire(response), 1).unwrap();
        assert_eq!(head.stays_open, stays_open, "{response}");
    }
}

#[test]
fn headers_are_repaired_for_the_next_hop() {
    let response = "|HTTP/1.1 200 Fine|a : b|  c|content-length: 1, 1|content-length: 1|keep-alive: max=9, timeout=5|empty:||x";
    let (head, _) = decode(&wire(response), 1).unwrap();
    let headers = format!("{:?}", head.response.headers());
    assert_eq!(
        headers,
        r#"{"a": "b c", "content-length": "1", "empty": ""}"#
    );
    assert_eq!(head.keep_alive, Some(Duration::from_secs(5)));
    let reason = head.response.extensions().get::<hyper::ext::ReasonPhrase>();
    assert_eq!(reason.unwrap().as_bytes(), b"Fine");
}

fn responses() -> impl Strategy<Value = String> {
    let chunk = ("[a-c|0]{1,20}", "(;x=y)?")
        .prop_map(|(data, extension)| format!("{:x}{extension}|{data}|", wire(&data).len()));
    let chunked = (prop::collection::vec(chunk, 0..4), "(t: [a-c]\\|){0,2}");
    let framed = prop_oneof![
        "[a-c|]{0,20}".prop_map(|body| format!("|{body}")),
        ("[a-c|]{0,20}", 0..20)
            .prop_map(|(body, length)| format!("content-length: {length}||{body}")),
        chunked.prop_map(|(chunks, trailers)| format!(
            "transfer-encoding: chunked||{}0|{trailers}|",
            chunks.concat()
        )),
    ];
    let start = "(HTTP/1\\.1 10[03] x\\|\\|){0,2}HTTP/1\\.[01] (200|204|304|500) x\\|([a-c]: [a-c]\\|){0,2}";
    (start, framed).prop_map(|(start, framed)| start + &framed)
}

proptest! {
    #![proptest_config(Config { cases: 2_000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn whole_and_truncated_responses_are_decoded_as_hyper_decodes_them(
        response in responses(),
        size in 1..40_usize,
        cut in prop_oneof![Just(0), 0..30_usize],
    ) {
        let mut bytes = wire(&response);
        bytes.truncate(bytes.len().saturating_sub(cut));
        let ours = decode(&bytes, size).ok().map(|(_, decoded)| decoded);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        prop_assert_eq!(ours, runtime.block_on(decode_with_hyper(bytes)));
    }
}
