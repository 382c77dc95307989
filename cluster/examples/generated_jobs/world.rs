//! What outlasts the crashes of nodes: the programs, and the events of `testing/suites/jobs/history.py`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use funk_cluster::{Entity, Log, Map};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::program::Program;

pub(crate) const LEDGER: Log<String> = Log::new("ledger");
/// The counters that only jobs change.
pub(crate) const ROWS: Map<u64> = Map::new("rows");

/// The counter of an entity. Each kind needs a type of its own.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Flow<const KIND: u8>(pub(crate) u64);

impl<const KIND: u8> Flow<KIND> {
    /// Returns the previous count.
    pub(crate) fn increment(&mut self) -> u64 {
        self.0 += 1;
        self.0 - 1
    }
}

/// The dependency of all handlers.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) world: World,
    pub(crate) release: u32,
}

impl Node {
    pub(crate) fn program(&self, key: &[u8]) -> Arc<Program> {
        self.world.lock().programs[&*String::from_utf8_lossy(key)][self.release as usize - 1]
            .clone()
    }
}

#[derive(Clone, Default)]
pub(crate) struct World(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    programs: BTreeMap<String, Vec<Arc<Program>>>,
    events: Vec<Value>,
    tokens: u64,
    released: BTreeSet<String>,
    runs: BTreeMap<String, usize>,
}

impl World {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }

    pub(crate) fn load(&self, key: String, programs: Vec<Program>) {
        let programs = programs.into_iter().map(Arc::new).collect();
        self.lock().programs.insert(key, programs);
    }

    pub(crate) fn new_token(&self) -> String {
        let mut state = self.lock();
        state.tokens += 1;
        format!("t{}", state.tokens)
    }

    pub(crate) fn release(&self, token: String) {
        self.lock().released.insert(token);
    }

    pub(crate) fn is_released(&self, token: &str) -> bool {
        self.lock().released.contains(token)
    }

    /// How often any node has called this with this name before.
    pub(crate) fn count_run(&self, name: String) -> usize {
        let mut state = self.lock();
        let runs = state.runs.entry(name).or_default();
        *runs += 1;
        *runs - 1
    }

    pub(crate) fn note(&self, key: &[u8], sort: &str, mut fields: Value) {
        fields["key"] = String::from_utf8_lossy(key).into();
        fields["type"] = sort.into();
        self.lock().events.push(fields);
    }

    /// Logs an event, and appends `entry` to the ledger.
    pub(crate) fn record<const KIND: u8>(
        &self,
        flow: &mut Entity<Flow<KIND>>,
        sort: &str,
        entry: String,
        mut fields: Value,
    ) {
        LEDGER.append(flow, &entry);
        fields["entry"] = entry.into();
        self.note(flow.key(), sort, fields);
    }

    pub(crate) fn take_events(&self) -> Vec<Value> {
        std::mem::take(&mut self.lock().events)
    }
}
