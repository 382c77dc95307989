//! A timeline as one HTML page, with a lane for each node.

use std::collections::BTreeSet;

use super::timeline::Timeline;

/// A browser is slow with more rows.
const MAX_ROWS: usize = 20_000;

/// `keys` are those that the failure involves.
pub(super) fn page(timeline: &Timeline, failure: &str, keys: &[&str]) -> String {
    let omitted = timeline.events.len().saturating_sub(MAX_ROWS);
    let events = timeline.events.range(omitted..);
    let lanes = BTreeSet::from_iter(events.clone().filter_map(|event| event.node.as_deref()));
    let all_keys = BTreeSet::from_iter(
        events
            .clone()
            .map(|event| &*event.key)
            .filter(|key| !key.is_empty()),
    );

    let mut page = include_str!("page.html").to_owned();
    page += &format!("<pre>{}</pre>\n", escape(failure));
    page += "<form><label>Key <select id=key><option value=''>all keys</option>";
    let others = Vec::from_iter(all_keys.into_iter().filter(|key| !keys.contains(key)));
    for (group, keys) in [("involved in the failure", keys), ("others", &others)] {
        page += &format!("<optgroup label='{group}'>");
        page.extend(
            keys.iter()
                .map(|key| format!("<option value=\"{0}\">{0}</option>", escape(key))),
        );
        page += "</optgroup>";
    }
    page += "</select></label> <label><input id=cluster type=checkbox> Elections, members and shard maps</label></form>\n";
    if omitted + timeline.dropped > 0 {
        page += &format!(
            "<p>{} earlier events are left out.</p>",
            omitted + timeline.dropped
        );
    }
    page += "<table><thead><tr><th>seconds";
    page.extend(lanes.iter().map(|lane| format!("<th>{}", escape(lane))));
    page += "<tbody>\n";
    for event in events {
        let (key, text) = (escape(&event.key), escape(&event.text));
        page += &format!(
            "<tr class={:?} data-key=\"{key}\"><th>{:.3}",
            event.topic,
            event.at.as_secs_f64()
        );
        let content = format!("<div><b>{key}</b> {text}</div>");
        match &event.node {
            None => page += &format!("<td colspan={}>{content}", lanes.len().max(1)),
            Some(node) => page.extend(
                lanes
                    .iter()
                    .flat_map(|lane| ["<td>", if lane == node { &content } else { "" }]),
            ),
        }
        page += "\n";
    }
    page + "</table>\n<script>\n" + include_str!("page.js") + "</script>\n"
}

/// For an element's text, or an attribute in double quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('"', "&quot;")
}
