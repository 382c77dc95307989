//! Terms and queries behind the proxy, and `funk state find`.

use serde_json::{Value, json};

use super::postgres_server::Postgres;
use super::puppet::{Handler, Puppet, send};
use crate::common::{Scratch, free, until};

/// A proxy, and a function that reads its counter `funk_entities_NAME_total`.
pub(super) fn with_metrics(
    scratch: &Scratch,
    arguments: &str,
) -> (Puppet, impl Fn(&str) -> u64 + use<>) {
    let [web] = free();
    let arguments = format!("{arguments} --node-http {web} --node-http-host test");
    let read = move |name: &str| {
        let text = send(&web, "GET /metrics", "", b"").read().text();
        let prefix = format!("funk_entities_{name}_total{{node=\"n1\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap().parse().unwrap()
    };
    (Puppet::alone(scratch, &arguments), read)
}

/// Runs these operations in one request.
#[track_caller]
fn change(proxy: &Puppet, key: &str, operations: &[(&str, &str, &str)]) {
    let (mut client, mut handler) = proxy.call(&format!("POST /c/{key}"), "");
    for (method, below, body) in operations {
        handler
            .begin(method, below, body.as_bytes())
            .read()
            .is(204, "");
    }
    handler.respond(200, "");
    client.read().is(200, "");
}

fn state(scratch: &Scratch, proxy: &Puppet, command: &str) -> String {
    let command = format!("state {command} --connect {}", proxy.node.addr);
    let ran = scratch.funk(&Vec::from_iter(command.split(' ')));
    let out = ran.out.clone();
    ran.succeeds();
    out
}

fn terms_are_set_one_by_one(scratch: &Scratch, store: &str) {
    let file = scratch.join("url");
    let proxy = Puppet::alone(scratch, &format!("--state {store} --state-url-file {file}"));
    let run = |command: &str| state(scratch, &proxy, command);
    let unpaid = ("PUT", "/indexes/status/unpaid", "");
    change(&proxy, "bob", &[unpaid]);
    change(
        &proxy,
        "ann",
        &[
            ("PUT", "", "tea"),
            unpaid,
            ("PUT", "/indexes/odd/%FF%00", ""),
        ],
    );
    assert_eq!(run("find proxy status --term unpaid"), "ann\nbob\n");

    let (mut client, mut handler) = proxy.call("POST /c/joe", "");
    handler.state("PUT", unpaid.1).is(204, "");
    handler
        .state("GET", "/indexes/status")
        .is(200, r#"["unpaid"]"#);
    let page = handler.state("GET", "/find?index=status&limit=1&values=true");
    let page: Value = serde_json::from_slice(&page.body).unwrap();
    assert_eq!(
        page["entries"],
        json!([{"key": "ann", "term": "unpaid", "text": "tea"}])
    );
    let rest = format!(
        "/find?index=status&cursor={}",
        page["next"].as_str().unwrap()
    );
    handler
        .state("GET", &rest)
        .is(200, r#"[{"key":"bob","term":"unpaid"}]"#);
    handler.state("GET", "/find?tern=unpaid").is(400, "tern");
    handler.respond(400, "");
    client.read().is(400, "");

    let secret = std::fs::read_to_string(file).unwrap();
    let (address, token) = secret["http://".len()..].split_once('/').unwrap();
    let get = |path: &str| send(address, &format!("GET /{path}"), "", b"").read();
    get(&format!("{token}/find?prefix=b")).is(200, r#"[{"key":"bob","term":"bob"}]"#);
    get("0/find").is(410, "expired");

    let export = scratch.join("export");
    std::fs::write(&export, run("export")).unwrap();
    change(&proxy, "ann", &[("DELETE", "", "")]);
    change(
        &proxy,
        "bob",
        &[
            ("DELETE", unpaid.1, ""),
            ("PUT", "/indexes/status/paid", ""),
        ],
    );
    assert_eq!(run("find proxy status --term unpaid"), "");
    assert_eq!(run("find proxy"), "bob\n");
    run(&format!("import {export}"));
    assert_eq!(run("find proxy status --from q --reverse"), "bob\nann\n");
    assert!(run("find proxy odd --json --values").contains(r#""term_hex":"ff00""#));
    assert!(run("indexes").contains("proxy \"status\", not declared, is ready"));
}

#[test]
fn terms_that_a_program_sets_are_found() {
    terms_are_set_one_by_one(&Scratch::new("state-terms"), "log");
}

#[test]
fn terms_that_a_program_sets_are_found_in_postgresql() {
    let Some(mut postgres) = Postgres::create() else {
        return;
    };
    postgres.start(&[]);
    terms_are_set_one_by_one(&Scratch::new("state-terms-postgresql"), &postgres.url());
}

/// Takes the proxy's request for the terms of a key.
pub(super) fn asked(proxy: &Puppet, key: &str) -> Handler {
    let handler = proxy.next("POST /.funk");
    let headers = ["funk-caller", "funk-key"].map(|name| handler.request.header(name));
    assert_eq!(headers, [Some("index"), Some(key)]);
    handler
}

pub(super) fn derive(mut handler: Handler) {
    let terms = format!("{}\n", handler.state("GET", "").text());
    let changes = json!([{"method": "PUT", "path": "/indexes/item?version=1", "text": terms}]);
    handler.peer.write(&format!(
        "HTTP/1.1 200 X\r\nfunk-changes: {changes}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    ));
}

#[test]
fn x4_the_program_is_asked_for_the_terms_that_a_declared_index_lacks() {
    let scratch = Scratch::new("state-declared");
    let (proxy, metrics) = with_metrics(&scratch, "--state log");
    let run = |command: &str| state(&scratch, &proxy, command);
    let terms = ("PUT", "/indexes/item?version=1", "tea\n");
    proxy.store("ann", "tea");
    let (_client, handler) = proxy.call("GET /c/joe", "");
    let _declares = handler.begin("GET", "/find?index=item&version=1", b"");
    derive(asked(&proxy, "ann"));
    assert_eq!(run("find proxy item --term tea"), "ann\n");
    change(&proxy, "bob", &[terms, ("PUT", "", "tea")]);
    assert_eq!(run("find proxy item --term tea"), "ann\nbob\n");

    // As a program does that does not know the index.
    proxy.store("ann", "jam");
    asked(&proxy, "ann").respond(404, "");
    let again = asked(&proxy, "ann");
    let status: Value = serde_json::from_str(&run("indexes --json")).unwrap();
    assert_eq!(
        [&status["state"], &status["stale"]],
        [&json!("stale"), &json!(1)]
    );
    assert!(status["last_error"].as_str().unwrap().contains("404"));
    again
        .state("GET", "/find?index=item&version=1")
        .is(503, "incomplete");
    derive(again);
    assert_eq!(run("find proxy item"), "ann\nbob\n");
    assert_eq!(run("find proxy item --term jam"), "ann\n");
    for counter in [
        "queries",
        "incomplete_queries",
        "index_visits",
        "index_failures",
    ] {
        assert!(metrics(counter) > 0, "{counter}");
    }
    run("drop-index proxy item");
}

/// Runs one operation, which must fail.
#[track_caller]
fn rejects(proxy: &Puppet, method: &str, below: &str, status: u16, text: &str) {
    let (mut client, mut handler) = proxy.call("POST /c/joe", "");
    handler.state(method, below).is(status, text);
    handler.respond(500, "");
    client.read();
}

#[test]
fn terms_of_an_index_are_either_set_one_by_one_or_declared() {
    let scratch = Scratch::new("state-terms-mixed");
    let proxy = Puppet::alone(&scratch, "--state log");
    let run = |command: &str| state(&scratch, &proxy, command);
    let drop_index = || {
        run("drop-index proxy item");
        until(|| run("indexes --json"), String::is_empty);
    };
    let (single, declared) = ("/indexes/item/tea", "/indexes/item?version=1");
    change(&proxy, "ann", &[("PUT", single, "")]);
    rejects(
        &proxy,
        "GET",
        "/find?index=item&version=1",
        400,
        "drop-index",
    );
    rejects(&proxy, "PUT", declared, 500, "drop-index");
    assert_eq!(run("find proxy item"), "ann\n");

    drop_index();
    assert_eq!(run("find proxy item --allow-unknown"), "");
    change(
        &proxy,
        "bob",
        &[("PUT", declared, "jam\n"), ("PUT", "", "jam")],
    );
    assert_eq!(run("find proxy item"), "bob\n");
    rejects(&proxy, "PUT", single, 500, "is declared");

    drop_index();
    change(&proxy, "bob", &[("PUT", single, "")]);
    assert_eq!(run("find proxy item --term tea"), "bob\n");
}

#[test]
fn terms_are_rejected_if_their_index_cannot_be_declared() {
    let scratch = Scratch::new("state-terms-limit");
    let proxy = Puppet::alone(&scratch, "--state log");
    for number in 0..funk_state::limits::MAX_INDEXES {
        let path = format!("/indexes/i{number}?version=1");
        change(&proxy, "ann", &[("PUT", &path, "")]);
    }
    rejects(&proxy, "PUT", "/indexes/more?version=1", 413, "drop-index");
}
