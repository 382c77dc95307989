//! What clients of each HTTP version get when the program's response is malformed.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};

use funk_harness::http::rest;
use http_body_util::BodyExt;

use super::message;
use super::single::{Single, read_through, run};
use super::world::post;
use crate::common::{HANG, Scratch};

/// `|` stands for the end of a line.
const CHUNKED: &str = "HTTP/1.1 200 OK|transfer-encoding: chunked||2|ok|";

/// A proxy whose program responds with the body of the request, once on each connection.
struct Mirror {
    proxy: Single,
    /// The program's connections, after their responses.
    used: Receiver<TcpStream>,
}

impl Mirror {
    fn start(scratch: &Scratch) -> Self {
        let (listener, (sender, used)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                // Probes have no body.
                if let Some((_, body)) = message(&mut stream).filter(|(_, body)| !body.is_empty()) {
                    let _ = stream.write_all(body.replace('|', "\r\n").as_bytes());
                    let _ = sender.send(stream);
                }
            }
        });
        let flags = format!("--upstream http://{address} --upstream-keep-alive 600");
        Self {
            proxy: Single::start(scratch, &[], &flags),
            used,
        }
    }

    fn send(&self, version: &str, path: &str, response: &str) -> TcpStream {
        let head = format!("POST {path} HTTP/{version}\r\nHost: a\r\nConnection: close");
        let length = response.len();
        self.proxy.send(&format!(
            "{head}\r\nContent-Length: {length}\r\n\r\n{response}"
        ))
    }

    fn connection(&self) -> TcpStream {
        let stream = self.used.recv_timeout(HANG).unwrap();
        stream.set_read_timeout(Some(HANG)).unwrap();
        stream
    }

    /// Checks the response for each version, and that the proxy closes the connection to the program.
    async fn expect(
        &self,
        path: &str,
        response: &str,
        status: u16,
        (name, value): (&str, Option<&str>),
    ) {
        for version in ["1.0", "1.1"] {
            let got = rest(self.send(version, path, response));
            assert!(
                got.starts_with(&format!("HTTP/{version} {status}")),
                "{response}: {got}"
            );
            let values = got
                .lines()
                .filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            assert!(values.eq(value), "{response}: {got}");
            assert_eq!(rest(self.connection()), "");
        }
        let request = post(path, "text/plain", response.to_owned());
        let got = self
            .proxy
            .http2()
            .await
            .send_request(request)
            .await
            .unwrap();
        assert_eq!(got.status(), status, "{response}");
        assert!(
            got.headers().get_all(name).iter().eq(&value),
            "{response}: {got:?}"
        );
        got.collect().await.unwrap();
        assert_eq!(rest(self.connection()), "");
    }
}

#[test]
fn a_malformed_response_is_repaired_or_becomes_502() {
    let scratch = Scratch::new("proxy-malformed");
    let mirror = Mirror::start(&scratch);
    let head = |lines: &str| format!("HTTP/1.1 200 OK|{lines}||ab");
    run(async {
        for path in ["/k/a", "/without-key"] {
            for response in [
                "SSH-2.0".to_owned(),
                "HTTP/1.1 099 x||".to_owned(),
                head("content-length: +2"),
                head("content-length: 1|content-length: 2"),
                head("content-length: 18446744073709551618"),
                head("transfer-encoding: gzip"),
                head("transfer-encoding: chunked|transfer-encoding: chunked"),
                head("a b: c"),
                head(&["a: b"; 1_001].join("|")),
                CHUNKED.replace("1.1", "1.0"),
                format!("{CHUNKED}Internal Server Error|"),
                format!("{CHUNKED}||"),
                format!("{CHUNKED}1|ab|0||"),
                format!("{CHUNKED}10000000000000001|a|0||"),
            ] {
                mirror
                    .expect(path, &response, 502, ("funk-executed", Some("maybe")))
                    .await;
            }
            let announces_body = "HTTP/1.1 204 No Content|content-length: 2||";
            mirror
                .expect(path, announces_body, 204, ("content-length", None))
                .await;
            let too_long = head("content-length: 1, 1|content-length: 1");
            mirror
                .expect(path, &too_long, 200, ("content-length", Some("1")))
                .await;
        }
    });
}

#[test]
fn a_body_that_breaks_later_never_looks_complete() {
    let scratch = Scratch::new("proxy-broken-body");
    let mirror = Mirror::start(&scratch);
    for (path, last) in [("/k/a", ""), ("/k/a", "no chunk"), ("/without-key", "")] {
        let break_body = || mirror.connection().write_all(last.as_bytes()).unwrap();
        let mut client = mirror.send("1.1", path, CHUNKED);
        read_through(&mut client, "\nok\r\n");
        break_body();
        assert_eq!(rest(client), "");

        let mut client = mirror.send("1.0", path, CHUNKED);
        read_through(&mut client, "\nok");
        break_body();
        assert_eq!(
            client.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );

        run(async {
            let mut client = mirror.proxy.http2().await;
            let response = client.send_request(post(path, "text/plain", CHUNKED)).await;
            break_body();
            assert!(response.unwrap().collect().await.is_err());
        });
    }
}
