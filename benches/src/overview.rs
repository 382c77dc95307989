//! The table that opens the page: a few measurements, each as the answer to a user's question.

use crate::compare::{Bench, Section, Table};

/// A question, and the two sides of the comparison that answers it.
const COMPARISONS: [(&str, &str, &str); 10] = [
    (
        "How many durable writes, over 1,000 keys?",
        "increments of 1,000 keys in the log",
        "transactions on 64 connections",
    ),
    (
        "How many to a single key?",
        "increments of one key in the log",
        "transactions on 8 connections",
    ),
    (
        "How many over 1,000 keys, stored in PostgreSQL?",
        "increments of 1,000 keys in PostgreSQL",
        "transactions on 64 connections",
    ),
    (
        "How many from a Node program behind the sidecar?",
        "Node, default settings, 64 clients, 1,000 keys",
        "a locked row in PostgreSQL",
    ),
    (
        "How many from that program to a single key?",
        "Node, default settings, 64 clients, one key",
        "a locked row in PostgreSQL",
    ),
    (
        "How many from that program with a single client?",
        "Node, default settings, 1 client, 1,000 keys",
        "a locked row in PostgreSQL",
    ),
    (
        "How long is a call to another node?",
        "a call over one hop, 100 B, 1 in flight",
        "tonic over TLS",
    ),
    (
        "How long is a forwarded HTTP request?",
        "a request forwarded, 100 B, 1 in flight",
        "a plain proxy",
    ),
    (
        "How many requests pass the sidecar, 32 at a time?",
        "funk proxy, owner here, 32 in flight",
        "nginx",
    ),
    (
        "How many if it forwards them?",
        "funk proxy, forwarded, 32 in flight",
        "two nginx in a row",
    ),
];

/// Whether the overview shows this comparison.
pub(crate) fn shows(what: &str, rival: &str) -> bool {
    COMPARISONS
        .iter()
        .any(|row| (row.1, row.2) == (what, rival))
}

/// The overview, without the rows of parts that have failed.
pub(crate) fn table(bench: &Bench) -> Table {
    let compared = COMPARISONS
        .into_iter()
        .filter_map(|(question, what, rival)| {
            bench.sections().iter().find_map(|section| {
                let Section::Group(group) = section else {
                    return None;
                };
                let row = group
                    .rows
                    .iter()
                    .find(|row| row.what == what && row.rival == rival)?;
                let [ours, theirs, ratio] = row.figures(group.is_rate);
                Some([question.into(), ours, format!("{rival}: {theirs}"), ratio])
            })
        });
    let answers = bench.answers().iter();
    let answers =
        answers.map(|(question, answer)| [*question, answer.as_str(), "", ""].map(str::to_owned));
    let rows = compared.chain(answers).map(Vec::from).collect();
    Table {
        title: "Overview",
        about: "",
        head: &["question", "funk", "rival", "times as fast"],
        rows,
    }
}
