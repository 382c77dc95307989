//! The node's list of conditions (rule M19). Any task may change it, and the driver acts on it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use super::{Command, Node};
use crate::types::conditions::{Condition, Effect};
use crate::types::limits::MAX_REASON_BYTES;
use crate::types::sync::lock;

/// By name. Names are constants, which bounds their number.
pub(crate) struct Conditions(Mutex<BTreeMap<&'static str, Condition>>);

impl Conditions {
    pub(crate) fn new(initial: BTreeMap<&'static str, Condition>) -> Self {
        Self(Mutex::new(initial))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Condition>> {
        lock(&self.0)
    }

    pub(crate) fn all(&self) -> Vec<Condition> {
        self.lock().values().cloned().collect()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.lock().contains_key(name)
    }

    /// The most severe effect.
    pub(crate) fn worst(&self) -> Option<Effect> {
        self.lock().values().map(|found| found.effect).max()
    }

    /// Whether a condition with another name makes the node unready.
    pub(crate) fn is_unready_without(&self, name: &str) -> bool {
        let is_other = |found: &Condition| found.name != name && found.effect >= Effect::NotReady;
        self.lock().values().any(is_other)
    }
}

impl Node {
    /// Sets a condition or, without a reason, clears it. Returns whether it began, ended or changed its effect.
    pub(crate) fn set_condition(
        &self,
        name: &'static str,
        effect: Effect,
        reason: Option<String>,
    ) -> bool {
        let after = reason.as_ref().map(|_| effect);
        let before = match reason {
            Some(mut reason) => {
                // Room for a remedy beside a quoted error.
                reason.truncate(reason.floor_char_boundary(4 * MAX_REASON_BYTES));
                self.conditions
                    .lock()
                    .insert(name, Condition::new(name, effect, reason))
            }
            None => self.conditions.lock().remove(name),
        };
        let has_changed = before.map(|before| before.effect) != after;
        if has_changed {
            let _ = self.commands.send(Command::ConditionsChanged);
        }
        has_changed
    }
}
