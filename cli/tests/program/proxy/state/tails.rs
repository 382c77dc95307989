//! Rules E18 and E24 for `GET URL/wait` with a cursor.

use funk_harness::Signal;
use serde_json::{Value, json};

use super::handlers::request;
use super::leaving::pair_with;
use super::puppet::{Puppet, send_to};
use crate::common::Scratch;

fn change(proxy: &Puppet, key: &str, changes: &[(&str, &str)]) {
    let response = request(proxy, &format!("/c/{key}"), |handler| {
        for (method, path) in changes {
            handler.state(method, path).is(204, "");
        }
    });
    response.is(200, "");
}

const APPEND: (&str, &str) = ("POST", "/logs/l");

fn wait(url: &str, cursor: &Value) -> Value {
    let header = format!("funk-cursor: {}\r\n", cursor.as_str().unwrap());
    let response = send_to("GET", url, &header, b"").read();
    response.is(200, "");
    serde_json::from_slice(&response.body).unwrap()
}

/// The indexes of the entries, `gap` and `ended`.
fn summary(page: &Value) -> Value {
    let entries = page["entries"].as_array().unwrap().iter();
    json!([
        Vec::from_iter(entries.map(|entry| &entry["index"])),
        page["gap"],
        page["ended"]
    ])
}

#[test]
fn e18_a_cursor_outlives_the_owner_and_reports_each_gap() {
    let scratch = Scratch::new("state-tail-gaps");
    let [(staying, _), (mut leaving, key)] = pair_with(&scratch, ["", ""]);
    change(&leaving, &key, &[APPEND; 2]);
    let other = format!("/wait?key={key}&log=l");
    let (mut client, mut reader) = leaving.call(&format!("GET /c/{key}"), "");
    let mut page = wait(&reader.url(&other), &json!("new"));
    assert_eq!(page["entries"][0]["index"], 0);
    reader.respond(200, "");
    client.read().is(200, "");
    leaving.node.signal(Signal::TERM);
    leaving.node.wait();
    let (_client, reader) = staying.call("GET /c/reader", "");
    let mut next = || {
        page = wait(&reader.url(&other), &page["cursor"]);
        summary(&page)
    };
    change(&staying, &key, &[APPEND, ("PUT", "")]);
    assert_eq!(next(), json!([[2], false, false]));
    for (loss, index) in [("/logs/l?keep=0", 4), ("/logs/l", 0)] {
        change(&staying, &key, &[APPEND, ("DELETE", loss)]);
        assert_eq!(next(), json!([[], true, false]));
        change(&staying, &key, &[APPEND]);
        assert_eq!(next(), json!([[index], false, false]));
    }
    send_to("GET", &reader.url(&other), "funk-cursor: old\r\n", b"")
        .read()
        .is(400, "funk-cursor");
}

#[test]
fn e24_no_cursor_passes_to_the_next_entity_of_its_key() {
    let scratch = Scratch::new("state-tail-ends");
    let file = scratch.join("secret");
    let proxy = Puppet::alone(&scratch, &format!("--state log --state-url-file {file}"));
    let secret = std::fs::read_to_string(file).unwrap();
    for (key, end) in [
        ("deleted", ("DELETE", "")),
        ("expired", ("PUT", "/expiry?at=1")),
    ] {
        let (path, new) = (format!("/wait?key={key}&log=l"), json!("new"));
        let url = format!("{secret}{path}");
        let vacant = wait(&format!("{url}&timeout=0"), &new);
        change(&proxy, key, &[("PUT", "")]);
        let before_log = wait(&format!("{url}&timeout=0"), &new);
        change(&proxy, key, &[APPEND]);
        let page = wait(&url, &before_log["cursor"]);
        assert_eq!(page["created"], false);
        assert_eq!(wait(&url, &vacant["cursor"])["created"], true);
        let after = format!("{url}&after={}", page["entries"][0]["id"].as_str().unwrap());
        let transaction = send_to("POST", &format!("{secret}?key={key}"), "", b"").read();
        let of_transaction = json!(transaction.header("funk-cursor"));
        assert_eq!(wait(&url, &of_transaction)["entries"], page["entries"]);
        let (_client, handler) = proxy.call(&format!("GET /c/{key}"), "");
        change(&proxy, key, &[end]);
        change(&proxy, key, &[APPEND]);
        for (url, cursor) in [
            (&url, &before_log["cursor"]),
            (&url, &page["cursor"]),
            (&url, &of_transaction),
            (&after, &json!("after")),
            (&handler.url(&path), &new),
        ] {
            assert_eq!(
                summary(&wait(url, cursor)),
                json!([[], false, true]),
                "{url} {cursor}"
            );
        }
        let bare = send_to("GET", &after, "", b"").read();
        bare.is(409, "its entity was deleted");
        // Whoever has seen the new entity may follow it.
        handler.state("GET", "/snapshot").is(404, "");
        assert_eq!(
            summary(&wait(&handler.url(&path), &new)),
            json!([[0], false, false])
        );
        assert_eq!(wait(&after, &new)["gap"], true);
    }
}
