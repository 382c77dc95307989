//! A load of calls on a cluster, and the history that is left of it.

use std::path::PathBuf;

use funk_history::calls::Call;
use funk_history::report::{BUDGET, Report};
use rustix::process::Signal;

use super::fleet::Fleet;
use super::process::{PATIENCE, Process, funk};
use super::records::{Recording, is_answer, parse};
use super::test_dir::TestDir;
use crate::arguments;

/// A call that has no answer after this has failed, unless the load says otherwise.
const DEADLINE_SECONDS: u32 = 10;

/// What a load asks for.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Its counters are this name with a number.
    pub name: &'static str,
    /// How many counters.
    pub keys: u32,
    /// Calls a second.
    pub rate: u32,
    /// Calls in flight at most.
    pub concurrency: u32,
    /// A call that has no answer after this has failed.
    pub deadline_seconds: u32,
    /// A load that nobody stops ends after this.
    pub longest_seconds: u32,
    /// Whether increments have ids, by which they are applied once and may be sent again.
    pub idempotent: bool,
}

impl Shape {
    /// Enough that every fault meets some calls, few enough for a busy machine.
    pub const USUAL: Self = Self {
        name: "counter",
        keys: 8,
        rate: 100,
        concurrency: 8,
        deadline_seconds: DEADLINE_SECONDS,
        longest_seconds: 300,
        idempotent: true,
    };
}

/// A running `funk call`.
pub struct Load {
    process: Process,
}

impl Load {
    /// Idempotent increments and gets through all nodes, until it is stopped.
    pub fn start(test_dir: &TestDir, fleet: &Fleet<'_>, tls: Option<&PathBuf>) -> Self {
        Self::through(&fleet.addresses(), test_dir, tls)
    }

    /// The same through the nodes at these addresses only.
    pub fn through(addresses: &str, test_dir: &TestDir, tls: Option<&PathBuf>) -> Self {
        Self::shaped(addresses, test_dir, tls, Shape::USUAL)
    }

    /// Gets and increments as `shape` says.
    pub fn shaped(
        addresses: &str,
        test_dir: &TestDir,
        tls: Option<&PathBuf>,
        shape: Shape,
    ) -> Self {
        Self::from_program(funk(), addresses, test_dir, tls, shape)
    }

    /// The same with any build of `funk` as the client.
    pub fn from_program(
        program: &str,
        addresses: &str,
        test_dir: &TestDir,
        tls: Option<&PathBuf>,
        shape: Shape,
    ) -> Self {
        let mut arguments = arguments![
            "call",
            "--connect",
            addresses,
            "--seconds",
            shape.longest_seconds,
            "--rate",
            shape.rate,
            "--concurrency",
            shape.concurrency,
            "--keys",
            shape.keys,
            "--deadline",
            shape.deadline_seconds,
            "--get",
            "--increment",
            "--json",
            shape.name,
        ];
        if shape.idempotent {
            arguments.extend(arguments!["--idempotent"]);
        }
        if let Some(tls) = tls {
            arguments.extend(arguments!["--tls", tls.display()]);
        }
        Self {
            process: Process::start_program(program, test_dir.way(), test_dir, "load", &arguments),
        }
    }

    /// Waits for so many answers from now on.
    pub fn wait_answers(&self, answers: usize, what: &str) {
        let mut left = answers;
        let now = self.process.stdout.count();
        let found = self.process.stdout.wait(now, PATIENCE, |line| {
            left -= usize::from(is_answer(line));
            (left == 0).then_some(())
        });
        assert!(
            found.is_some(),
            "{left} of {answers} answers were missing {what}\n{}",
            self.process.describe()
        );
    }

    /// Begins no more calls, and waits for those that are under way; answers with all of them.
    pub fn stop(self) -> Vec<Call> {
        self.stop_recording().calls
    }

    /// The same, with the summary and the shards.
    pub fn stop_recording(self) -> Recording {
        self.process.signal(Signal::TERM);
        self.finish()
    }

    /// Answers so far.
    pub fn answers(&self) -> usize {
        let lines = self.process.stdout.lines();
        lines.iter().filter(|line| is_answer(line)).count()
    }

    fn finish(mut self) -> Recording {
        self.process.wait();
        let stdout = &self.process.stdout;
        match parse(&stdout.lines(), stdout.file()) {
            Ok(recording) => recording,
            Err(error) => panic!("{error}\n{}", self.process.describe()),
        }
    }
}

/// Reads every counter of a load once; with `replica` as the owner of that shard has it, which may lag behind.
pub fn read_all(
    test_dir: &TestDir,
    fleet: &Fleet<'_>,
    shape: Shape,
    replica: Option<u32>,
) -> Recording {
    let mut arguments = arguments![
        "call",
        "--connect",
        fleet.addresses(),
        "--get",
        "--keys",
        shape.keys,
        "--in-turn",
        "--count",
        shape.keys,
        "--deadline",
        DEADLINE_SECONDS,
        "--json",
        shape.name,
    ];
    if let Some(shard) = replica {
        arguments.extend(arguments!["--replica", shard]);
    }
    let process = Process::start(test_dir, "read", &arguments);
    Load { process }.finish()
}

/// Reads every counter of a history once more, and judges all of it.
pub fn judge(
    test_dir: &TestDir,
    fleet: &Fleet<'_>,
    tls: Option<&PathBuf>,
    mut calls: Vec<Call>,
) -> Report {
    let keys: std::collections::BTreeSet<_> = calls.iter().map(|call| call.key.clone()).collect();
    for key in keys {
        let mut arguments = arguments![
            "call",
            "--connect",
            fleet.addresses(),
            "--get",
            key,
            "--deadline",
            DEADLINE_SECONDS,
            "--json"
        ];
        if let Some(tls) = tls {
            arguments.extend(arguments!["--tls", tls.display()]);
        }
        let process = Process::start(test_dir, "get", &arguments);
        calls.extend(Load { process }.finish().calls);
    }
    Report::new(&calls, BUDGET)
}
