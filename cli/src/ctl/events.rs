//! `funk ctl events`: a node's recent events.

use std::time::Duration;

use clap::Args;
use funk::PastEvent;

use super::{CommonArgs, json};
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl events
  funk ctl events --follow --json | jq -r .text

Each node has events of its own, and remembers the last 1,000 since its start. --follow runs until Ctrl-C or until its output
has no reader, and retries a node that does not respond.

Exit status: 0 the node responded; 1 it did not; 2 invalid arguments.";

/// Backoff before retrying a node that did not respond.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Arguments of `funk ctl events`.
#[derive(Args, Clone, Debug)]
pub(super) struct EventsArgs {
    /// Show at most N past events
    #[arg(long, value_name = "N", default_value = "20")]
    last: usize,
    /// Keep running and print new events as they happen
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(arguments: &EventsArgs) -> Result<u8, Failure> {
    let mut events = ask(arguments, 0).await?;
    let skipped = events.len().saturating_sub(arguments.last);
    if !show(&events[skipped..], arguments)? || !arguments.follow {
        return Ok(0);
    }
    tokio::select! {
        followed = follow(arguments, events.pop()) => followed,
        // A quiet node gives nothing to write, so no write would fail.
        () = crate::output::stdout_closed() => Ok(0),
    }
}

/// Prints the events after `last`, until a write finds no reader.
async fn follow(arguments: &EventsArgs, mut last: Option<PastEvent>) -> Result<u8, Failure> {
    loop {
        match new_events(arguments, last.as_ref()).await {
            Ok(mut events) => {
                if !show(&events, arguments)? {
                    return Ok(0);
                }
                last = events.pop().or(last);
            }
            Err(failure) => {
                crate::output::errln!("funk ctl: {}", failure.message);
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
}

/// The events after the last one that was seen. A restarted node numbers its events from the beginning.
async fn new_events(
    arguments: &EventsArgs,
    last: Option<&PastEvent>,
) -> Result<Vec<PastEvent>, Failure> {
    let Some(last) = last else {
        return ask(arguments, 0).await;
    };
    let new_events = ask(arguments, last.number).await?;
    let is_same_run = ask(arguments, last.number - 1).await?.first() == Some(last);
    match is_same_run {
        true => Ok(new_events),
        false => ask(arguments, 0).await,
    }
}

async fn ask(arguments: &EventsArgs, after: u64) -> Result<Vec<PastEvent>, Failure> {
    let asked = arguments
        .common
        .ask(async |client, addr| client.events(addr, after).await);
    asked.await
}

/// Prints the events. Returns whether the output still has a reader.
fn show(events: &[PastEvent], arguments: &EventsArgs) -> Result<bool, Failure> {
    let line = |event: &PastEvent| match arguments.common.json {
        true => json(event),
        false => format!("{}  {}", time_of_day(event.at_ms), event.text),
    };
    crate::write_on(events.iter().map(line))
}

/// By the node's clock, in UTC.
fn time_of_day(at_ms: u64) -> String {
    let seconds = at_ms / 1_000 % 86_400;
    let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
    format!(
        "{hours:02}:{minutes:02}:{:02}.{:03}Z",
        seconds % 60,
        at_ms % 1_000
    )
}
