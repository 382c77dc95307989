//! Two ways to do the same, measured in turns, so that changes in the machine's speed affect both.

use std::time::Duration;

use crate::Failure;

const QUICK_TURNS: usize = 3;

/// The result of one comparison.
pub(crate) struct Row {
    pub(crate) what: String,
    /// Time for one, in the median of all turns.
    pub(crate) ours: Duration,
    pub(crate) rival: &'static str,
    pub(crate) theirs: Duration,
    /// How many times as fast as the rival: the median of the turns' ratios.
    pub(crate) ratio: f64,
}

/// Comparisons of one kind.
pub(crate) struct Group {
    pub(crate) title: &'static str,
    /// Whether people ask how many there are in a second, not how long one takes.
    pub(crate) is_rate: bool,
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
    sections: Vec<Section>,
}

impl Bench {
    pub(crate) fn new(words: Vec<String>, is_quick: bool) -> Self {
        Self {
            words,
            is_quick,
            sections: Vec::new(),
        }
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
        if self.wants(&line) {
            let row = self.measure(what, turns, ours, rival, theirs).await?;
            if let Some(Section::Group(group)) = self.sections.last_mut() {
                group.rows.push(row);
            }
        }
        Ok(())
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
        let (mut our_times, mut their_times, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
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
                ratios.push(their.as_secs_f64() / our.as_secs_f64());
            }
        }
        let row = Row {
            what,
            ours: Duration::from_secs_f64(median(our_times)),
            rival,
            theirs: Duration::from_secs_f64(median(their_times)),
            ratio: median(ratios),
        };
        println!(
            "{}: {:?}, {} {:?}, {:.2} times as fast",
            row.what, row.ours, row.rival, row.theirs, row.ratio
        );
        Ok(row)
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
