//! `funk state changes` and `funk state feed`. The tests of the SDKs cover handlers behind the proxy.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;

use super::puppet::Puppet;
use crate::common::Scratch;

#[test]
fn changes_are_printed_followed_and_continued_until_a_trim() {
    let scratch = Scratch::new("state-changes");
    let proxy = Puppet::alone(&scratch, "--state log --feed 1");
    let addr = proxy.node.addr.to_string();
    let run =
        |arguments: &[&str]| scratch.funk(&[&["state"], arguments, &["--connect", &addr]].concat());
    proxy.value("ann").is(404, "");
    assert!(run(&["feed"]).succeeds().contains("0 B of 1.00 MiB"));
    proxy.store("ann", "first");
    let mut follow = scratch.command(&[
        "state",
        "changes",
        "--kind",
        "proxy",
        "--follow",
        "--json",
        "--connect",
        &addr,
    ]);
    let mut follower = follow.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let first = next();
    assert_eq!(
        ["type", "key", "text"].map(|field| &first[field]),
        ["value", "ann", "first"]
    );
    proxy.store("ann", "two\nlines");
    assert_eq!(next()["text"], "two\nlines");
    drop(lines);
    assert!(follower.wait().unwrap().success());

    let position = first["position"].as_str().unwrap();
    for start in [position, "state"] {
        let printed = run(&["changes", "--from", start]).succeeds();
        assert_eq!(
            printed.split_once("Z ").unwrap().1,
            "proxy ann value two\\nlines\n"
        );
    }
    run(&["changes", "--from", &position[..position.len() - 1]]).fails(2, &["expected oldest"]);
    run(&["feed", "--forget", "nobody"]).fails(1, &["no such reader"]);
    proxy.store("bob", "filtered out");
    let of_ann = run(&["changes", "--key", "ann", "--json", "--bookmarks"]).json();
    assert!(of_ann.len() == 3 && of_ann[2]["type"] == "bookmark");
    run(&["feed", "--trim"]).succeeds();
    let bookmark = of_ann[2]["position"].as_str().unwrap();
    assert_eq!(run(&["changes", "--from", bookmark]).succeeds(), "");
    run(&["changes", "--from", position]).fails(1, &["trimmed", "--from state"]);
}
