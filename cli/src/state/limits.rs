//! `funk state limits`: shows the limits for steps, and overrides their numbers.

use clap::{ArgGroup, Args};
use funk_state::{EntityClient, LimitNumbers, LimitStatus, Rate};

use super::archive::times::{duration, spelled_out};
use crate::failure::Failure;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("numbers").multiple(true).requires("set")))]
pub(super) struct Options {
    /// Override numbers of this limit in the whole cluster, until --unset
    #[arg(long, value_name = "NAME", requires = "numbers")]
    set: Option<String>,
    /// With --set: how many steps may run at once. 0 pauses the limit
    #[arg(long, value_name = "N", group = "numbers")]
    concurrency: Option<u32>,
    /// With --set: how many steps with the same key may run at once
    #[arg(long, value_name = "N", group = "numbers")]
    per_key: Option<u32>,
    /// With --set: how many steps may begin in a period, such as 100/1m or 5/s
    #[arg(long, value_name = "COUNT/PERIOD", group = "numbers", value_parser = rate)]
    rate: Option<Rate>,
    /// With --set: accept a limit that no step has named in the last seven days
    #[arg(long, requires = "set")]
    allow_unknown: bool,
    /// Return all numbers of this limit to those of the program
    #[arg(long, value_name = "NAME", conflicts_with_all = ["set", "numbers"])]
    unset: Option<String>,
    /// End the pause of this limit; the overrides from before it apply again
    #[arg(long, value_name = "NAME", conflicts_with_all = ["set", "numbers", "unset"])]
    resume: Option<String>,
    /// Print a line of JSON for each limit
    #[arg(long)]
    json: bool,
}

pub(super) fn rate(text: &str) -> Result<Rate, String> {
    let usage = || "write a count and a period, such as 100/1m or 5/s".to_owned();
    let (count, period) = text.split_once('/').ok_or_else(usage)?;
    let period = match period.starts_with(char::is_alphabetic) {
        true => duration(&format!("1{period}")),
        false => duration(period),
    };
    let period = period.map_err(|_| usage())?;
    Ok(Rate::new(count.parse().map_err(|_| usage())?, period))
}

impl Options {
    pub(super) async fn run(&self, entities: &EntityClient) -> Result<u8, Failure> {
        let mut limits = entities.step_limits().await.map_err(Failure::error)?;
        if let Some(name) = [&self.set, &self.unset, &self.resume]
            .into_iter()
            .flatten()
            .next()
        {
            self.change(entities, name, &limits).await?;
            limits = entities.step_limits().await.map_err(Failure::error)?;
            limits.retain(|limit| limit.name == *name);
        }
        match self.json {
            true => crate::write_out(limits.iter().map(crate::output::json)),
            false if limits.is_empty() && (self.unset.is_some() || self.resume.is_some()) => {
                crate::write_out(["the override is removed"])
            }
            false if limits.is_empty() => {
                crate::write_out(["no step has named a limit in the last seven days"])
            }
            false => crate::write_out(table(&limits)),
        }
    }

    async fn change(
        &self,
        entities: &EntityClient,
        name: &str,
        known: &[LimitStatus],
    ) -> Result<(), Failure> {
        if self.unset.is_some() {
            check_name(name, known).map_err(Failure::error)?;
            return entities.reset_limit(name).await.map_err(Failure::error);
        }
        if self.resume.is_some() {
            check_name(name, known).map_err(Failure::error)?;
            return entities.resume_limit(name).await.map_err(Failure::error);
        }
        if !self.allow_unknown {
            check_name(name, known).map_err(|text| {
                Failure::error(text + ". To set it before its first use, add --allow-unknown")
            })?;
        }
        let mut numbers = LimitNumbers::default();
        (numbers.concurrency, numbers.per_key) = (self.concurrency, self.per_key);
        numbers.rate = self.rate;
        let changed = entities.override_limit(name, numbers).await;
        changed.map_err(Failure::error)
    }
}

pub(super) fn check_name(name: &str, known: &[LimitStatus]) -> Result<(), String> {
    let names = Vec::from_iter(known.iter().map(|limit| limit.name.as_str()));
    match &names[..] {
        names if names.contains(&name) => Ok(()),
        [] => Err(format!(
            "no step has named the limit {name:?}, or any other"
        )),
        names => Err(format!(
            "no step has named the limit {name:?}; there are: {}",
            names.join(", ")
        )),
    }
}

fn cells(limit: &LimitStatus) -> [String; 8] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let LimitNumbers {
        concurrency,
        per_key,
        rate,
        ..
    } = limit.numbers;
    let note = match (limit.is_overridden, concurrency) {
        (true, Some(0)) => "paused by an operator",
        (true, _) => "set by an operator",
        (false, _) => "",
    };
    [
        limit.name.clone(),
        or_dash(concurrency.map(|count| count.to_string())),
        or_dash(per_key.map(|count| count.to_string())),
        or_dash(rate.map(|rate| format!("{} in {}", rate.count, spelled_out(rate.period_ms)))),
        limit.running.to_string(),
        limit.waiting.to_string(),
        or_dash(limit.oldest_wait_ms.map(|ms| format!("{} s", ms / 1_000))),
        note.to_owned(),
    ]
}

fn table(limits: &[LimitStatus]) -> Vec<String> {
    let heading = [
        "LIMIT",
        "CONCURRENCY",
        "PER KEY",
        "RATE",
        "RUNNING",
        "WAITING",
        "LONGEST WAIT",
        "",
    ];
    let mut rows = vec![heading.map(str::to_owned)];
    rows.extend(limits.iter().map(cells));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths = Vec::from_iter((0..heading.len()).map(width));
    let line = |row: &[String; 8]| {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, width)| format!("{cell:width$}  "));
        String::from_iter(cells).trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}
