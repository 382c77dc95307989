//! Finds the records that are due, without reading the same deleted rows again and again.
//!
//! The index of due records is a queue. The file keeps its consumed rows until the next checkpoint, and each scan would have to pass
//! thousands of them. A row that the top layer hides stays hidden until the base is replaced, so each base remembers what is left.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use funk::internal::lock;

use super::keys;
use super::layers::View;

/// With so many keys left, the front advances no further.
const MAX_FRONT_KEYS: usize = 4_096;

/// The beginning of one base's index.
#[derive(Default)]
pub(super) struct Front {
    /// The end of the newest table that it has seen. An older one hides fewer rows, and must not use it.
    table_end: u64,
    /// Where the unread part begins.
    rest: Bytes,
    /// The base's keys before `rest` that the top layer does not have.
    keys: Vec<Bytes>,
}

impl View {
    /// Passes the index's keys from its start to `read`. `table_end` is that of this view. Blocks if there is a file.
    pub(super) fn read_due<T>(
        &self,
        range: Range<Bytes>,
        table_end: u64,
        read: impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> T,
    ) -> io::Result<T> {
        let front = self.has_disk().then(|| lock(&self.base.due));
        let Some(mut front) = front.filter(|front| front.table_end <= table_end) else {
            return self.read(&range, false, |rows| read(&mut rows.map(|(key, _)| key)));
        };
        front.table_end = table_end;
        let is_in_base = |key: &Bytes| self.top.get(key).is_none();
        front.keys.retain(is_in_base);
        let rest = front
            .rest
            .clone()
            .clamp(range.start.clone(), range.end.clone());
        let mut known = Vec::from_iter(front.keys.iter().filter(|key| **key < rest).cloned());
        known.extend(self.top.keys(&(range.start..rest.clone())).cloned());
        known.sort_unstable();
        self.read(&(rest..range.end.clone()), false, |rows| {
            let unread = std::iter::from_fn(|| {
                let key = rows.next().map(|(key, _)| key);
                if front.keys.len() < MAX_FRONT_KEYS {
                    let rest = key
                        .as_deref()
                        .map_or_else(|| range.end.clone(), keys::after);
                    front.rest = rest.max(front.rest.clone());
                    front.keys.extend(key.clone().filter(is_in_base));
                }
                key
            });
            read(&mut known.into_iter().chain(unread))
        })
        // The rows have ended early.
        .inspect_err(|_| *front = Front::default())
    }
}
