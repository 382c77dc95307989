//! `funk state compact`: its progress and its report.

use std::time::Duration;

use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::compaction::Report;
use indicatif::HumanBytes;

use crate::failure::Failure;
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
            "not erased; let the receipts expire, `funk state discard` the messages, and compact again:"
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
    if report.other_message_bytes > 0 {
        text.push(format!(
            "{} of messages wait for other entities, and may come from deleted ones; see `funk state messages --waiting`",
            HumanBytes(report.other_message_bytes)
        ));
    }
    text
}

pub(super) async fn run(entities: &EntityClient, json: bool) -> Result<u8, Failure> {
    let bar = super::progress(None, "{spinner} {msg}");
    let environment = Environment::current();
    let mut compaction = Box::pin(entities.compact(|step| bar.set_message(step.to_owned())));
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
        false => text(&report),
    })?;
    match report.nodes.iter().any(|node| node.error.is_some()) {
        true => Err(Failure::error(
            "some nodes were not compacted, and may still hold deleted data; run the command again",
        )),
        false => Ok(0),
    }
}
