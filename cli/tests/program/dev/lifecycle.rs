//! Starts that fail, programs that crash, and what is left after a stop.

use std::net::TcpListener;

use funk_harness::Signal;
use funk_harness::http::send_raw;

use super::{Project, SERVER, exits};
use crate::common::until;

/// The name and state of each process that runs in the project's directory, such as `(sleep) T`.
fn processes(project: &Project) -> Vec<String> {
    let dir = project.path("").canonicalize().unwrap();
    let all = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|entry| entry.path());
    all.filter(|path| path.join("cwd").read_link().is_ok_and(|cwd| cwd == dir))
        .filter_map(|path| std::fs::read_to_string(path.join("stat")).ok())
        .map(|stat| {
            stat.split(' ')
                .skip(1)
                .take(2)
                .collect::<Vec<_>>()
                .join(" ")
        })
        .collect()
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn no_process_is_left_behind() {
    let Some(project) = Project::new("dev-processes") else {
        return;
    };
    // One grandchild ignores SIGTERM, and `timeout` moves the server to a process group of its own.
    let script = "(trap '' TERM; exec sleep 300) & PORT={port} timeout 300 python3 server.py; true";
    for (signal, is_paused, status) in [
        (Signal::INT, false, Some(130)),
        (Signal::TERM, true, Some(130)),
        (Signal::HUP, false, None),
        (Signal::KILL, false, None),
        (Signal::KILL, true, None),
    ] {
        let flags = ["--nodes", "1", "--test", "sleep 300; true"];
        let mut dev = project.start(&flags, &["env", "-u", "PORT", "sh", "-c", script]);
        let wait_for = |count, text| {
            until(
                || processes(&project),
                |all| all.iter().filter(|found| found.contains(text)).count() == count,
            );
        };
        wait_for(2, "(sleep)");
        if is_paused {
            dev.act("n1", "pause");
            // The proxy, the shell, `sleep`, `timeout` and the server.
            wait_for(5, ") T");
        }
        dev.process.signal(signal);
        assert_eq!(dev.process.wait().code(), status, "{signal:?}");
        until(|| processes(&project), Vec::is_empty);
    }
}

#[test]
fn a_failed_start_names_the_next_step() {
    let Some(project) = Project::new("dev-errors") else {
        return;
    };
    let fails = |flags: &[&str], program: &[&str], status, texts: &[&str]| {
        exits(project.spawn(flags, program), status, texts);
        until(|| processes(&project), Vec::is_empty);
    };
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    fails(&[], &[], 2, &["-- <COMMAND>"]);
    fails(&["--key", "body:1"], SERVER, 2, &["header:NAME"]);
    fails(&["--shards", "0"], SERVER, 2, &["--shards"]);
    fails(&["--join", &address], SERVER, 2, &["--join does not apply"]);
    fails(&["--chaos", "--nodes", "2"], SERVER, 2, &["--nodes 3"]);
    fails(&["--http", &address], SERVER, 4, &[&address, "`--http 0`"]);
    fails(&["--console", &address], SERVER, 4, &["`--console 0`"]);
    fails(
        &["--data-dir", "server.py"],
        SERVER,
        6,
        &["server.py cannot be used"],
    );
    fails(&["--access-log", "no/file"], SERVER, 2, &["no/file"]);
    // The directory exists, so only the proxy finds that the file cannot be created.
    fails(
        &["--access-log", "/proc/file"],
        SERVER,
        1,
        &["/proc/file", "the proxy of n"],
    );
    fails(&[], &["./missing"], 1, &["cannot run `./missing`", "PATH"]);
    fails(
        &[],
        &["sh", "-c", "printf oops >&2; exit 3"],
        1,
        &["| oops", "exit status: 3"],
    );
    fails(
        &["--start-timeout", "0.2"],
        &["sleep", "300"],
        1,
        &["does not listen", "PORT", "--start-timeout"],
    );
    project.write(".funk-dev/cluster.json", "{");
    fails(&[], SERVER, 6, &["corrupt cluster.json"]);
}

#[test]
fn a_program_that_crashes_is_restarted_for_as_long_as_it_starts() {
    let Some(project) = Project::new("dev-crash") else {
        return;
    };
    let dev = project.start(&["--nodes", "1"], SERVER);
    let crash = || send_raw(&dev.address, "POST /crash HTTP/1.1\r\nhost: a\r\n\r\n");
    assert_eq!(dev.increment(), 1);
    let _request = crash();
    dev.process
        .logs(&["the program of n1 exited (exit status: 3)"]);
    until(
        || dev.read("/status"),
        |status| status["nodes"][0]["state"] == "running",
    );
    assert_eq!(dev.increment(), 2);

    project.write("server.py", "syntax error");
    let (status, why) = dev.ask("POST /nodes/n1/restart");
    assert!(status == 503 && why.contains("exit status: 1"), "{why}");
    project.write("server.py", include_str!("server.py"));
    dev.act("n1", "restart");

    project.write("server.py", "import missing");
    let _request = crash();
    exits(
        dev.process,
        1,
        &["n1 | ModuleNotFoundError", "during the start"],
    );
}
