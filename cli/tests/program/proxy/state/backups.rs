//! `funk state backup` and `restore` with pipes, signals and nodes that restart.

use std::io::{Read, Write};
use std::process::{Command, Output, Stdio};

use funk_harness::Signal;
use funk_harness::process::Running;
use rand::{Rng, SeedableRng};

use super::puppet::Puppet;
use crate::common::{Ran, Scratch, free, until};

fn state(scratch: &Scratch, connect: &str, arguments: &[&str]) -> Command {
    scratch.command(&[&["state"], arguments, &["--connect", connect]].concat())
}

fn piped(mut command: Command, input: &[u8]) -> Output {
    let (stdin, stdout, stderr) = (Stdio::piped(), Stdio::piped(), Stdio::piped());
    let command = command.stdin(stdin).stdout(stdout).stderr(stderr);
    let mut child = command.spawn().unwrap();
    // A command that fails may not read it.
    _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

#[test]
fn a_backup_passes_through_pipes() {
    let scratch = Scratch::new("backup-pipes");
    let proxy = Puppet::alone(&scratch, "--state log");
    let (addr, temporary) = (proxy.node.addr.to_string(), scratch.join("tmp"));
    let run = |arguments: &[&str], input: &[u8]| {
        let mut command = state(&scratch, &addr, arguments);
        command.env("TMPDIR", &temporary);
        piped(command, input)
    };
    proxy.store("ann", "saved");
    std::fs::create_dir(&temporary).unwrap();
    let backup = run(&["backup", "-", "--json"], b"");
    assert!(backup.status.success(), "{backup:?}");
    let verified = Ran::from(run(&["backup", "-", "--verify", "--json"], &backup.stdout));
    assert_eq!(verified.succeeds().as_bytes(), backup.stderr);

    proxy.store("ann", "later");
    let restore = |input| Ran::from(run(&["restore", "-", "--replace"], input));
    restore(backup.stdout.split_last().unwrap().1).fails(1, &["standard input", "truncated"]);
    proxy.value("ann").is(200, "later");
    restore(&backup.stdout).succeeds();
    proxy.value("ann").is(200, "saved");

    // Unlike a listing, a backup that nobody reads has failed.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let unread = state(&scratch, &addr, &["backup", "-"])
        .stdout(writer)
        .output();
    Ran::from(unread.unwrap()).fails(1, &["standard output"]);
    assert_eq!(std::fs::read_dir(&temporary).unwrap().count(), 0);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_backup_outlives_a_restart_and_leaves_no_partial_files() {
    const VALUES: usize = 16;
    let (scratch, [addr, down]) = (Scratch::new("backup-interrupted"), free());
    let arguments = format!(
        "--name n1 --listen {addr} --shards 2 --state log --data-dir {}",
        scratch.join("n1")
    );
    let mut proxy = Puppet::start(&scratch, &arguments);
    let (mut random, mut value) = (rand_chacha::ChaCha8Rng::seed_from_u64(1), vec![0; 400_000]);
    random.fill_bytes(&mut value);
    (0..VALUES).for_each(|key| proxy.store(&key.to_string(), &value));
    let (folder, file) = (scratch.join("backups"), scratch.join("backups/shop"));
    std::fs::create_dir(&folder).unwrap();
    let bystander = format!("{file}.my-notes.partial");
    std::fs::write(&bystander, "").unwrap();
    let partials = || -> Vec<_> {
        let paths = std::fs::read_dir(&folder).unwrap();
        let paths = paths.map(|entry| entry.unwrap().path().to_str().unwrap().to_owned());
        paths
            .filter(|path| ![&file, &bystander].contains(&path))
            .collect()
    };
    let connect = format!("{down},{addr}");
    // Returns a backup that is stopped in the middle.
    let begin = || {
        let before = partials();
        let mut command = state(&scratch, &connect, &["backup", &file]);
        let backup = Running(command.stdout(Stdio::null()).spawn().unwrap());
        let is_begun = |path: &String| {
            !before.contains(path) && std::fs::metadata(path).is_ok_and(|file| file.len() > 0)
        };
        until(partials, |paths| paths.iter().any(is_begun));
        backup.signal(Signal::STOP);
        backup
    };

    let mut terminated = begin();
    terminated.signal(Signal::TERM);
    terminated.signal(Signal::CONT);
    assert_eq!(terminated.0.wait().unwrap().code(), Some(1));
    assert_eq!(partials(), [""; 0]);

    let mut survivor = begin();
    let mut killed = begin();
    assert_eq!(partials().len(), 2, "a file that is in use was removed");
    killed.signal(Signal::KILL);
    killed.0.wait().unwrap();
    proxy.node.terminate();
    survivor.signal(Signal::CONT);
    let _restarted = Puppet::start(&scratch, &arguments);
    assert!(survivor.0.wait().unwrap().success());
    assert_eq!(partials(), [""; 0]);
    assert!(std::fs::exists(&bystander).unwrap());
    let summary = scratch.funk(&["state", "backup", &file, "--verify", "--json"]);
    assert_eq!(summary.json()[0]["entities"], VALUES);
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_large_backup_to_a_pipe_needs_no_disk_and_fails_if_it_is_interrupted() {
    const VALUES: usize = 40;
    let (scratch, [addr]) = (Scratch::new("backup-streamed"), free());
    let arguments = format!(
        "--name n1 --listen {addr} --shards 2 --state log --data-dir {}",
        scratch.join("n1")
    );
    let mut proxy = Puppet::start(&scratch, &arguments);
    let (mut random, mut value) = (rand_chacha::ChaCha8Rng::seed_from_u64(1), vec![0; 500_000]);
    random.fill_bytes(&mut value);
    (0..VALUES).for_each(|key| proxy.store(&key.to_string(), &value));
    let mut backup = state(&scratch, &addr, &["backup", "-"]);
    backup.env("TMPDIR", scratch.join("missing"));
    let verify = |bytes: &[u8]| {
        Ran::from(piped(
            state(&scratch, &addr, &["backup", "-", "--verify", "--json"]),
            bytes,
        ))
    };
    let whole = backup.output().unwrap();
    assert!(whole.status.success());
    assert_eq!(verify(&whole.stdout).json()[0]["entities"], VALUES);

    let mut interrupted = Running(backup.stdout(Stdio::piped()).spawn().unwrap());
    let (mut pipe, mut bytes) = (interrupted.0.stdout.take().unwrap(), vec![0]);
    pipe.read_exact(&mut bytes).unwrap();
    proxy.node.terminate();
    let _restarted = Puppet::start(&scratch, &arguments);
    pipe.read_to_end(&mut bytes).unwrap();
    assert_eq!(interrupted.0.wait().unwrap().code(), Some(1));
    verify(&bytes).fails(1, &["truncated"]);
}
