//! The hooks that have failed during a rollout, which then stalls (rule M22).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use super::{Node, Status};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{LogIndex, MemberKind};
use crate::types::sync::lock;
use crate::types::tags::{HOOKS_TAG, VERSION_TAG};

struct Failure {
    /// The committed map at that time.
    map: LogIndex,
    /// The application versions that the rollout had yet to replace.
    versions: BTreeSet<Option<String>>,
}

/// The last failure of each hook, by the names of its service and its own.
#[derive(Default)]
pub(crate) struct FailedHooks(Mutex<BTreeMap<(String, &'static str), Failure>>);

impl FailedHooks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, &'static str), Failure>> {
        lock(&self.0)
    }
}

/// The application versions of the members that differ from this node's.
fn other_versions(status: &Status) -> impl Iterator<Item = Option<String>> {
    let members = status.members.values();
    let present =
        members.filter(|member| member.is_present() && member.kind != MemberKind::NonMember);
    present
        .map(|member| member.tags.get(VERSION_TAG))
        .filter(|version| *version != status.tags.get(VERSION_TAG))
        .map(|version| version.map(str::to_owned))
}

impl Node {
    /// Records how a hook has ended. A service that reports for itself passes no name.
    ///
    /// The caller logs the error. No condition quotes it, because it may be secret.
    pub(crate) fn report_hook(&self, service: &str, hook: &'static str, outcome: Result<(), &str>) {
        let (map, key) = (self.routes.load().map.index(), (service.to_owned(), hook));
        let mut failures = self.failed_hooks.lock();
        match outcome {
            // Success with one shard says nothing about another of the same move.
            Ok(()) => failures.retain(|failed, failure| *failed != key || failure.map >= map),
            Err(_) if mutated(Mutant::FailedHookIgnored) => {}
            Err(_) => {
                let failure = Failure {
                    map,
                    versions: other_versions(&self.status.load()).collect(),
                };
                failures.insert(key, failure);
            }
        }
    }

    /// Why this node's own hooks stall a rollout.
    pub(crate) fn hook_failure(&self, status: &Status) -> Option<String> {
        let failures = self.failed_hooks.lock();
        let ((_, hook), _) = failures.iter().find(|(_, failure)| {
            other_versions(status).any(|version| failure.versions.contains(&version))
        })?;
        Some(format!(
            "the rollout stalls, because the {hook} hook of {} has failed; roll back, or fix the cause and restart that node, whose log has the error",
            self.instance.node
        ))
    }

    /// Why a rollout must not continue from this node. A broken hook of the old version must not keep the new one out.
    pub(crate) fn rollout_obstacle(&self, status: &Status) -> Option<String> {
        self.hook_failure(status).or_else(|| {
            let failing = status.members.values().find(|member| {
                member.is_present()
                    && member.instance != self.instance
                    && member.tags.get(HOOKS_TAG).is_some()
                    && member.tags.get(VERSION_TAG) == status.tags.get(VERSION_TAG)
            })?;
            Some(format!(
                "the rollout stalls, because a hook of {} has failed; see that node's warnings",
                failing.instance.node
            ))
        })
    }
}
