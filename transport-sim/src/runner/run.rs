//! [`Run`]: one call of a test, with all of its panics.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use funk_history::panics::{self, LOCATION_PREFIX, Recorder};

use super::Trial;
use super::recording::Recording;
use crate::Failure;
use crate::history::NOT_LINEARIZABLE;

/// Shared by all runs of the process. A run takes it alone to learn whether a thread's panic is its own.
static RUNNING: RwLock<()> = RwLock::new(());

pub(super) type Test<'a> = dyn Fn(&Trial) -> crate::Result<u64> + Sync + 'a;

/// A run that has ended, with its fingerprint or its failure.
pub(super) struct Run {
    pub(super) result: crate::Result<u64>,
    pub(super) recording: Recording,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) is_printed: bool,
    /// Whether the run chooses aimed faults beside those of its trial.
    pub(super) aims: bool,
}

impl Run {
    /// Nothing tells who has started a thread. So a panic there counts only if it comes again when this run is repeated alone.
    pub(super) fn of(trial: &Trial, test: &Test<'_>, options: Options) -> Self {
        let shared = RUNNING.read().unwrap_or_else(PoisonError::into_inner);
        let first = Self::once(trial, test, options);
        drop(shared);
        let suspects = Vec::from_iter(
            first
                .recording
                .unowned_panics
                .iter()
                .map(|reason| cause(reason)),
        );
        if suspects.is_empty() {
            return first;
        }
        let _alone = RUNNING.write().unwrap_or_else(PoisonError::into_inner);
        let Self { recording, .. } = Self::once(
            trial,
            test,
            Options {
                is_printed: false,
                ..options
            },
        );
        let mut panics = recording.unowned_panics.iter();
        let Some(reason) = panics
            .find(|reason| suspects.contains(&cause(reason)))
            .cloned()
        else {
            return first;
        };
        let result = Err(Failure {
            seed: trial.seed,
            at: recording.now,
            reason,
        });
        Self { result, recording }
    }

    fn once(trial: &Trial, test: &Test<'_>, Options { is_printed, aims }: Options) -> Self {
        // The simulation records the panics of its hosts, each of which has a runtime.
        let own_panics = Recorder::new(|| {
            let is_outside = tokio::runtime::Handle::try_current().is_err();
            is_outside.then(|| "the test".to_owned())
        });
        // A replay prints its panic, with a backtrace if one is asked for.
        panics::set_quiet(!is_printed);
        let mut recording = Recording {
            seed: trial.seed,
            is_printed,
            is_one_of_many: true,
            ..Recording::default()
        };
        recording.aim.seed = aims.then_some(trial.seed);
        let (result, mut recording) =
            recording.record(|| catch_unwind(AssertUnwindSafe(|| test(trial))));
        panics::set_quiet(false);
        let result = result.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or(panic.downcast_ref::<&str>().copied());
            own_panics.add("the test", text.unwrap_or("no message"));
            Err(Failure {
                seed: trial.seed,
                at: recording.now,
                reason: own_panics.take().unwrap_or_default(),
            })
        });
        let result = result.and_then(|fingerprint| match recording.verdict.take() {
            Some(failure) => Err(failure),
            None => Ok(fingerprint ^ recording.writes),
        });
        Self { result, recording }
    }

    /// What two runs of a seed must have in common. Their logs may differ.
    pub(super) fn outcome(&self) -> Result<u64, (Duration, &str)> {
        match &self.result {
            Ok(fingerprint) => Ok(*fingerprint),
            Err(failure) => Err((failure.at, &failure.reason)),
        }
    }
}

/// What shrinking must preserve: the location of a panic, whose message may have other values, or else the reason's first line without its numbers.
pub(super) fn cause(reason: &str) -> String {
    match reason.rsplit_once(LOCATION_PREFIX) {
        Some((_, location)) => location.to_owned(),
        // Its operations and keys differ from run to run.
        None if reason.contains(NOT_LINEARIZABLE) => NOT_LINEARIZABLE.to_owned(),
        None => reason
            .lines()
            .next()
            .unwrap_or_default()
            .replace(|c: char| c.is_ascii_digit(), ""),
    }
}
