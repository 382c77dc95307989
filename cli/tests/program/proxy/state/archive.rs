//! The commands of an archive, with a folder. `.ci/full archive` tests S3.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use funk_harness::Signal;
use funk_harness::process::Running;
use funk_harness::program::Ran;

use super::puppet::Puppet;
use crate::common::{Scratch, until};

pub(super) const FLAGS: &str = "--state log --feed 16";

/// Runs `funk state` on a cluster. The word `URL` stands for the archive in the scratch folder.
pub(super) fn state_of(scratch: &Scratch, proxy: &Puppet, words: &str) -> Ran {
    let url = format!("file://{}", scratch.join("archive"));
    let line = format!("state {words} --connect {}", proxy.node.addr);
    let words = line.split(' ').map(|w| if w == "URL" { &url } else { w });
    scratch.funk(&Vec::from_iter(words))
}

/// Returns when the archive has so many windows.
pub(super) fn start_archiver(scratch: &Scratch, proxy: &Puppet, windows: usize) -> Running {
    let url = format!("file://{}", scratch.join("archive"));
    let addr = proxy.node.addr.to_string();
    let mut archiver = scratch.command(&["state", "archive", &url, "--connect", &addr]);
    let archiver = Running(archiver.stdout(Stdio::null()).spawn().unwrap());
    let list = || state_of(scratch, proxy, "archive URL --list");
    until(list, |ran| ran.out.lines().count() == windows);
    archiver
}

#[test]
fn a_key_and_then_the_cluster_go_back_to_a_time_of_the_history() {
    let scratch = Scratch::new("archive-commands");
    let (proxy, folder) = (Puppet::alone(&scratch, FLAGS), scratch.join("archive"));
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.store("ann", "good");
    state("restore --archive URL").fails(1, &["no base"]);
    state("restore --archive URL --at 2027-01-05T14:06").fails(2, &["time zone"]);
    state("restore file --at now").fails(2, &["--at"]);

    let mut archiver = start_archiver(&scratch, &proxy, 1);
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
    let undo = then("restore --replace --json").json().remove(0)["undo"].take();
    proxy.value("bob").is(404, "");
    // The archive has the last write before that restore.
    let windows = || state("archive URL --list --json").json();
    until(windows, |windows| windows.len() == 2);
    archiver.signal(Signal::TERM);
    assert!(archiver.0.wait().unwrap().success());
    let end = format!("--at {} --window {}", undo["time_ms"], undo["window"]);
    state(&format!("restore --archive URL --replace {end}")).succeeds();
    proxy.value("bob").is(200, "last");
    let file = scratch.join("backup");
    then(&format!("restore --output {file}")).succeeds();
    let repeated = state(&format!("restore {file} --replace --json")).json();
    let id = repeated[0]["id"].as_str().unwrap();
    state(&format!(
        "restore {file} --replace --suspended --again {id}"
    ))
    .succeeds();
    assert_eq!(state("export").json().len(), 1);

    state("archive URL --verify").succeeds();
    let lost = "segments/000000000002";
    let mode = |path: &str| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let (segments, segment) = (format!("{folder}/segments"), format!("{folder}/{lost}"));
    let modes = [&folder, &segments, &segment, &file].map(|path| mode(path));
    assert_eq!(modes, [0o700, 0o700, 0o600, 0o600]);
    std::fs::remove_file(format!("{folder}/{lost}")).unwrap();
    let verified = state("archive URL --verify");
    assert!(verified.out.contains(lost), "{verified:?}");
    verified.fails(1, &["cannot be used"]);
    then(&format!("restore --output {file}")).fails(1, &[lost, "Nothing has changed"]);
}

#[test]
fn a_kind_or_a_list_of_keys_is_put_back_after_a_dry_run() {
    let scratch = Scratch::new("archive-kind");
    let archived = Puppet::alone(&scratch, FLAGS);
    for key in ["ann", "bob", "same"] {
        archived.store(key, "good");
    }
    drop(start_archiver(&scratch, &archived, 1));
    drop(archived);
    // In another cluster, no restore waits for an archiver.
    let proxy = Puppet::alone(&scratch, FLAGS);
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.store("same", "good");
    for key in ["ann", "bob", "new"] {
        proxy.store(key, "bad");
    }
    let restore = |words: &str| state(&format!("restore --archive URL --at latest {words}"));
    let counts = |words: &str| {
        let counts = restore(&format!("{words} --json")).json().remove(0);
        ["changed", "appeared", "disappeared", "unchanged"].map(|name| counts[name].clone())
    };
    assert_eq!(counts("--dry-run"), [2, 0, 1, 1]);
    restore("--only proxy").fails(2, &["--dry-run", "--keep-new"]);
    restore("--only typo --replace").fails(1, &["no kind"]);
    restore("--only proxy ann new").fails(1, &["--keep-new", "Nothing has changed"]);
    restore("--only proxy new newer --replace").fails(1, &["--allow-empty"]);
    restore("--only proxy typo --replace").fails(1, &["then or now"]);
    restore("--only proxy typo other --dry-run").fails(1, &["then or now"]);
    proxy.value("ann").is(200, "bad");

    let keys = scratch.join("keys");
    std::fs::write(&keys, "same\r\nann \r\n").unwrap();
    let partial = || restore(&format!("--only proxy --keys-from {keys}"));
    partial().fails(1, &["not restored: proxy \"ann \""]);
    partial().fails(1, &["left out 1 keys"]);
    std::fs::write(&keys, "\u{feff}ann\r\nsame\r\n").unwrap();
    assert_eq!(
        counts(&format!("--only proxy --keys-from {keys}")),
        [1, 0, 0, 1]
    );
    proxy.value("bob").is(200, "bad");
    assert_eq!(counts("--only proxy --keep-new"), [1, 0, 0, 2]);
    proxy.value("bob").is(200, "good");
    assert_eq!(counts("--only proxy --replace"), [0, 0, 1, 3]);
    proxy.value("new").is(404, "");
}

#[test]
fn an_empty_cluster_is_refused_until_it_takes_the_archive_over() {
    let scratch = Scratch::new("archive-loss");
    let lost = Puppet::alone(&scratch, FLAGS);
    lost.store("ann", "good");
    drop(start_archiver(&scratch, &lost, 1));
    drop(lost);

    let proxy = Puppet::alone(&scratch, FLAGS);
    let state = |words: &str| state_of(&scratch, &proxy, words);
    proxy.value("ann").is(404, "");
    let refused = state("archive URL --keep 36h");
    assert!(refused.out.contains("for 1 day 12 hours"), "{refused:?}");
    let advice = format!(
        "restore --archive file://{} --take-over",
        scratch.join("archive")
    );
    refused.fails(1, &["come back empty", &advice]);

    // A mistake, which must not end in an empty restore.
    state("archive URL --take-over").succeeds();
    drop(start_archiver(&scratch, &proxy, 2));
    state("restore --archive URL").fails(1, &["--window 1", "--allow-empty"]);
    let restored = state("restore --archive URL --window 1");
    assert!(restored.err.contains("with the id") && restored.err.contains("had 1 entities"));
    restored.succeeds();
    proxy.value("ann").is(200, "good");
}

#[test]
fn bad_arguments_are_rejected_without_their_passwords() {
    let scratch = Scratch::new("archive-arguments");
    let run = |line: &str| scratch.funk(&Vec::from_iter(line.split(' ')));
    run("state archive file:///absent --keep 1m").fails(2, &["minutes or months"]);
    for command in [
        "archive",
        "history k a --archive",
        "restore --archive",
        "restore",
    ] {
        let ran = run(&format!("state {command} s3://key:sec/ret@bucket/shop"));
        ran.fails(2, &["URL"]);
        assert!(!ran.err.contains("sec/ret"), "{ran:?}");
    }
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
