//! The fuzz target of the state protocol.

use std::time::Duration;

use serde_json::json;

use super::operation::{Change, Operation};
use super::protocol::Handlers;
use super::reply::with_body;

/// Parses a batch, or a line with a method and a target, followed by a body. Returns whether it is valid.
///
/// # Panics
///
/// If a request means something else in a batch, a read changes anything, or a parameter is ignored when a collection is deleted.
pub fn parse_state_request(bytes: &[u8]) -> bool {
    let (handlers, now) = (Handlers::ALL, Duration::from_secs(1 << 30));
    if bytes.starts_with(b"[") {
        return handlers.batch(bytes, now).is_ok();
    }
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let [line, body] = [(); 2].map(|()| parts.next().unwrap_or_default());
    let line = String::from_utf8_lossy(line);
    let (method, target) = line.split_once(' ').unwrap_or((&line, ""));
    let alone = handlers.operation(method, target, body.to_vec(), now);
    match &alone {
        Ok(Operation::Change(Change::ClearMap(name) | Change::ClearLog(name))) => {
            let collection = target.trim_start_matches('/').trim_end_matches('?');
            assert_eq!(
                (method, &collection["maps/".len()..]),
                ("DELETE", name.as_str())
            );
        }
        Ok(
            Operation::Put(_)
            | Operation::Delete
            | Operation::Change(_)
            | Operation::Job(..)
            | Operation::SetTimer(..)
            | Operation::RepeatTimer(..)
            | Operation::CancelTimer(_),
        ) => {
            assert!(matches!(method, "PUT" | "POST" | "DELETE"));
        }
        Ok(Operation::Step(step)) if step.commits() => assert!(matches!(method, "PUT" | "POST")),
        _ => {}
    }
    let batch = json!([with_body(json!({"method": method, "path": target}), body)]);
    let batched = handlers.batch(batch.to_string().as_bytes(), now);
    let alone = alone.map(|operation| Operation::Batch(vec![operation]));
    assert_eq!(format!("{alone:?}"), format!("{batched:?}"));
    alone.is_ok()
}
