//! The commands of an archive, with a folder. `.ci/full archive` tests S3.

use std::process::Stdio;

use funk_harness::Signal;
use funk_harness::process::Running;

use super::puppet::Puppet;
use crate::common::{Scratch, until};

#[test]
fn a_key_and_then_the_cluster_go_back_to_a_time_of_the_history() {
    let scratch = Scratch::new("archive-commands");
    let proxy = Puppet::alone(&scratch, "--state log --feed 16");
    let (addr, folder) = (proxy.node.addr.to_string(), scratch.join("archive"));
    let url = format!("file://{folder}");
    let state = |words: &str| {
        let line = format!("state {words} --connect {addr}");
        let words = line.split(' ').map(|w| if w == "URL" { &url } else { w });
        scratch.funk(&Vec::from_iter(words))
    };
    proxy.store("ann", "good");
    state("restore --archive URL").fails(1, &["no base"]);
    state("restore --archive URL --at 2027-01-05T14:06").fails(2, &["time zone"]);
    state("restore file --at now").fails(2, &["--at"]);

    let mut archiver = scratch.command(&["state", "archive", &url, "--connect", &addr]);
    let mut archiver = Running(archiver.stdout(Stdio::null()).spawn().unwrap());
    until(|| state("archive URL --list"), |ran| !ran.out.is_empty());
    proxy.store("ann", "bad\x1b[2J");
    proxy.store("bob", "new");
    state("history proxy bob --archive URL --at now").succeeds();

    let history = state("history proxy ann --archive URL --json").json();
    assert!(history.len() == 2 && history[0]["text"] == "good");
    let text = state("history proxy ann --archive URL").succeeds();
    assert!(text.contains("bad") && !text.contains('\x1b'), "{text}");
    state("history proxy eve --archive URL").fails(1, &["no proxy \"eve\""]);
    let time = history[0]["time"].as_str().unwrap();
    let then = |words: &str| state(&format!("{words} --archive URL --at {time}"));
    assert_eq!(then("history proxy ann").json()[0]["text"], "good");

    then("restore --only proxy ann").succeeds();
    then("restore --only proxy bob").fails(1, &[time, "--replace"]);
    proxy.value("ann").is(200, "good");
    proxy.value("bob").is(200, "new");
    then("restore --only proxy bob --replace").succeeds();
    proxy.value("bob").is(404, "");

    state("restore --archive URL").fails(1, &["--replace"]);
    proxy.store("bob", "last");
    then("restore --replace").succeeds();
    proxy.value("bob").is(404, "");
    // The archive has the last write before that restore.
    let windows = || state("archive URL --list --json").json();
    until(windows, |windows| windows.len() == 2);
    archiver.signal(Signal::TERM);
    assert!(archiver.0.wait().unwrap().success());
    let end = windows()[0]["until_ms"].to_string();
    state(&format!("restore --archive URL --replace --at {end}")).succeeds();
    proxy.value("bob").is(200, "last");
    let file = scratch.join("backup");
    then(&format!("restore --output {file}")).succeeds();
    state(&format!("restore {file} --replace --suspended")).succeeds();
    assert_eq!(state("export").json().len(), 1);

    state("archive URL --verify").succeeds();
    let lost = "segments/000000000002";
    std::fs::remove_file(format!("{folder}/{lost}")).unwrap();
    let verified = state("archive URL --verify");
    assert!(verified.out.contains(lost), "{verified:?}");
    verified.fails(1, &["cannot be used"]);
    then("restore --replace").fails(1, &[lost, "Nothing has changed"]);
}

#[test]
fn an_archiver_says_that_the_feed_is_off() {
    let scratch = Scratch::new("archive-off");
    let proxy = Puppet::alone(&scratch, "--state log");
    proxy.value("ann").is(404, "");
    let url = format!("file://{}", scratch.join("archive"));
    let addr = proxy.node.addr.to_string();
    let ran = scratch.funk(&["state", "archive", &url, "--connect", &addr]);
    ran.fails(1, &["--feed"]);
}
