//! The order of a register's operations, found without a search, if no value is written twice.
//!
//! A read then names its write, so in any order that explains the answers a write is followed by its reads, with no other write
//! among them (Gibbons and Korach, "Testing shared memories", 1997). What remains is to order these groups. Group A must come before
//! group B if the first end in A is earlier than the last start in B.
//!
//! Groups are sorted by the earlier of those two moments, and then by the last start. If that puts A before B although B must come
//! before A, then A was sorted by its first end, and that is earlier than the last start in B. So A must also come before B, and
//! there is no order at all.

use std::collections::BTreeMap;

use crate::models::Access;

/// An operation with its index in the history. One without an end has `u64::MAX` there.
pub(crate) struct Operation<S> {
    pub(crate) index: usize,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) access: Access<S>,
}

/// The operations on one value.
struct Group {
    write: Option<usize>,
    /// Start and index of each.
    reads: Vec<(u64, usize)>,
    first_end: u64,
    last_start: u64,
}

/// An order that explains the answers if any order does. `None`: a value is written twice, or `initial` is written.
pub(crate) fn order<S: Ord>(initial: &S, operations: &[Operation<S>]) -> Option<Vec<usize>> {
    let mut groups = BTreeMap::new();
    for operation in operations {
        let (Access::Read(value) | Access::Write(value)) = &operation.access;
        let group = groups.entry(value).or_insert(Group {
            write: None,
            reads: Vec::new(),
            first_end: u64::MAX,
            last_start: 0,
        });
        group.first_end = group.first_end.min(operation.end);
        group.last_start = group.last_start.max(operation.start);
        match operation.access {
            Access::Read(_) => group.reads.push((operation.start, operation.index)),
            Access::Write(_) if value == initial || group.write.is_some() => return None,
            Access::Write(_) => group.write = Some(operation.index),
        }
    }
    let unwritten = groups.remove(initial);
    let mut groups: Vec<Group> = groups.into_values().collect();
    groups.sort_by_key(|group| (group.first_end.min(group.last_start), group.last_start));
    let mut order = Vec::with_capacity(operations.len());
    for mut group in unwritten.into_iter().chain(groups) {
        group.reads.sort_unstable();
        order.extend(group.write);
        order.extend(group.reads.into_iter().map(|(_, index)| index));
    }
    Some(order)
}
