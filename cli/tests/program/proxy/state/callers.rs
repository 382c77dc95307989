//! What a client cannot say to the program, and what it does not hear from it.

use std::collections::BTreeSet;
use std::path::Path;

use funk_harness::Signal;
use http::{HeaderMap, HeaderName};
use http_body_util::BodyExt;
use hyper::body::Frame;

use super::super::world::{GRPC, World, open_body, post};
use super::puppet::{Peer, Puppet};
use crate::common::Scratch;

const PATH_OVERRIDES: [&str; 6] = [
    "script_name",
    "path_info",
    "x-script-name",
    "x-original-url",
    "x_original_url",
    "x-rewrite-url",
];

/// Every name in quotes that begins with `funk-`, wherever the protocol is spoken or described. So a new header cannot be left out.
fn protocol_headers() -> BTreeSet<String> {
    const NO_HEADERS: [&str; 2] = ["funk-cluster", "funk-proxy"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = Vec::from(
        [
            "docs/internals/state-protocol.md",
            "http/src/internal",
            "http/src/message",
            "proxy/src",
            "sdk/python/src",
            "sdk/typescript/src",
            "state/src/api",
            "state/src/http",
        ]
        .map(|path| root.join(path)),
    );
    let mut names = BTreeSet::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension != "pyc") {
            let text = std::fs::read_to_string(path).unwrap();
            let is_name = |word: &&str| {
                word.starts_with("funk-")
                    && !word.ends_with('-')
                    && word
                        .bytes()
                        .all(|byte| byte.is_ascii_lowercase() || byte == b'-')
            };
            names.extend(
                text.split(['"', '\'', '`', ':'])
                    .filter(is_name)
                    .map(str::to_owned),
            );
        }
    }
    names.retain(|name| !NO_HEADERS.contains(&name.as_str()));
    assert!(names.contains("funk-follow-last"), "{names:?}");
    names
}

/// Header lines with the value `forged`, in two spellings.
fn forged(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    let lines = |name: &str| {
        let other = name.replace('-', "_").to_uppercase();
        format!("{name}: forged\r\n{other}: forged\r\n")
    };
    names.into_iter().map(|name| lines(name.as_ref())).collect()
}

#[test]
fn no_header_of_the_protocol_passes_in_either_direction() {
    let (scratch, names) = (Scratch::new("callers-headers"), protocol_headers());
    let (all, overrides) = (forged(&names), forged(PATH_OVERRIDES));
    for (arguments, path) in [
        ("--state log", "/c/ann"),
        ("--state log", "/"),
        ("--one-at-a-time", "/c/ann"),
        ("", "/c/ann"),
    ] {
        let proxy = Puppet::alone(&scratch, arguments);
        let headers = format!("{all}{overrides}TE: trailers\r\nfunk-own: kept\r\nx-own: kept\r\n");
        let (mut client, mut handler) = proxy.call(&format!("GET {path}"), &headers);
        let head = &handler.request.head;
        assert!(!head.contains("forged"), "{arguments} {path}: {head}");
        assert_eq!(head.matches("kept").count(), 2, "{head}");

        // With an error status the proxy obeys no `funk-follow`.
        let in_head = all.replace("funk-changes: forged", "funk-changes: []");
        let announced = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        handler.peer.write(&format!(
            "HTTP/1.1 103 Early Hints\r\n{all}x-own: kept\r\n\r\n\
             HTTP/1.1 404 X\r\n{in_head}x-own: kept\r\nTransfer-Encoding: chunked\r\nTrailer: x-own, {announced}\r\n\r\n"
        ));
        for part in ["interim response", "head", "trailers"] {
            if part == "trailers" {
                let body = format!("1\r\nx\r\n0\r\n{all}x-own: kept\r\n\r\n");
                handler.peer.write(&body);
            }
            let text = client.read_to("\r\n\r\n").unwrap();
            let is_clean = !text.contains("forged") && !text.contains("[]");
            assert!(
                is_clean && text.contains("kept"),
                "{arguments} {path}, {part}: {text}"
            );
        }
    }
}

#[test]
fn trailers_of_a_request_are_filtered_like_its_headers() {
    let names = protocol_headers()
        .into_iter()
        .chain(PATH_OVERRIDES.map(str::to_owned));
    let names: Vec<HeaderName> = names.map(|name| name.parse().unwrap()).collect();
    let world = World::start::<1>("callers-trailers");
    for path in ["/carts/ann", "/without-key"] {
        let (sender, body) = open_body();
        let forged = names.iter().map(|name| (name.clone(), 1.into()));
        let mut trailers: HeaderMap = forged.collect();
        trailers.insert("x-sum", 2.into());
        sender.send(Frame::trailers(trailers)).unwrap();
        drop(sender);
        let response = world.ask(
            &world.http[0],
            post(&format!("{path}?trailers"), GRPC, body),
        );
        let heard = world.wait(response.collect()).unwrap().to_bytes();
        assert_eq!(heard, "x-sum", "{path}");
    }

    let scratch = Scratch::new("callers-trailers-http1");
    let proxy = Puppet::alone(&scratch, "");
    for name in ["funk-caller", "SCRIPT_NAME"] {
        let mut client = Peer::connect(&proxy.http).unwrap();
        client.write(&format!(
            "POST /c/ann HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\nTrailer: {name}\r\n\r\n1\r\nx\r\n"
        ));
        let mut handler = proxy.next("POST /c/ann");
        client.write(&format!("0\r\n{name}: forged\r\n\r\n"));
        assert_eq!(
            handler.peer.read_to("\r\n\r\n").unwrap(),
            "1\r\nx\r\n0\r\n\r\n"
        );
    }
}

#[test]
fn a_client_can_pose_neither_as_a_load_balancer_nor_as_a_gateway() {
    let scratch = Scratch::new("callers-underscores");
    let flags = "--trusted-proxies 192.0.2.0/24 --allow-headers api_key";
    let proxy = Puppet::alone(&scratch, flags);
    let forged = [
        "X_User",
        "X.User",
        "X-Forwarded-User",
        "X_Forwarded_For",
        "Forwarded",
    ];
    let replaced = ["X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"];
    let lines = forged
        .iter()
        .chain(&replaced)
        .map(|name| format!("{name}: forged\r\n"));
    let headers =
        String::from_iter(lines) + "X-User: ann\r\nApi_Key: 7\r\nTrailer: X-Forwarded-User\r\n";
    for request in ["GET /c/ann", "GET /"] {
        let (_client, handler) = proxy.call(request, &headers);
        for name in forged.into_iter().chain(["trailer"]) {
            assert_eq!(handler.request.header(&name.to_lowercase()), None, "{name}");
        }
        let names = [
            "x-forwarded-for",
            "x-forwarded-host",
            "x-forwarded-proto",
            "x-user",
            "api_key",
        ];
        let seen = names.map(|name| handler.request.header(name).unwrap());
        assert_eq!(seen, ["127.0.0.1", "test", "http", "ann", "7"]);
    }
    proxy.node.logs(&["--allow-headers x_user"]);
    proxy
        .node
        .logs(&["x-forwarded-user from 127.0.0.1", "--trusted-proxies"]);
}

#[test]
fn the_program_learns_who_calls() {
    let scratch = Scratch::new("callers-mark");
    let proxy = Puppet::alone(
        &scratch,
        "--state log --timer /timer --inbox /message --job /job --release /hook",
    );
    for (method, operation, caller) in [
        ("PUT", "/timers/t?after=0", "timer"),
        ("POST", "/send?key=bob", "message"),
        ("PUT", "/jobs/j", "job"),
    ] {
        let (mut client, mut handler) =
            proxy.call("POST /c/ann", &format!("funk-caller: {caller}\r\n"));
        assert_eq!(handler.request.header("funk-caller"), Some("client"));
        // By this the SDKs recognise a client behind a proxy that sends no `funk-caller`.
        assert_eq!(handler.request.header("via"), Some("1.1 funk"));
        handler.state(method, operation).is(204, "");
        handler.respond(200, "");
        client.read().is(200, "");
        let mut posted = proxy.next(&format!("POST /{caller}"));
        assert_eq!(posted.request.header("funk-caller"), Some(caller));
        assert_eq!(posted.request.header("via"), None);
        posted.respond(200, "");
    }
    proxy.node.signal(Signal::TERM);
    let hook = proxy.next("POST /hook");
    assert_eq!(hook.request.header("funk-caller"), Some("hook"));
}
