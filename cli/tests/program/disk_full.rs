//! A node whose disk is full, or cannot be written to at all, on a real file system: a small one in a mount namespace of its
//! own. Where the machine does not allow that, the test is skipped: core's tests have the same on a simulated
//! disk.
#![cfg(target_os = "linux")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};

use funk_harness::Signal;
use funk_harness::arguments;
use funk_harness::fleet::{Fleet, Site};
use funk_harness::process::Running;

use crate::common::{Node, Ran, Scratch, all_operational, until};
use crate::skip::skip;

/// Keeps a mount namespace with a small file system in it.
struct SmallDisk {
    holder: Running,
    dir: String,
}

impl SmallDisk {
    /// 1 MiB at `dir`; or why there is none.
    fn mount(dir: &str) -> Result<Self, String> {
        fs::create_dir_all(dir).map_err(|error| error.to_string())?;
        let script = "mount -t tmpfs -o size=1m funk \"$1\" && echo mounted && exec sleep 600";
        let mut command = Command::new("unshare");
        let command = command.args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            script,
            "sh",
            dir,
        ]);
        let spawned = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut holder = spawned
            .map(Running)
            .map_err(|error| format!("unshare: {error}"))?;
        let mut line = String::new();
        let out = holder.0.stdout.take().expect("piped");
        let read = BufReader::new(out).read_line(&mut line);
        let dir = dir.to_owned();
        let disk = Self { holder, dir };
        match read {
            Ok(_) if line == "mounted\n" => Ok(disk),
            _ => Err("a tmpfs cannot be mounted in a namespace of its own".to_owned()),
        }
    }

    /// Where a file of it is, from outside.
    fn outside(&self, name: &str) -> String {
        format!("/proc/{}/root{}/{name}", self.holder.0.id(), self.dir)
    }

    /// From inside: makes it read-only, which binds root, too, or writable again.
    fn remount(&self, how: &str) {
        let mut command = Command::new("nsenter");
        let target = self.holder.0.id().to_string();
        let inside = ["--mount", "--target", &target, "mount", "-o"];
        let command = command.args(inside).args([how, &self.dir]);
        assert!(command.status().unwrap().success(), "{how}");
    }

    /// Takes all the room there is.
    fn fill(&self) {
        let mut filler = File::create(self.outside("filler")).unwrap();
        while filler.write_all(&[1; 4_096]).is_ok() {}
        while filler.write_all(&[1]).is_ok() {}
    }
}

const SHARDS: u32 = 16;

/// Three nodes, the third of them on the small disk.
struct Three<'a> {
    scratch: &'a Scratch,
    fleet: Fleet<'a>,
    /// The command by way of which the third node sees its disk.
    way: Vec<String>,
}

impl<'a> Three<'a> {
    fn new(scratch: &'a Scratch, small: &SmallDisk) -> Self {
        let mut fleet = Fleet::new(scratch, 3, None).durable(SHARDS);
        assert_eq!(fleet.data_dir(2), small.dir);
        let way = arguments!["nsenter", "--mount", "--target", small.holder.0.id()];
        let mut site = Site::here(fleet.address(2));
        site.way.clone_from(&way);
        fleet.move_to(2, site);
        Self {
            scratch,
            fleet,
            way,
        }
    }

    fn start(&self, n: usize) -> Node {
        self.fleet.launch(n, &[])
    }

    /// Runs the third node until it ends by itself.
    fn third_fails(&self) -> Ran {
        let mut command = Command::new(&self.way[0]);
        command
            .args(&self.way[1..])
            .args([env!("CARGO_BIN_EXE_funk"), "node"])
            .args(self.fleet.arguments(2))
            .env("XDG_DATA_HOME", self.scratch.join("data"))
            .stdin(Stdio::null());
        command.output().unwrap().into()
    }

    /// By way of the first two.
    fn increment(&self) {
        let others = format!("{},{}", self.fleet.address(0), self.fleet.address(1));
        let once = ["--increment", "--idempotent", "apples"];
        let call = [&["call", "--connect", &others], &once[..]].concat();
        self.scratch.funk(&call).succeeds();
    }

    /// Waits until the third node has caught up: its own copy has this value.
    fn third_has(&self, value: u64) {
        let mut shards = (0..SHARDS).map(|shard| shard.to_string()).cycle();
        let third = self.fleet.address(2).to_string();
        let look = || {
            let shard = shards.next().unwrap();
            let of = ["--replica", &shard, "apples", "--json"];
            let call = [&["call", "--connect", &third], &of[..]].concat();
            self.scratch.funk(&call).json().remove(0)
        };
        until(look, |seen| seen["owner"] == "n3" && seen["value"] == value);
    }
}

/// 1 MiB, at the data directory of a third node; `None`, and said so: not on this machine.
fn small_disk(scratch: &Scratch) -> Option<SmallDisk> {
    let mounted = SmallDisk::mount(&scratch.join("nodes/n3"));
    mounted.inspect_err(|why| skip("tmpfs", why)).ok()
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_node_on_a_full_disk_stops_the_others_go_on_and_it_comes_back() {
    let scratch = Scratch::new("disk-full");
    let Some(small) = small_disk(&scratch) else {
        return;
    };
    let three = Three::new(&scratch, &small);
    let mut nodes: Vec<Node> = (0..3).map(|n| three.start(n)).collect();
    all_operational(&mut nodes);
    three.increment();
    small.fill();
    // The file system's last page has room for some.
    for _ in 0..60 {
        three.increment();
    }
    let mut third = nodes.pop().unwrap();
    assert_eq!(third.event("stopped")["reason"], "failed");
    assert_eq!(third.wait().code(), Some(1));
    third.logs(&[
        "No space left on device",
        "free some disk space, then restart the node",
    ]);
    three.increment();
    fs::remove_file(small.outside("filler")).unwrap();
    let mut third = three.start(2);
    third.operational();
    three.third_has(62);
}

#[test]
fn a_node_that_may_not_write_to_its_directory_does_not_start_until_it_may() {
    let scratch = Scratch::new("disk-read-only");
    let Some(small) = small_disk(&scratch) else {
        return;
    };
    let three = Three::new(&scratch, &small);
    let refused = || {
        let ran = three.third_fails();
        ran.fails(6, &["--data-dir", &small.dir, "Read-only file system"]);
    };
    // An empty one, and one of a node that was there before.
    small.remount("remount,ro");
    refused();
    small.remount("remount,rw");
    let mut nodes: Vec<Node> = (0..3).map(|n| three.start(n)).collect();
    all_operational(&mut nodes);
    three.increment();
    let mut third = nodes.pop().unwrap();
    third.signal(Signal::KILL);
    third.wait();
    small.remount("remount,ro");
    refused();
    three.increment();
    small.remount("remount,rw");
    let mut third = three.start(2);
    third.operational();
    three.third_has(2);
}

#[test]
fn a_recovery_copies_the_entities_only_where_there_is_room() {
    let scratch = Scratch::new("disk-recover");
    let Some(small) = small_disk(&scratch) else {
        return;
    };
    let (dir, elsewhere) = (small.outside("node"), scratch.join("elsewhere"));
    let resize = |mib: u32| small.remount(&format!("remount,size={mib}m"));
    resize(200);
    crate::released_data::unpack("steps-41845201.tar.xz", scratch.path());
    let moved = Command::new("mv")
        .args([&scratch.join("log/n1"), &dir])
        .status();
    assert!(moved.unwrap().success());
    // Stands for a large store: 20 MiB between holes.
    let large = File::create(format!("{dir}/entities-large")).unwrap();
    large
        .write_all_at(&vec![1; 20 << 20], (50 << 20) + 1)
        .unwrap();
    large.set_len(100 << 20).unwrap();
    let recover = |more: &[&str]| {
        let arguments = [
            "recover",
            "--force-new-cluster",
            "--yes",
            "--data-dir",
            &dir,
        ];
        scratch.funk(&[&arguments, more].concat())
    };
    let read = |dir: &Path, name| fs::read(dir.join(name)).ok();
    let entities = |dir: &Path| ["entities", "entities-large"].map(|name| read(dir, name));
    let (original, identity) = (entities(dir.as_ref()), read(dir.as_ref(), "identity"));
    // Removes the only copy in `folder`, and returns its entities.
    let take_copy = |folder: &str| {
        let paths = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let copies = Vec::from_iter(paths.filter(|path| !path.ends_with("node")));
        let [copy] = &copies[..] else {
            panic!("{copies:?}");
        };
        let files = fs::read_dir(copy).unwrap();
        let blocks: u64 = files
            .map(|file| file.unwrap().metadata().unwrap().blocks())
            .sum();
        assert!(blocks * 512 < 30 << 20, "the holes were filled");
        assert!(read(copy, "identity").is_some());
        let found = entities(copy);
        fs::remove_dir_all(copy).unwrap();
        found
    };
    let beside = small.outside("");

    resize(30);
    recover(&[]).fails(1, &["MiB more", "--backup-dir"]);
    // A whole copy would fit, but only into the reserve.
    resize(60);
    recover(&["--backup-dir", &beside]).fails(1, &["MiB more"]);
    recover(&["--backup-dir", &elsewhere]).fails(1, &["an existing folder"]);
    assert_eq!(read(dir.as_ref(), "identity"), identity);
    assert!(
        recover(&[])
            .succeeds()
            .contains("Not copied, for lack of room: `entities`")
    );
    assert!(take_copy(&beside) == [None, None]);

    fs::create_dir(&elsewhere).unwrap();
    recover(&["--backup-dir", &elsewhere]).succeeds();
    assert!(take_copy(&elsewhere) == original);
    resize(100);
    assert!(recover(&[]).succeeds().contains("It has all files"));
    assert!(take_copy(&beside) == original);
}

#[test]
fn a_restore_from_a_pipe_does_not_fill_the_disk() {
    let scratch = Scratch::new("disk-pipe");
    let Some(small) = small_disk(&scratch) else {
        return;
    };
    let mut node = scratch.node(&["--name", "n1", "--listen", "127.0.0.1:0"]);
    node.operational();
    let (addr, file) = (node.addr.to_string(), scratch.join("zeros"));
    File::create(&file).unwrap().set_len(70 << 20).unwrap();
    let restore = |input: Stdio| {
        let mut command = scratch.command(&["state", "restore", "-", "--connect", &addr]);
        command.env("TMPDIR", small.outside("")).stdin(input);
        Ran::from(command.output().unwrap())
    };
    let from_pipe = || {
        let cat = Command::new("cat")
            .arg(&file)
            .stdout(Stdio::piped())
            .spawn();
        let mut cat = Running(cat.unwrap());
        restore(cat.0.stdout.take().unwrap().into())
    };
    // This error shows that the input has reached the verification.
    let verified = ["no usable backup"];
    restore(File::open(&file).unwrap().into()).fails(1, &verified);
    small.remount("remount,size=80m");
    from_pipe().fails(1, &["nearly full", "TMPDIR"]);
    small.remount("remount,size=100m");
    from_pipe().fails(1, &verified);
}
