//! Mocks of the services outside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk_cluster::sim::is_killed;

/// Short, so that a random fault rarely falls into a call.
const LATENCY: Duration = Duration::from_millis(10);

#[derive(Clone, Default)]
pub(super) struct Outside {
    pub(super) charges: Provider,
    pub(super) deposits: Provider,
    pub(super) mails: Provider,
    pub(super) tickets: Provider,
    pub(super) invoices: Provider,
    pub(super) ledger: Provider,
    pub(super) resale: Provider,
    pub(super) locks: Locks,
}

/// Remembers what it has done for which booking.
#[derive(Clone, Default)]
pub(super) struct Provider(Arc<Mutex<Records>>);

#[derive(Default)]
struct Records {
    /// Each booking with its idempotency key.
    done: Vec<(String, Option<String>)>,
    seen: BTreeSet<String>,
}

impl Provider {
    /// Returns `false`, and does nothing, if it has seen the idempotency key.
    pub(super) async fn call(&self, booking: &str, key: Option<&str>) -> bool {
        tokio::time::sleep(LATENCY).await;
        let mut records = self.0.lock().unwrap();
        let is_new = key.is_none_or(|key| records.seen.insert(key.to_owned()));
        if is_new {
            records
                .done
                .push((booking.to_owned(), key.map(str::to_owned)));
        }
        is_new
    }

    /// Undoes a call, also one that arrives later.
    pub(super) fn undo(&self, key: &str) {
        let mut records = self.0.lock().unwrap();
        records.seen.insert(key.to_owned());
        records.done.retain(|(_, of)| of.as_deref() != Some(key));
    }

    pub(super) fn count(&self, booking: &str) -> usize {
        self.0
            .lock()
            .unwrap()
            .done
            .iter()
            .filter(|(of, _)| of == booking)
            .count()
    }
}

/// Locks that never expire. An owner that names itself can take its lock again.
#[derive(Clone, Default)]
pub(super) struct Locks(Arc<Mutex<BTreeMap<String, Option<String>>>>);

pub(super) struct Guard(Locks, String);

impl Locks {
    pub(super) fn try_lock(&self, name: &str, owner: Option<&str>) -> Option<Guard> {
        let mut held = self.0.lock().unwrap();
        if held
            .get(name)
            .is_some_and(|by| owner.is_none() || by.as_deref() != owner)
        {
            return None;
        }
        held.insert(name.to_owned(), owner.map(str::to_owned));
        Some(Guard(self.clone(), name.to_owned()))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !is_killed() {
            self.0.0.lock().unwrap().remove(&self.1);
        }
    }
}
