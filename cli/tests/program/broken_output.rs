//! Standard output and standard error that are closed, full or never read.

use std::io::{PipeReader, Write};
use std::process::Stdio;

use funk_harness::Signal;
use funk_harness::http::get;
use funk_harness::process::Running;

use crate::common::{Scratch, free, until};

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

/// A pipe that takes no more, as long as its reader is kept.
fn full_pipe() -> (PipeReader, Stdio) {
    let (reader, writer) = std::io::pipe().unwrap();
    let mut filler = writer.try_clone().unwrap();
    std::thread::spawn(move || while filler.write_all(&[b'\n'; 4_096]).is_ok() {});
    (reader, writer.into())
}

/// A node that logs all that it does serves calls, counts the lines that it loses, and leaves on SIGTERM.
fn serves_and_leaves(name: &str, stdout: Stdio, stderr: Stdio) {
    let scratch = Scratch::new(name);
    let [http] = free();
    let mut command = scratch.command(&["node", "--name", "n1", "--listen", "127.0.0.1:0"]);
    command.args(["--http", &http]).env("FUNK_LOG", "trace");
    let mut node = Running(command.stdout(stdout).stderr(stderr).spawn().unwrap());
    let ready = || get(&http, "/readyz").map(|response| response.status());
    until(ready, |status| *status == Some(200));
    let status: serde_json::Value = get(&http, "/status").unwrap().text().parse().unwrap();
    let addr = status["members"][0]["addr"].as_str().unwrap();
    let call = [
        "call",
        "--connect",
        addr,
        "--increment",
        "--idempotent",
        "a",
    ];
    let is_counted = |metrics: &String| {
        let name = "funk_output_lines_dropped_total{node=\"n1\",stream=\"stderr\"} ";
        let mut counts = metrics.lines().filter_map(|line| line.strip_prefix(name));
        counts.any(|count| count != "0")
    };
    let metrics = || get(&http, "/metrics").map_or_else(String::new, |got| got.text());
    until(metrics, is_counted);
    scratch.funk(&call).succeeds();
    node.signal(Signal::TERM);
    let ended = until(|| node.0.try_wait().unwrap(), Option::is_some);
    assert_eq!(ended.unwrap().code(), Some(0));
}

#[test]
fn a_node_outlives_the_readers_of_its_output() {
    serves_and_leaves("output-closed", closed_pipe(), closed_pipe());
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_serves_with_its_output_on_a_full_disk() {
    let full = || std::fs::File::create("/dev/full").unwrap().into();
    serves_and_leaves("output-full", full(), full());
}

#[test]
fn a_node_does_not_wait_for_readers_that_have_stopped() {
    let ((_out, stdout), (_err, stderr)) = (full_pipe(), full_pipe());
    serves_and_leaves("output-unread", stdout, stderr);
}

#[test]
fn commands_keep_their_exit_status_on_closed_pipes() {
    let scratch = Scratch::new("output-commands");
    for (arguments, status) in [
        (&["config", "check"][..], 0),
        (&["config", "check", "--failover", "0"], 2),
        (&["node", "--failover", "0"], 2),
        (&["demo", "--nodes", "0"], 2),
    ] {
        let mut command = scratch.command(arguments);
        let ended = command.stdout(closed_pipe()).stderr(closed_pipe()).status();
        assert_eq!(ended.unwrap().code(), Some(status), "{arguments:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_full_disk_at_the_start_is_no_status_that_keeps_systemd_from_restarting() {
    let scratch = Scratch::new("start-full");
    let dir = scratch.join("n1");
    std::fs::create_dir(&dir).unwrap();
    // A file that a new node must write.
    std::os::unix::fs::symlink("/dev/full", format!("{dir}/identity.new")).unwrap();
    let ran = scratch.funk(&["node", "--listen", "127.0.0.1:0", "--data-dir", &dir]);
    ran.fails(1, &["No space left on device", "free some disk space"]);
    assert!(
        include_str!("../../../deploy/funk.service").contains("RestartPreventExitStatus=2 6\n")
    );
}
