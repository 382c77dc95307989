//! TLS on both sides, a unix socket, and the access log.
#![cfg(unix)]

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use funk_quic::internal::files;
use http::HeaderMap;
use http_body_util::BodyExt;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::net::{TcpStream, UnixListener};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::single::{Single, http2_over, run};
use super::world::{GRPC, post};
use crate::common::{Scratch, until};

/// Writes NAME.crt and NAME.key for 127.0.0.1, and returns the certificate.
fn issue(scratch: &Scratch, name: &str) -> CertificateDer<'static> {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    for (suffix, text) in [
        ("crt", issued.cert.pem()),
        ("key", issued.signing_key.serialize_pem()),
    ] {
        files::replace(&scratch.path().join(format!("{name}.{suffix}")), &text).unwrap();
    }
    issued.cert.der().clone()
}

async fn connect(
    proxy: &Single,
    trusted: &CertificateDer<'static>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let (connector, stream) = (
        TlsConnector::from(Arc::new(config)),
        TcpStream::connect(&proxy.http).await?,
    );
    connector
        .connect("127.0.0.1".try_into().unwrap(), stream)
        .await
}

/// `outer` is the client of `inner`, which serves TLS in front of a program on a unix socket.
#[test]
fn requests_pass_through_tls_and_a_unix_socket_and_are_logged() {
    let (scratch, outer_scratch) = (Scratch::new("proxy-tls"), Scratch::new("proxy-tls-outer"));
    let [socket, certificate, key, log] =
        ["s", "a.crt", "a.key", "access.log"].map(|name| scratch.join(name));
    let first = issue(&scratch, "a");
    run(async {
        let program = Router::new().fallback(async |headers: HeaderMap| format!("{headers:?}"));
        tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), program).into_future());
        let flags = format!(
            "--upstream unix:{socket} --http-cert {certificate} --http-key {key} --access-log {log} --replace-forwarded"
        );
        let inner = Single::start(&scratch, &[], &flags);
        let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&log).unwrap());
        assert_eq!(mode & 0o077, 0);
        let flags = format!(
            "--upstream https://{} --upstream-ca {certificate}",
            inner.http
        );
        let outer = Single::start(&outer_scratch, &[], &flags);

        let head = "GET /k/a?token=secret HTTP/1.1\r\nHost: shop\r\nCookie: secret\r\nUser-Agent: \"a\"\t\\n";
        let response = outer.exchange(head);
        assert!(
            response.contains(r#""x-forwarded-proto": "https""#),
            "{response}"
        );
        let plain = inner.exchange("GET /plain HTTP/1.1\r\nHost: shop");
        assert!(
            plain.starts_with("HTTP/1.1 400") && plain.contains("use https://"),
            "{plain}"
        );
        let line = until(|| logged(&log, "/k/a"), Option::is_some).unwrap();
        let fields = [
            "method",
            "host",
            "protocol",
            "status",
            "shard",
            "user_agent",
            "outcome",
        ];
        let expected = json!(["GET", "shop", "HTTP/1.1", 200, 0, "\"a\"\t\\n", "complete"]);
        assert_eq!(json!(fields.map(|name| &line[name])), expected);
        assert!(
            response.contains(&format!("content-length: {}\r", line["bytes"])),
            "{line}"
        );
        assert!(!line.to_string().contains("secret"), "{line}");
        fs::rename(&log, scratch.join("rotated.log")).unwrap();

        let stream = connect(&inner, &first).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let mut kept = http2_over(stream).await;
        // The certificate is new, and the key is not.
        let second = issue(&scratch, "b");
        fs::rename(scratch.join("b.crt"), &certificate).unwrap();
        inner.node.logs(&["--http-cert are not used", "a.key"]);
        connect(&inner, &first).await.unwrap();
        fs::rename(scratch.join("b.key"), &key).unwrap();
        while connect(&inner, &second).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        let response = kept
            .send_request(post("/k/b", "text/plain", ""))
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        response.collect().await.unwrap();
        until(|| logged(&log, "/k/b"), Option::is_some);
        // `outer` does not trust the new certificate.
        let response = outer
            .http2()
            .await
            .send_request(post("/untrusted", GRPC, ""))
            .await
            .unwrap();
        assert_eq!(response.headers()["grpc-status"], "14");
        assert!(
            response.headers()["grpc-message"]
                .to_str()
                .unwrap()
                .contains("certificate")
        );
    });
}

fn logged(log: &str, path: &str) -> Option<Value> {
    let text = fs::read_to_string(log).ok()?;
    let mut lines = text
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.find(|line| line["path"] == path)
}

#[test]
fn unusable_files_are_rejected_before_the_node_starts() {
    let scratch = Scratch::new("proxy-tls-arguments");
    issue(&scratch, "a");
    issue(&scratch, "b");
    let dir = scratch.path().display();
    for (flags, expected) in [
        (format!("--http-cert {dir}/a.crt"), "--http-key"),
        (
            format!("--http-cert {dir}/a.crt --http-key {dir}/b.key"),
            "the certificate of that key",
        ),
        (
            format!("--http-cert {dir}/a.key --http-key {dir}/a.key"),
            "holds no CERTIFICATE",
        ),
        (
            format!("--http-cert /dev/zero --http-key {dir}/a.key"),
            "larger than the limit",
        ),
        (format!("--upstream-ca {dir}/a.crt"), "https://"),
        (
            format!("--access-log {dir}/missing/log"),
            "--access-log: cannot open",
        ),
        ("--client-timeout 0".to_owned(), "more than 0"),
    ] {
        let arguments = format!(
            "proxy --listen 127.0.0.1:0 --http 127.0.0.1:0 --key path:1 --upstream http://127.0.0.1:3000 {flags}"
        );
        let arguments: Vec<_> = arguments.split(' ').collect();
        scratch.funk(&arguments).fails(2, &[expected]);
    }
}
