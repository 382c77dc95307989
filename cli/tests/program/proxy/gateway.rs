//! The duties of a gateway, in front of a program that writes HTTP/1 byte by byte.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use axum::body::Body;
use funk_harness::http::rest;
use http::{Method, Request};
use http_body_util::BodyExt;

use super::message;
use super::single::{Single, read_through, run};
use super::world::post;
use crate::common::{HANG, Scratch, until};

/// The last path of each connection that has closed.
type Closed = Arc<Mutex<Vec<String>>>;

fn start(scratch: &Scratch, way: &[&str], flags: &str) -> (Single, Closed) {
    let (listener, closed) = (TcpListener::bind("127.0.0.1:0").unwrap(), Closed::default());
    let flags = format!(
        "--upstream http://{} {flags}",
        listener.local_addr().unwrap()
    );
    let shared = closed.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, closed) = (stream.unwrap(), shared.clone());
            std::thread::spawn(move || {
                let mut path = String::new();
                while let Some((head, body)) = message(&mut stream) {
                    path = head.split(' ').nth(1).unwrap().to_owned();
                    if respond(&mut stream, &path, &(head + &body)).is_err() {
                        break;
                    }
                }
                closed.lock().unwrap().push(path);
            });
        }
    });
    (Single::start(scratch, way, &flags), closed)
}

/// Usually sends the request back, with the port that it came from in `x-port`. An error closes the connection.
fn respond(stream: &mut TcpStream, path: &str, request: &str) -> io::Result<()> {
    const OK: &str = "HTTP/1.1 200 OK\r\n";
    let mut write = {
        let mut stream = stream.try_clone()?;
        move |text: String| stream.write_all(text.as_bytes())
    };
    let mut head = format!("{OK}x-port: {}\r\n", stream.peer_addr()?.port());
    match path.rsplit('/').next().unwrap() {
        "hints" => head.insert_str(0, "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"),
        "only-hints" => return write("HTTP/1.1 103 Early Hints\r\n\r\n".to_owned()),
        "many" => head += &"Set-Cookie: a=1\r\n".repeat(900),
        "brief" => head += "Keep-Alive: max=9, timeout=1\r\n",
        "last" => head += "Keep-Alive: timeout=0\r\n",
        "folded" => head += "X-Folded : a\r\n b\r\n",
        "coded" => {
            return write(format!(
                "{OK}Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"
            ));
        }
        "both" => {
            let framing = "Content-Length: 1\r\nTransfer-Encoding: chunked";
            return write(format!("{OK}{framing}\r\n\r\n3\r\nabc\r\n0\r\n\r\n"));
        }
        "old" => {
            write("HTTP/1.0 200 OK\r\n\r\nabc".to_owned())?;
            return Err(io::ErrorKind::Other.into());
        }
        "idle" => return write(format!("{OK}Content-Length: 9\r\n\r\na")),
        "endless" => {
            write(format!("{OK}\r\n"))?;
            io::copy(&mut io::repeat(0), stream)?;
        }
        "greeting" => {
            let upgrade = "Upgrade: chat\r\nConnection: upgrade";
            return write(format!("HTTP/1.1 101 Go\r\n{upgrade}\r\n\r\nhello"));
        }
        "socket" => {
            write("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n".to_owned())?;
            io::copy(&mut stream.try_clone()?, stream)?;
        }
        _ => {}
    }
    let body = if request.starts_with("HEAD") {
        ""
    } else {
        request
    };
    write(format!(
        "{head}Content-Length: {}\r\n\r\n{body}",
        request.len()
    ))
}

fn get(proxy: &Single, path: &str) -> String {
    proxy.exchange(&format!("GET {path} HTTP/1.1\r\nHost: a"))
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

#[test]
fn messages_are_translated_as_a_gateway_must() {
    let scratch = Scratch::new("proxy-gateway");
    let (proxy, closed) = start(
        &scratch,
        &[],
        "--upstream-keep-alive 600 --trusted-proxies 192.0.2.9,127.0.0.0/8",
    );
    the_program_learns_where_a_request_came_from(&proxy);
    unusual_targets_pass_or_are_rejected(&proxy);
    interim_responses_precede_their_own_final_response(&proxy);
    large_heads_pass(&proxy);
    bytes_right_behind_a_101_reach_the_client(&proxy);
    responses_are_repaired_or_rejected(&proxy);
    run(http2_requests_become_http1(&proxy));
    websockets_over_http2_are_not_offered(&proxy);
    connections_are_reused_only_while_the_program_keeps_them(&proxy, &closed);
    for _ in 0..20 {
        assert_has(&get(&proxy, "/k/a/coded"), &["HTTP/1.1 502"]);
    }
    proxy.node.logs(&["the program did not answer"]);
    assert!(proxy.node.log().matches("did not answer").count() < 10);
}

fn the_program_learns_where_a_request_came_from(proxy: &Single) {
    for path in ["/k/a", "/without-key"] {
        let response = proxy.exchange(&format!(
            "GET {path} HTTP/1.1\r\nHost: shop\r\nX-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 192.0.2.2\r\n\
             Connection: x-forwarded-for, x-forwarded-host, via"
        ));
        let expected = [
            "x-forwarded-for: 192.0.2.1, 192.0.2.2, 127.0.0.1\r",
            "x-forwarded-proto: http\r",
            "x-forwarded-host: shop\r",
            "via: 1.1 funk\r",
        ];
        assert_has(&response, &expected);
    }
}

fn unusual_targets_pass_or_are_rejected(proxy: &Single) {
    for (head, expected) in [
        (
            "GET http://b/k/a?c HTTP/1.1\r\nHost: a",
            ["\nGET /k/a?c HTTP/1.1", "\nhost: b\r"],
        ),
        (
            "OPTIONS * HTTP/1.1\r\nHost: a",
            ["HTTP/1.1 200", "\nOPTIONS * HTTP/1.1"],
        ),
        ("GET /k/a HTTP/1.0", ["HTTP/1.0 200", "\nhost: 127.0.0.1:"]),
        ("GET /k/a HTTP/1.1", ["HTTP/1.1 400", "funk-executed: no"]),
        (
            "CONNECT a:1 HTTP/1.1\r\nHost: a",
            ["HTTP/1.1 501", "funk-executed: no"],
        ),
        (
            "GET /k/a?{%22a%22:1} HTTP/1.1\r\nHost: a",
            ["HTTP/1.1 200", "?{%22a%22:1} "],
        ),
        // A documented limit.
        (
            "GET /k/a?{\"a\":1} HTTP/1.1\r\nHost: a",
            ["HTTP/1.1 400", "Bad Request"],
        ),
    ] {
        assert_has(&proxy.exchange(head), &expected);
    }
    let head = "POST /k/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nnot a chunk\r\n";
    assert_has(&rest(proxy.send(head)), &["HTTP/1.1 400"]);
}

fn interim_responses_precede_their_own_final_response(proxy: &Single) {
    let mut waiting = proxy.send("GET /k/a/only-hints HTTP/1.1\r\nHost: a\r\n\r\n");
    read_through(&mut waiting, "HTTP/1.1 103 Early Hints\r\n\r\n");

    let pipelined = "GET /k/a HTTP/1.1\r\nHost: a\r\n\r\nGET /k/a/hints HTTP/1.1\r\nHost: a";
    let responses = proxy.exchange(pipelined);
    let interim = "\r\nHTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\nHTTP/1.1 200";
    let (first, second) = responses.split_once(interim).expect(&responses);
    assert_has(first, &["HTTP/1.1 200", "\nGET /k/a HTTP"]);
    assert_has(second, &["\nGET /k/a/hints HTTP"]);
    assert!(
        proxy
            .exchange("GET /k/a/hints HTTP/1.0")
            .starts_with("HTTP/1.0 200")
    );

    let head = "POST /k/a HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 3\r\nConnection: close";
    let mut upload = proxy.send(&format!("{head}\r\n\r\n"));
    read_through(&mut upload, "HTTP/1.1 100 Continue\r\n\r\n");
    upload.write_all(b"abc").unwrap();
    let response = rest(upload);
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("abc"),
        "{response}"
    );
    assert!(!response.contains("expect"), "{response}");
}

fn large_heads_pass(proxy: &Single) {
    assert_eq!(get(proxy, "/k/a/many").matches("set-cookie").count(), 900);
    let with = |lines: String| proxy.exchange(&format!("GET /k/a HTTP/1.1\r\n{lines}Host: a"));
    assert_eq!(
        with("x-a: 1\r\n".repeat(900)).matches("x-a: 1").count(),
        900
    );
    assert_has(&with("x-a: 1\r\n".repeat(1_000)), &["HTTP/1.1 431"]);
    // The response arrives although most of the request is unread.
    assert_has(
        &with(format!("x-a: {}\r\n", "a".repeat(1 << 20))),
        &["HTTP/1.1 431"],
    );
}

fn bytes_right_behind_a_101_reach_the_client(proxy: &Single) {
    let offer = "Host: a\r\nUpgrade: chat\r\nConnection: upgrade";
    let mut client = proxy.send(&format!("GET /k/a/greeting HTTP/1.1\r\n{offer}\r\n\r\n"));
    assert_has(&read_through(&mut client, "hello"), &["HTTP/1.1 101"]);
}

fn responses_are_repaired_or_rejected(proxy: &Single) {
    let both = get(proxy, "/k/a/both");
    assert!(
        both.contains("abc") && !both.contains("content-length: 1"),
        "{both}"
    );
    assert_has(&get(proxy, "/k/a/old"), &["HTTP/1.1 200", "abc"]);
    assert_has(&get(proxy, "/old"), &["HTTP/1.1 200", "abc"]);
    assert_has(&get(proxy, "/k/a/folded"), &["x-folded: a b\r"]);
    assert_has(
        &get(proxy, "/k/a/socket"),
        &["HTTP/1.1 502", "without an offer"],
    );
}

async fn http2_requests_become_http1(proxy: &Single) {
    let mut client = proxy.http2().await;
    let large = "a".repeat(60_000);
    let request = Request::post("http://shop/k/a/hints").header("x-large", &large);
    let request = request.header("cookie", "a=1").header("cookie", "b=2");
    let response = client.send_request(request.body(Body::empty()).unwrap());
    let seen = response.await.unwrap().collect().await.unwrap().to_bytes();
    let expected = [
        "\nhost: shop\r",
        "cookie: a=1; b=2\r",
        "content-length: 0\r",
        "via: 2 funk\r",
        &large,
    ];
    assert_has(std::str::from_utf8(&seen).unwrap(), &expected);

    for (path, status) in [("/k/a", 200), ("/k/a/coded", 502)] {
        let mut request = post(path, "text/plain", Body::empty());
        *request.method_mut() = Method::HEAD;
        let response = client.send_request(request).await.unwrap();
        assert_eq!(response.status(), status);
        assert_ne!(response.headers()["content-length"], "0");
        assert_eq!(response.collect().await.unwrap().to_bytes(), "");
    }
}

/// The client's preface and empty settings.
const HTTP2: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn websockets_over_http2_are_not_offered(proxy: &Single) {
    const ENABLE_CONNECT_PROTOCOL: [u8; 6] = [0, 8, 0, 0, 0, 1];
    let (mut stream, mut head) = (proxy.send(HTTP2), [0; 9]);
    io::Read::read_exact(&mut stream, &mut head).unwrap();
    assert_eq!(head[3], 4, "the first frame has the settings");
    let mut settings = vec![0; head[2].into()];
    io::Read::read_exact(&mut stream, &mut settings).unwrap();
    assert!(
        settings
            .chunks(6)
            .all(|setting| setting != ENABLE_CONNECT_PROTOCOL)
    );
}

fn connections_are_reused_only_while_the_program_keeps_them(proxy: &Single, closed: &Closed) {
    let port = |path: &str| {
        let response = proxy.exchange(&format!("POST {path} HTTP/1.1\r\nHost: a"));
        let line = response.lines().find(|line| line.starts_with("x-port"));
        line.expect(&response).to_owned()
    };
    let first = port("/k/a");
    assert_eq!(port("/k/a/last"), first);
    assert_ne!(port("/k/a/brief"), first);
    has_closed(closed, "/k/a/brief");
    // The client that waited after its interim response has left.
    has_closed(closed, "/k/a/only-hints");
}

#[track_caller]
fn has_closed(closed: &Closed, path: &str) {
    let look = || closed.lock().unwrap().clone();
    until(look, |closed| closed.iter().any(|last| last == path));
}

#[test]
fn an_upload_continues_after_its_response_until_the_client_falls_silent() {
    let scratch = Scratch::new("proxy-late-upload");
    let program = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!(
        "--upstream http://{} --client-timeout 3",
        program.local_addr().unwrap()
    );
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in program.incoming() {
            // Probes send nothing.
            let (stream, sender) = (stream.unwrap(), sender.clone());
            std::thread::spawn(move || {
                if stream.peek(&mut [0]).is_ok_and(|bytes| bytes > 0) {
                    let _ = sender.send(stream);
                }
            });
        }
    });
    let proxy = Single::start(&scratch, &[], &flags);
    let uploads = ["/k/a", "/without-key"].map(|path| {
        let head = format!("PUT {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000");
        let mut client = proxy.send(&format!("{head}\r\n\r\napples"));
        let mut upstream = requests.recv_timeout(HANG).unwrap();
        upstream.set_read_timeout(Some(HANG)).unwrap();
        read_through(&mut upstream, "apples");
        upstream
            .write_all(b"HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n")
            .unwrap();
        assert_has(&read_through(&mut client, "\r\n\r\n"), &["HTTP/1.1 202"]);
        client.write_all(b"pears").unwrap();
        read_through(&mut upstream, "pears");
        [client, upstream]
    });
    for connection in uploads.into_iter().flatten() {
        assert_eq!(rest(connection), "");
    }
}

#[test]
fn silent_clients_time_out_and_idle_websockets_and_streams_stay() {
    const SOFT_LIMIT: usize = 64;
    let scratch = Scratch::new("proxy-silent");
    let limited = format!("ulimit -Sn {SOFT_LIMIT} && exec \"$@\"");
    let (proxy, closed) = start(
        &scratch,
        &["sh", "-c", &limited, "sh"],
        "--client-timeout 3",
    );
    let open = |_| {
        let upgrade = "Upgrade: websocket\r\nConnection: upgrade";
        let mut socket = proxy.send(&format!(
            "GET /k/a/socket HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n"
        ));
        assert_has(&read_through(&mut socket, "\r\n\r\n"), &["HTTP/1.1 101"]);
        socket
    };
    let sockets: Vec<_> = (0..SOFT_LIMIT).map(open).collect();
    let request = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut stream = proxy.send(&request("/k/1/idle"));
    read_through(&mut stream, "\r\n\r\na");
    run(async {
        let (mut busy, idle) = (proxy.http2().await, proxy.http2().await);
        let _stream = busy
            .send_request(post("/k/2/idle", "text/plain", ""))
            .await
            .unwrap();

        // This client answers pings, but opens its window no further.
        let unread = busy.send_request(post("/k/unread/endless", "text/plain", ""));
        let unread = unread.await.unwrap();
        let _not_reading = proxy.send(&request("/k/a/endless"));
        let silent =
            ["", "GET /k HT", "PRI * HT", &request("/k/a"), HTTP2].map(|text| proxy.send(text));
        silent.into_iter().map(rest).for_each(drop);
        has_closed(&closed, "/k/a/endless");
        has_closed(&closed, "/k/unread/endless");
        assert!(unread.collect().await.is_err());
        until(|| idle.is_closed(), |is_closed| *is_closed);

        let response = busy.send_request(post("/k/a", "text/plain", "")).await;
        assert_eq!(response.unwrap().status(), 200);
        assert!(!closed.lock().unwrap().concat().contains("idle"));
    });
    for mut socket in sockets {
        socket.write_all(b"apples").unwrap();
        read_through(&mut socket, "apples");
    }
}
