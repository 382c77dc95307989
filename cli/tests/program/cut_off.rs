//! Loads that end before all their calls are made.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Stdio};

use funk_harness::Signal;
use rustix::process::{Pid, kill_process};
use serde_json::Value;

use crate::common::{Ran, Scratch};

/// A load that would go on for long, after its first answer.
fn start(scratch: &Scratch, connect: &str) -> (Child, BufReader<ChildStdout>) {
    let load = [
        "call",
        "--connect",
        connect,
        "--increment",
        "--json",
        "--count",
        "100000000",
        "--deadline",
        "60",
        "apples",
    ];
    let mut command = scratch.command(&load);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    // Left in the buffer: a signal may arrive before the second call.
    let line = String::from_utf8_lossy(out.fill_buf().unwrap());
    assert!(line.contains("\"outcome\":\"ok\""), "{line}");
    (child, out)
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

/// The last call and the summary.
fn last_lines(mut out: BufReader<ChildStdout>) -> [Value; 2] {
    let mut text = String::new();
    out.read_to_string(&mut text).unwrap();
    let mut lines = text.lines().rev();
    let [summary, call] = [(); 2].map(|()| serde_json::from_str(lines.next().unwrap()).unwrap());
    [call, summary]
}

#[test]
fn a_load_that_was_cut_off_has_not_succeeded() {
    let scratch = Scratch::new("cut-off");
    let nodes = scratch.three(16);
    let connect = nodes[0].addr.to_string();
    let ended = |child: Child| Ran::from(child.wait_with_output().unwrap());
    let why = ["interrupted before all calls were made"];

    let (load, out) = start(&scratch, &connect);
    drop(out);
    ended(load).fails(130, &why);

    let (load, out) = start(&scratch, &connect);
    signal(&load, Signal::INT);
    let [call, summary] = last_lines(out);
    assert_eq!(call["outcome"], "ok", "it was finished");
    assert_eq!(summary["summary"]["ambiguous"], 0);
    ended(load).fails(130, &why);

    // The signals may arrive between two calls, when there is none to give up.
    for _ in 0..20 {
        let (load, out) = start(&scratch, &connect);
        nodes.iter().for_each(|node| node.signal(Signal::STOP));
        // Two of a kind might count as one.
        signal(&load, Signal::INT);
        signal(&load, Signal::TERM);
        let [call, summary] = last_lines(out);
        if call["outcome"] == "ok" {
            ended(load).fails(130, &why);
            nodes.iter().for_each(|node| node.signal(Signal::CONT));
            continue;
        }
        assert_eq!(call["outcome"], "ambiguous", "it was given up");
        assert_eq!(summary["summary"]["ambiguous"], 1);
        ended(load).fails(3, &why);
        return;
    }
    panic!("no call was given up");
}
