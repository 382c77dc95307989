//! `funk state compact`: its progress and its report.

use std::time::Duration;

use funk::NodeId;
use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::internal::compaction::{Options, Report};
use indicatif::HumanBytes;

use super::changes::describe_retained;
use crate::failure::Failure;
use crate::hints::complete;
use crate::output::errln;

/// How often the progress is printed if standard error is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

fn text(report: &Report) -> Vec<String> {
    let mut text = Vec::new();
    for node in &report.nodes {
        text.push(match &node.error {
            Some(error) => format!("{}: not compacted: {error}", node.node),
            None => format!(
                "{}: compacted; its entities took {}, and now take {}",
                node.node,
                HumanBytes(node.bytes_before),
                HumanBytes(node.bytes_after)
            ),
        });
    }
    let remains = match report.remaining.is_empty() {
        true => "no deleted entity has receipts or waiting messages",
        false => {
            "not erased; let the receipts expire, run `funk state discard KIND KEY --all` for the messages, and compact again:"
        }
    };
    text.push(remains.to_owned());
    for key in &report.remaining {
        text.push(format!(
            "  {}: {} of receipts, {} of messages",
            super::kind_and_key(&key.entity),
            HumanBytes(key.space.receipt_bytes),
            HumanBytes(key.space.message_bytes)
        ));
    }
    if let Some(retained) = &report.feed {
        text.push(match retained.readers.is_empty() {
            true => format!(
                "not erased: the feed has {} of earlier changes; compact with --trim-feed",
                HumanBytes(retained.bytes)
            ),
            false => format!("not erased: {}", describe_retained(retained)),
        });
    }
    if report.other_message_bytes > 0 {
        text.push(format!(
            "{} of messages wait for other entities, and may come from deleted ones; see `funk state messages --waiting`",
            HumanBytes(report.other_message_bytes)
        ));
    }
    text
}

pub(super) async fn run(
    entities: &EntityClient,
    forget: &[NodeId],
    trim_feed: bool,
    json: bool,
) -> Result<u8, Failure> {
    let mut unknown = Vec::new();
    for node in forget {
        if !entities.forget_node(node).await.map_err(Failure::error)? {
            unknown.push(node.as_str());
        }
    }
    if !unknown.is_empty() {
        return Err(Failure::error(format!(
            "the cluster remembers no former member {}; check the name, or leave out --forget if it has succeeded before. Nothing was compacted",
            unknown.join(" or ")
        )));
    }
    let mut options = Options::default();
    options.trim_feed = trim_feed;
    let bar = super::progress(None, "{spinner} {msg}");
    let environment = Environment::current();
    let progress = |step: &str| bar.set_message(step.to_owned());
    let mut compaction = Box::pin(entities.compact(options, progress));
    let report = loop {
        match environment
            .timeout(PROGRESS_INTERVAL, &mut compaction)
            .await
        {
            Some(report) => break report,
            None if bar.is_hidden() => errln!("{}", bar.message()),
            None => {}
        }
    };
    bar.finish_and_clear();
    let report = report.map_err(Failure::error)?;
    crate::write_out(match json {
        true => vec![serde_json::json!(report).to_string()],
        false => Vec::from_iter(text(&report).iter().map(|line| complete(line))),
    })?;
    let failed = report.nodes.iter().filter(|node| node.error.is_some());
    let mut places = Vec::from_iter(failed.map(|node| node.node.to_string()));
    places.extend((!report.remaining.is_empty()).then(|| "receipts or messages".to_owned()));
    places.extend(report.feed.is_some().then(|| "the feed".to_owned()));
    match report.is_complete() {
        true => Ok(0),
        false => Err(Failure::error(format!(
            "deleted data may remain in: {}. Do what the report says, and run the command again",
            places.join(", ")
        ))),
    }
}
