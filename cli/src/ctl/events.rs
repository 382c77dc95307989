//! What has happened on a node.

use std::time::Duration;

use clap::Args;
use funk::PastEvent;

use super::{Asking, json};
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl events
  funk ctl events --follow --json | jq -r .text

Each node has events of its own, and remembers the last 1,000 since its start. With --follow, which Ctrl-C ends, a node that does not
answer is asked again.

Exit status: 0 the node answered; 1 it did not; 2 invalid arguments.";

/// Pause before a node that did not answer is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// Arguments of `funk ctl events`.
#[derive(Args, Clone, Debug)]
pub(super) struct EventsArgs {
    /// Show at most N past events
    #[arg(long, value_name = "N", default_value = "20")]
    last: usize,
    /// Go on with what happens from now on
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    asking: Asking,
}

pub(super) async fn run(arguments: &EventsArgs) -> Result<u8, Failure> {
    let mut events = ask(arguments, 0).await?;
    events.drain(..events.len().saturating_sub(arguments.last));
    let mut last = None;
    while show(&events, arguments)? && arguments.follow {
        last = events.pop().or(last);
        events = match news(arguments, last.as_ref()).await {
            Ok(news) => news,
            Err(failure) => {
                crate::output::errln!("funk ctl: {}", failure.message);
                tokio::time::sleep(PAUSE).await;
                Vec::new()
            }
        };
    }
    Ok(0)
}

/// What has happened since the last event that was shown. A node that was restarted since counts from the beginning.
async fn news(arguments: &EventsArgs, last: Option<&PastEvent>) -> Result<Vec<PastEvent>, Failure> {
    let Some(last) = last else {
        return ask(arguments, 0).await;
    };
    let news = ask(arguments, last.number).await?;
    let is_same_run = ask(arguments, last.number - 1).await?.first() == Some(last);
    match is_same_run {
        true => Ok(news),
        false => ask(arguments, 0).await,
    }
}

async fn ask(arguments: &EventsArgs, after: u64) -> Result<Vec<PastEvent>, Failure> {
    let asked = arguments
        .asking
        .ask(async |client, addr| client.events(addr, after).await);
    asked.await
}

/// Whether somebody still reads them.
fn show(events: &[PastEvent], arguments: &EventsArgs) -> Result<bool, Failure> {
    let line = |event: &PastEvent| match arguments.asking.json {
        true => json(event),
        false => format!("{}  {}\n", time_of_day(event.at_ms), event.text),
    };
    crate::write_on(&events.iter().map(line).collect::<String>())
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
