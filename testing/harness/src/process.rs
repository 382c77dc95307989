//! The program as a process: started, stopped, resumed, killed.

use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

use super::test_dir::TestDir;
use super::transcript::Transcript;

/// How long a process may take for anything that is not its work: only against tests that hang.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The program under test: the one that was built with the test, unless `FUNK_TEST_PROGRAM` has the absolute path of another.
pub fn funk() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        std::env::var_os("FUNK_TEST_PROGRAM").map_or_else(|| built("funk"), PathBuf::from)
    });
    PATH.to_str().expect("the program's path is UTF-8")
}

/// The program of the last release, for tests of upgrades.
pub fn released_funk() -> String {
    std::env::var("FUNK_RELEASED_PROGRAM")
        .expect("set FUNK_RELEASED_PROGRAM to the absolute path of `funk` of the last release")
}

/// A program that cargo has built together with the running test, such as `examples/carts`.
pub fn built(program: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().nth(2).unwrap().join(program)
}

/// Removes the variables that would change a node's log: `FUNK_LOG`, and those for tests, which it warns are no settings.
pub(crate) fn without_test_variables(command: &mut Command) -> &mut Command {
    command
        .env_remove("FUNK_LOG")
        .env_remove("FUNK_FIRST_SEED")
        .env_remove("FUNK_RELEASED_PROGRAM")
}

/// A process that is killed when it is dropped, for a test that handles the output itself.
pub struct Running(pub Child);

impl Running {
    /// After SIGSTOP it returns when all threads have stopped. Until then, some could still serve a request.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.0);
        kill_process(pid, signal)
            .unwrap_or_else(|error| panic!("cannot send {signal:?} to {}: {error}", self.0.id()));
        if signal == Signal::STOP {
            let events = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            retry_on_intr(|| waitid(WaitId::Pid(pid), events)).expect("the process is a child");
        }
    }

    fn kill(&mut self) {
        // Fails only if it has exited already.
        let _ = (self.0.kill(), self.0.wait());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A process whose output is recorded. It is killed when it is dropped.
pub struct Process {
    child: Running,
    name: String,
    pub stdout: Transcript,
    pub stderr: Transcript,
    /// The first line of standard output that no search for an event has passed.
    next_event: usize,
}

impl Process {
    /// Runs `funk` with these arguments. The user's data directory is the test's own.
    pub fn start(test_dir: &TestDir, name: &str, arguments: &[String]) -> Self {
        Self::start_program(funk(), test_dir.way(), test_dir, name, arguments)
    }

    /// The same with any build of `funk`, and by way of any command that ends as what it is given.
    pub fn start_program(
        program: &str,
        way: &[String],
        test_dir: &TestDir,
        name: &str,
        arguments: &[String],
    ) -> Self {
        let words = [way, &[program.to_owned()], arguments].concat();
        let number = test_dir.number();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("HOME", test_dir.folder());
        // Both kinds of runtime, however many processors this machine has.
        command.env("TOKIO_WORKER_THREADS", (1 + number % 2).to_string());
        Self::record(command, test_dir, number, name)
    }

    /// Runs any command. The user's data directory is the test's own.
    pub fn spawn(command: Command, test_dir: &TestDir, name: &str) -> Self {
        Self::record(command, test_dir, test_dir.number(), name)
    }

    fn record(mut command: Command, test_dir: &TestDir, number: u32, name: &str) -> Self {
        let mut child = without_test_variables(&mut command)
            .env("XDG_DATA_HOME", test_dir.folder().join("data"))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
        let file = |pipe| test_dir.transcript(number, name, pipe);
        let stdout = child.stdout.take().expect("piped above");
        let stderr = child.stderr.take().expect("piped above");
        Self {
            stdout: Transcript::record(stdout, file("out")),
            stderr: Transcript::record(stderr, file("err")),
            name: name.to_owned(),
            child: Running(child),
            next_event: 0,
        }
    }

    /// What a failure shows.
    pub fn describe(&self) -> String {
        const SHOWN: usize = 20;
        let last = |transcript: &Transcript| {
            let lines = transcript.lines();
            let skipped = lines.len().saturating_sub(SHOWN);
            let shown = lines[skipped..].join("\n    ");
            format!("{}:\n    {shown}", transcript.file().display())
        };
        format!(
            "{}\n  {}\n  {}",
            self.name,
            last(&self.stdout),
            last(&self.stderr)
        )
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// Whether it still holds on to its output.
    pub fn is_running(&self) -> bool {
        !self.stdout.wait_closed(Duration::ZERO)
    }

    /// SIGKILL; returns when the process is gone.
    pub fn kill(mut self) {
        self.end();
    }

    /// Sends SIGTERM, and waits for a successful exit.
    #[track_caller]
    pub fn terminate(&mut self) {
        self.signal(Signal::TERM);
        self.succeeds();
    }

    /// Waits for a successful exit.
    #[track_caller]
    pub fn succeeds(&mut self) {
        let status = self.wait();
        assert!(status.success(), "{status}: {}", self.describe());
    }

    /// Waits until it ends by itself.
    pub fn wait(&mut self) -> ExitStatus {
        self.wait_for(PATIENCE)
            .unwrap_or_else(|| panic!("this did not end:\n{}", self.describe()))
    }

    /// The same for a given time.
    pub fn wait_for(&mut self, patience: Duration) -> Option<ExitStatus> {
        let closed = self.stdout.wait_closed(patience) && self.stderr.wait_closed(patience);
        closed.then(|| self.child.0.wait().expect("a child can be waited for"))
    }

    fn end(&mut self) {
        self.child.kill();
        // Everything that it printed has been read.
        self.stdout.wait_closed(PATIENCE);
        self.stderr.wait_closed(PATIENCE);
    }
}

/// What the program reports.
impl Process {
    /// Waits for the next event of this name, of a program with `--json`. Others before it are skipped.
    #[track_caller]
    pub fn event(&mut self, name: &str) -> Value {
        self.event_where(|event| event["event"] == name)
    }

    #[track_caller]
    pub fn event_where(&mut self, holds: impl Fn(&Value) -> bool) -> Value {
        let found = self.stdout.wait(self.next_event, PATIENCE, |line| {
            self.next_event += 1;
            Some(serde_json::from_str(line).expect(line)).filter(&holds)
        });
        let Some(event) = found else {
            panic!("the event did not occur in {}", self.describe());
        };
        event
    }

    #[track_caller]
    pub fn operational(&mut self) {
        self.event_where(|event| event["event"] == "state_changed" && event["to"] == "operational");
    }

    /// The address in the next event of this name, such as `serves_http`.
    #[track_caller]
    pub fn address(&mut self, event: &str) -> String {
        self.event(event)["addr"].as_str().unwrap().to_owned()
    }

    /// Everything on standard error so far.
    pub fn log(&self) -> String {
        self.stderr.text()
    }

    /// Waits until one line of the log has all of these.
    #[track_caller]
    pub fn logs(&self, texts: &[&str]) {
        let all = |line: &str| texts.iter().all(|text| line.contains(text)).then_some(());
        let found = self.stderr.wait(0, PATIENCE, all);
        assert!(found.is_some(), "{texts:?} is not in {}", self.log());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}

/// Arguments of mixed kinds as text.
#[macro_export]
macro_rules! arguments {
    ($($argument:expr),* $(,)?) => {
        vec![$($argument.to_string()),*]
    };
}
