//! `kind=`: entities with one key stay apart (rule E21).

use serde_json::json;

use super::leaving::pair_with;
use super::puppet::{ALONE, Handler, Puppet, send, send_to};
use crate::common::Scratch;

/// Routes have spaces, which the puppet's arguments cannot.
fn routes(scratch: &Scratch) -> String {
    let file = scratch.join("routes.toml");
    let routes = r#"route = ["/api/users/{key} kind=user", "/carts key=path:1 kind=cart"]"#;
    std::fs::write(&file, routes).unwrap();
    format!("--config {file}")
}

/// Stores a value in a transaction outside a request. `file` has the secret URL.
#[track_caller]
pub(super) fn save(file: &str, query: &str, value: &str) {
    let post = |url: &str, body: &str| send_to("POST", url, "", body.as_bytes()).read();
    let secret = std::fs::read_to_string(file).unwrap();
    let begun = post(&format!("{secret}?{query}"), "");
    begun.is(201, "");
    let batch = json!([
        {"method": "PUT", "path": "", "text": value},
        {"method": "POST", "path": "/commit"},
    ]);
    let url = format!("{}/batch", begun.header("location").unwrap());
    post(&url, &batch.to_string()).is(200, "");
}

fn name(handler: &Handler) -> [Option<&str>; 2] {
    ["funk-kind", "funk-key"].map(|name| handler.request.header(name))
}

#[test]
fn each_kind_has_its_own_lock_value_receipts_and_logs() {
    let scratch = Scratch::new("state-kinds");
    let flags = format!("--state log --key-concurrency 1 {}", routes(&scratch));
    let proxy = Puppet::alone(&scratch, &flags);
    let entities = [
        ("/api/users/42", Some("user")),
        ("/carts/42", Some("cart")),
        ("/c/42", None),
    ];
    let locked = entities.map(|(path, kind)| {
        let headers = "Idempotency-Key: same\r\nfunk-kind: cart\r\n";
        let (client, handler) = proxy.call(&format!("POST {path}"), headers);
        assert_eq!(name(&handler), [kind, Some("42")]);
        handler.put(path).is(204, "");
        let mut appended = handler.begin("POST", "/logs/l", path.as_bytes());
        appended.read().is(204, "");
        (client, handler)
    });
    for (mut client, mut handler) in locked {
        handler.respond(200, "");
        client.read().is(200, "");
    }
    let addr = proxy.node.addr.to_string();
    for (path, kind) in entities {
        let kind = kind.unwrap_or("proxy");
        let stored = scratch.funk(&["state", "get", kind, "42", "--connect", &addr]);
        assert_eq!(stored.json()[0]["text"], path);
        let (mut client, mut handler) = proxy.call(&format!("GET {path}"), "");
        handler.peer.write(
            "HTTP/1.1 200 X\r\nfunk-follow: l\r\nfunk-follow-kind: cart\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
        );
        client.read_to(&format!("data: {path}\n")).unwrap();
    }
}

#[test]
fn timers_messages_jobs_and_transactions_keep_their_kind() {
    let scratch = Scratch::new("state-kinds-work");
    let (file, routes) = (scratch.join("secret"), routes(&scratch));
    let flags = format!(
        "--state log --timer /timer --inbox /inbox --job /job --state-url-file {file} {routes}"
    );
    let proxy = Puppet::alone(&scratch, &flags);
    let (mut client, mut handler) = proxy.call("POST /carts/sku7", "");
    save(&file, "kind=stock&key=sku7", "figs");
    handler
        .state("POST", "/send?kind=stock&key=sku7")
        .is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");
    // The kind has no route. Each step causes the next.
    for (path, method, next) in [
        ("POST /inbox", "PUT", "/timers/t?at=1"),
        ("POST /timer", "PUT", "/jobs/j"),
        ("POST /job", "POST", "/send?key=sku7"),
    ] {
        proxy.next(path).respond(500, "");
        let mut handler = proxy.next(path);
        assert_eq!(name(&handler), [Some("stock"), Some("sku7")]);
        handler.state("GET", "").is(200, "figs");
        handler.state(method, next).is(204, "");
        handler.respond(200, "");
    }
    let mut last = proxy.next("POST /inbox");
    assert_eq!(name(&last), [None, Some("sku7")]);
    last.state("GET", "").is(404, "");
    last.respond(200, "");
    proxy.node.logs(&["a timer failed", r#"stock "sku7""#]);

    let (_client, handler) = proxy.call("POST /carts/ann", "");
    let wrong = handler.state("POST", "/send?kind=a.b&key=k");
    wrong.is(400, "cannot be a kind");
}

#[test]
fn an_export_keeps_the_kinds_of_entities_and_messages() {
    let scratch = Scratch::new("state-kinds-export");
    let flags = format!("--state log --inbox /inbox {}", routes(&scratch));
    let [source, mut target] =
        [(); 2].map(|()| Puppet::start(&scratch, &format!("{ALONE} {flags}")));
    let (mut client, mut handler) = source.call("POST /carts/ann", "");
    handler.put("figs").is(204, "");
    handler
        .state("POST", "/send?kind=stock&key=figs")
        .is(204, "");
    handler.respond(200, "");
    client.read().is(200, "");
    let _unhandled = source.next("POST /inbox");
    let file = scratch.join("lines");
    let exported = super::upgrade::export(&scratch, &source.node.addr.to_string());
    std::fs::write(&file, exported).unwrap();
    target.node.event("shards_gained");
    let addr = target.node.addr.to_string();
    scratch
        .funk(&["state", "import", &file, "--connect", &addr])
        .succeeds();
    assert_eq!(
        name(&target.next("POST /inbox")),
        [Some("stock"), Some("figs")]
    );
    let (_client, handler) = target.call("GET /carts/ann", "");
    handler.state("GET", "").is(200, "figs");
}

#[test]
fn proxies_that_find_different_kinds_execute_nothing() {
    let scratch = Scratch::new("state-kinds-differ");
    let [(with, of_with), (without, of_without)] = pair_with(&scratch, [&routes(&scratch), ""]);
    for (receiver, key) in [(&with, of_without), (&without, of_with)] {
        let response = send(&receiver.http, &format!("POST /carts/{key}"), "", b"").read();
        response.is(503, "the same --route");
        assert_eq!(response.header("funk-executed"), Some("no"));
    }
}
