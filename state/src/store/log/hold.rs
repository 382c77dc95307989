//! Views that last, such as that of a backup. Meanwhile each checkpoint enlarges the file, even if it only replaces rows (rule D16).

use std::future::ready;
use std::sync::{Arc, Mutex};

use funk::internal::lock;
use funk::wal::files::Space;
use funk::wal::volume::Lane;

use super::LogStore;
use crate::store::control::{Position, Row, Snapshot};
use crate::store::table::{Table, View};
use crate::store::{Pending, StoreError};

pub(super) struct Hold {
    /// `None` once it was ended.
    view: Mutex<Option<View>>,
    at_start: Option<Space>,
}

impl Hold {
    pub(super) fn view(&self) -> Option<View> {
        lock(&self.view).clone()
    }
}

/// Whether a hold endangers the disk. One that takes little may continue on a full disk, because a backup is a way out of that.
fn must_end(at_start: Space, now: Space) -> bool {
    let taken = at_start.available.saturating_sub(now.available);
    now.available < now.reserve() / 2 * 3 && taken > (now.reserve() / 8).min(now.available / 4)
}

impl LogStore {
    /// The hold of a partial table has no view (rule D12).
    pub(super) fn hold(&self, table: &Table) -> Arc<Hold> {
        let hold = Arc::new(Hold {
            view: Mutex::new(table.partial().is_none().then(|| table.view())),
            at_start: self.volume().known_space(),
        });
        let mut holds = lock(&self.0.holds);
        holds.retain(|hold| hold.strong_count() > 0);
        holds.push(Arc::downgrade(&hold));
        hold
    }

    /// Ends the holds that endanger the disk, whether or not they are being read.
    pub(super) fn limit_holds(&self, now: Space) {
        let holds = lock(&self.0.holds).clone();
        for hold in holds.iter().filter_map(std::sync::Weak::upgrade) {
            let _ended = lock(&hold.view).take_if(|_| must_end(hold.at_start.unwrap_or(now), now));
        }
    }
}

/// The table for a backup.
pub(super) struct Backup {
    pub(super) store: LogStore,
    pub(super) hold: Arc<Hold>,
}

impl Snapshot for Backup {
    fn page(&self, after: Position, bytes: usize) -> Pending<'_, Vec<Row>> {
        let Some(view) = self.hold.view() else {
            let reason = "the backup was abandoned, because it makes the store's file grow and the disk is nearly full; free some space";
            return Box::pin(ready(Err(StoreError::NotApplied(reason.to_owned()))));
        };
        self.store
            .finish(Lane::Background, view.page(&after, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_ends_before_it_fills_the_disk() {
        let space = |mib: u64| Space {
            available: mib << 20,
            total: 1 << 40,
        };
        let must_end = |at_start, now| must_end(space(at_start), space(now));
        assert!(!must_end(50_000, 1_600) && must_end(50_000, 1_500));
        assert!(!must_end(900, 800) && must_end(900, 700));
        assert!(!must_end(200, 200) && must_end(200, 150));
    }
}
