//! Two ways to do the same, measured in turns, so that changes in the machine's speed affect both.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::{Arguments, Failure, overview};

const QUICK_TURNS: usize = 3;

/// The result of one comparison.
pub(crate) struct Row {
    pub(crate) what: String,
    /// Time for one, in the median of all turns.
    pub(crate) ours: Duration,
    pub(crate) rival: &'static str,
    pub(crate) theirs: Duration,
}

impl Row {
    /// Both figures, and how many times as fast funk is. The ratio is that of the rounded figures, so that a reader can check it.
    pub(crate) fn figures(&self, is_rate: bool) -> [String; 3] {
        let seconds = [self.ours, self.theirs].map(|time| time.as_secs_f64());
        if is_rate {
            let [ours, theirs] = seconds.map(|time| three_digits(1.0 / time));
            [rate(ours), rate(theirs), format!("{:.2}", ours / theirs)]
        } else {
            let [ours, theirs] = seconds.map(|time| three_digits(time * 1e9));
            [time(ours), time(theirs), format!("{:.2}", theirs / ours)]
        }
    }
}

/// Rounds to an integer with at most three significant digits.
fn three_digits(value: f64) -> f64 {
    let unit = 10_f64.powi((value.log10().floor() as i32 - 2).max(0));
    (value / unit).round() * unit
}

fn rate(per_second: f64) -> String {
    match per_second as u64 {
        rate @ 0..1_000 => format!("{rate}/s"),
        rate => format!("{},{:03}/s", rate / 1_000, rate % 1_000),
    }
}

fn time(nanos: f64) -> String {
    match nanos {
        0.0..1e3 => format!("{nanos} ns"),
        1e3..1e6 => format!("{} µs", nanos / 1e3),
        _ => format!("{} ms", nanos / 1e6),
    }
}

/// Comparisons of one kind.
pub(crate) struct Group {
    pub(crate) title: &'static str,
    /// Whether people ask how many there are in a second, not how long one takes.
    pub(crate) is_rate: bool,
    /// Whether a comparison was skipped.
    pub(crate) is_partial: bool,
    pub(crate) rows: Vec<Row>,
}

/// Measurements that have no rival.
pub(crate) struct Table {
    pub(crate) title: &'static str,
    /// What was measured, and how.
    pub(crate) about: &'static str,
    pub(crate) head: &'static [&'static str],
    pub(crate) rows: Vec<Vec<String>>,
}

/// A part of the page.
pub(crate) enum Section {
    Group(Group),
    Table(Table),
}

/// All that a run measures.
pub(crate) struct Bench {
    words: Vec<String>,
    is_quick: bool,
    is_overview: bool,
    program: Option<PathBuf>,
    sections: Vec<Section>,
    answers: Vec<(&'static str, String)>,
}

impl Bench {
    pub(crate) fn new(arguments: &Arguments) -> Self {
        Self {
            words: arguments.words.clone(),
            is_quick: arguments.quick,
            is_overview: arguments.overview,
            program: arguments.program.clone(),
            sections: Vec::new(),
            answers: Vec::new(),
        }
    }

    /// Whether this run measures only what the overview shows.
    pub(crate) fn is_overview(&self) -> bool {
        self.is_overview
    }

    /// The program `funk` that the user has named.
    pub(crate) fn program(&self) -> Option<&Path> {
        self.program.as_deref()
    }

    /// Adds a row without a rival to the overview.
    pub(crate) fn answer(&mut self, question: &'static str, answer: String) {
        println!("{question} {answer}");
        self.answers.push((question, answer));
    }

    pub(crate) fn answers(&self) -> &[(&'static str, String)] {
        &self.answers
    }

    /// Discards the groups after the first `count` sections. Tables stay: each is complete when it is added, and names what failed.
    pub(crate) fn discard_groups_after(&mut self, count: usize) {
        let mut later = self.sections.split_off(count);
        later.retain(|section| matches!(section, Section::Table(_)));
        self.sections.append(&mut later);
    }

    pub(crate) fn sections(&self) -> &[Section] {
        &self.sections
    }

    /// Whether this run only checks that everything works.
    pub(crate) fn is_quick(&self) -> bool {
        self.is_quick
    }

    fn begin(&mut self, title: &'static str, is_rate: bool) {
        let rows = Vec::new();
        self.sections.push(Section::Group(Group {
            title,
            is_rate,
            is_partial: false,
            rows,
        }));
    }

    /// The comparisons that follow say how long one takes.
    pub(crate) fn group(&mut self, title: &'static str) {
        self.begin(title, false);
    }

    /// The comparisons that follow say how many there are in a second.
    pub(crate) fn group_of_rates(&mut self, title: &'static str) {
        self.begin(title, true);
    }

    pub(crate) fn table(&mut self, table: Table) {
        if table.rows.is_empty() {
            return;
        }
        println!("\n{}: {}", table.title, table.head.join(" | "));
        for row in &table.rows {
            println!("{}", row.join(" | "));
        }
        self.sections.push(Section::Table(table));
    }

    /// Whether a line is wanted; or any of several, if their words are given together.
    pub(crate) fn wants(&self, line: &str) -> bool {
        self.words.iter().all(|word| line.contains(word))
    }

    /// Measures both sides `turns` times, after one turn to warm up. Each side returns the mean duration of one operation.
    pub(crate) async fn compare(
        &mut self,
        what: String,
        turns: usize,
        ours: impl AsyncFn() -> Result<Duration, Failure>,
        rival: &'static str,
        theirs: impl AsyncFn() -> Result<Duration, Failure>,
    ) -> Result<(), Failure> {
        let line = format!("{what}, beside {rival}");
        let is_wanted = self.wants(&line) && (!self.is_overview || overview::shows(&what, rival));
        if is_wanted {
            let row = self.measure(what, turns, ours, rival, theirs).await?;
            self.add(row);
        } else if let Some(Section::Group(group)) = self.sections.last_mut() {
            group.is_partial = true;
        }
        Ok(())
    }

    /// Prints a comparison, and adds it to the last group.
    pub(crate) fn add(&mut self, row: Row) {
        let [ours, theirs, ratio] = row.figures(false);
        println!(
            "{}: {ours}, {} {theirs}, {ratio} times as fast",
            row.what, row.rival
        );
        if let Some(Section::Group(group)) = self.sections.last_mut() {
            group.rows.push(row);
        }
    }

    async fn measure(
        &self,
        what: String,
        turns: usize,
        ours: impl AsyncFn() -> Result<Duration, Failure>,
        rival: &'static str,
        theirs: impl AsyncFn() -> Result<Duration, Failure>,
    ) -> Result<Row, Failure> {
        let turns = if self.is_quick { QUICK_TURNS } else { turns };
        let (mut our_times, mut their_times) = (Vec::new(), Vec::new());
        for turn in 0..=turns {
            // Alternate the order: the side that runs first may find colder caches.
            let (our, their) = if turn % 2 == 0 {
                let our = ours().await?;
                (our, theirs().await?)
            } else {
                let their = theirs().await?;
                (ours().await?, their)
            };
            if turn > 0 {
                our_times.push(our.as_secs_f64());
                their_times.push(their.as_secs_f64());
            }
        }
        Ok(Row {
            what,
            ours: Duration::from_secs_f64(median(our_times)),
            rival,
            theirs: Duration::from_secs_f64(median(their_times)),
        })
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
