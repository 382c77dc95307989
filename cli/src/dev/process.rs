//! A command together with all processes that it starts. None of them outlives `funk dev`.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use funk::internal::lock;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};

use super::{POLL_INTERVAL, process_table};

/// Waits until its input closes, as it does even if `funk dev` gets SIGKILL. Then it kills the process groups in the last line, and
/// its own. The command starts in that one, so it is never unguarded.
const WATCHDOG: &str = "trap '' HUP INT QUIT TERM USR1 USR2 TSTP TTIN TTOU; while read -r line; do last=$line; done; for id in $last; do kill -s KILL -- -$id; done; kill -s KILL 0";
/// Longer lines of output are split.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// Limits the wait after SIGKILL, since a daemon that has escaped may keep the output open.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Process {
    tree: Mutex<Tree>,
    /// Ends when no process has the output open any more.
    reader: Option<JoinHandle<()>>,
}

struct Tree {
    root: Child,
    /// The process groups besides the watchdog's: those that descendants have created, and the one that the root may create.
    groups: BTreeSet<i32>,
    watchdog: Watchdog,
}

struct Watchdog(Child);

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The command may have stopped the whole group. `wait` closes the input first.
        let _ = kill_process(Pid::from_child(&self.0), Signal::CONT);
        let _ = self.0.wait();
    }
}

impl Process {
    pub(super) fn spawn(mut command: Command) -> io::Result<Self> {
        let watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG])
            .env_clear()
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Watchdog)
            .map_err(|error| io::Error::other(format!("/bin/sh is required: {error}")))?;
        let root = command
            .process_group(watchdog.0.id().cast_signed())
            .spawn()?;
        let group = root.id().cast_signed();
        let mut tree = Tree {
            root,
            groups: BTreeSet::new(),
            watchdog,
        };
        tree.set_groups([group].into());
        Ok(Self {
            tree: Mutex::new(tree),
            reader: None,
        })
    }

    /// Also passes on each line of standard output and standard error, in the order in which they were written.
    pub(super) fn spawn_logged(
        mut command: Command,
        mut log: impl FnMut(&str) + Send + 'static,
    ) -> io::Result<Self> {
        let (output, writer) = io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        let mut process = Self::spawn(command)?;
        process.reader = Some(std::thread::Builder::new().spawn(move || {
            let (mut output, mut line) = (BufReader::new(output), Vec::new());
            while let Ok(1..) = output
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)
            {
                log(String::from_utf8_lossy(&line).trim_end());
                line.clear();
            }
        })?);
        Ok(process)
    }

    /// How the command itself has ended, if it has. Also forgets groups that have ended, whose ids may be reused.
    pub(super) fn poll(&self) -> Option<ExitStatus> {
        let mut tree = lock(&self.tree);
        let status = tree.root.try_wait().ok().flatten();
        let exists =
            |id: &i32| Pid::from_raw(*id).is_some_and(|id| test_kill_process_group(id).is_ok());
        let root = status.is_none().then_some(tree.root.id().cast_signed());
        let groups = tree
            .groups
            .iter()
            .copied()
            .filter(exists)
            .chain(root)
            .collect();
        tree.set_groups(groups);
        status
    }

    /// Finds descendants that have left the process group, as `timeout` and `setsid` do.
    pub(super) fn find_descendants(&self) {
        let (all, mut tree) = (process_table::read(), lock(&self.tree));
        let (mut groups, mut found) = (tree.groups.clone(), BTreeSet::new());
        let own = tree.watchdog.0.id().cast_signed();
        while let Some([id, _, group]) = all.iter().find(|[id, parent, group]| {
            !found.contains(id)
                && (*group == own || groups.contains(group) || found.contains(parent))
        }) {
            found.insert(*id);
            // Only groups that a descendant leads: others may contain unrelated processes.
            if group == id && *group != own {
                groups.insert(*group);
            }
        }
        tree.set_groups(groups);
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.find_descendants();
        let tree = lock(&self.tree);
        let watchdog = Pid::from_child(&tree.watchdog.0);
        let others = tree.groups.iter().filter_map(|id| Pid::from_raw(*id));
        for group in others.chain([watchdog]) {
            // It may have ended.
            let _ = kill_process_group(group, signal);
        }
        if signal == Signal::STOP {
            let _ = kill_process(watchdog, Signal::CONT);
        }
    }

    /// Sends SIGTERM, and SIGKILL to whatever is left after `grace`.
    pub(super) async fn stop(&self, grace: Duration) {
        self.signal(Signal::TERM);
        self.ended(grace).await;
        self.kill().await;
    }

    pub(super) async fn kill(&self) {
        self.signal(Signal::KILL);
        self.ended(KILL_TIMEOUT).await;
        lock(&self.tree).set_groups(BTreeSet::new());
    }

    async fn ended(&self, timeout: Duration) {
        let begun = Instant::now();
        let has_ended =
            || self.poll().is_some() && self.reader.as_ref().is_none_or(JoinHandle::is_finished);
        while !has_ended() && begun.elapsed() < timeout {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Tree {
    fn set_groups(&mut self, groups: BTreeSet<i32>) {
        if groups != self.groups
            && let Some(input) = &mut self.watchdog.0.stdin
        {
            let ids: Vec<_> = groups.iter().map(i32::to_string).collect();
            // Without the watchdog, an orderly stop still works.
            let _ = input.write_all((ids.join(" ") + "\n").as_bytes());
        }
        self.groups = groups;
    }
}
