//! What `funk dev` prints on standard output, as text or JSON, and the timeline of faults.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use funk::internal::lock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::output::{self, Queue};

/// Older entries leave the timeline.
const MAX_ENTRIES: usize = 1_000;

/// What precedes each line of a node's log.
pub(super) fn log_prefix(number: u8) -> String {
    match output::children::shows_colours() {
        // Green to cyan: red would look like an error.
        true => format!("\x1b[{}mn{number} |\x1b[0m", 32 + number % 5),
        false => format!("n{number} |"),
    }
}

#[derive(Clone, Serialize)]
struct Entry {
    /// Since the cluster was ready.
    at_ms: u64,
    node: String,
    action: &'static str,
}

impl Entry {
    fn line(&self) -> String {
        format!(
            "{:6.1} s  {} {}",
            self.at_ms as f64 / 1e3,
            self.action,
            self.node
        )
    }
}

#[derive(Clone, Default, Serialize)]
pub(super) struct History {
    pub(super) faults: u64,
    /// Completed rounds of `--chaos`.
    pub(super) rounds: u64,
    timeline: VecDeque<Entry>,
}

pub(super) struct Report {
    json: bool,
    stdout: Queue,
    /// That of `--chaos`.
    pub(super) seed: Option<u64>,
    ready_at: OnceLock<Instant>,
    history: Mutex<History>,
}

impl Report {
    pub(super) fn new(json: bool, seed: Option<u64>) -> io::Result<Self> {
        let stdout = Queue::start(move |count| match json {
            true => json!({"event": "missed", "count": count}).to_string(),
            false => format!("funk dev: {count} events were missed"),
        })?;
        Ok(Self {
            json,
            stdout,
            seed,
            ready_at: OnceLock::new(),
            history: Mutex::default(),
        })
    }

    fn print(&self, event: &str, mut fields: Value, text: &str) {
        fields["event"] = event.into();
        let text = match self.json {
            true => fields.to_string(),
            false => format!("funk dev: {text}"),
        };
        self.stdout.push(text.lines());
    }

    pub(super) fn ready(&self, url: &str, console: &str) {
        self.ready_at.get_or_init(Instant::now);
        let mut text = format!("ready at {url}\nfunk dev: console at {console}");
        text.extend(self.seed.map(|seed| {
            format!("\nfunk dev: chaos with --seed {seed} begins at the first request")
        }));
        self.print(
            "ready",
            json!({"url": url, "console": console, "seed": self.seed}),
            &text,
        );
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready_at.get().is_some()
    }

    pub(super) fn fault(&self, node: &str, action: &'static str) {
        self.change(node, action);
        lock(&self.history).faults += 1;
    }

    /// Adds to the timeline without counting a fault.
    pub(super) fn change(&self, node: &str, action: &'static str) {
        let at_ms = self
            .ready_at
            .get()
            .map_or(0, |at| at.elapsed().as_millis() as u64);
        let entry = Entry {
            at_ms,
            node: node.to_owned(),
            action,
        };
        self.print("node", json!(entry), entry.line().trim_start());
        let timeline = &mut lock(&self.history).timeline;
        if timeline.len() == MAX_ENTRIES {
            timeline.pop_front();
        }
        timeline.push_back(entry);
    }

    pub(super) fn end_round(&self) {
        lock(&self.history).rounds += 1;
    }

    pub(super) fn history(&self) -> History {
        lock(&self.history).clone()
    }

    /// The summary of a run with `--test` or `--chaos`. `status` is the exit status of `funk dev`.
    pub(super) fn finished(&self, status: u8) {
        let history = self.history();
        let plural = if history.faults == 1 { "" } else { "s" };
        let mut lines = vec![format!(
            "finished with status {status} after {} fault{plural}",
            history.faults
        )];
        lines.extend(history.timeline.iter().map(Entry::line));
        if let Some(seed) = self.seed.filter(|_| history.faults > 0) {
            lines.push(format!(
                "--seed {seed} repeats this schedule of faults, but not the timing of requests."
            ));
            if history.rounds == 0 {
                lines.push(
                    "The first round of faults was not complete: a longer run may find more."
                        .to_owned(),
                );
            }
        }
        let mut fields = json!(history);
        (fields["status"], fields["seed"]) = (status.into(), self.seed.into());
        self.print("finished", fields, &lines.join("\n"));
    }
}
