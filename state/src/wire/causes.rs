//! Derives the idempotency keys of a handler's calls from what has caused the handler to run (rule E28).
#![cfg_attr(not(feature = "http"), allow(unreachable_pub))]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Identity, encode};
use crate::engine::Due;
use crate::engine::inbox::Duty;
use crate::format::record::RecordKey;
use crate::lock;
use crate::mutants::{Mutant, mutated};
use crate::types::limits::MAX_DERIVED_CALLS;

/// Begins each derived key.
const PREFIX: &str = "funk-call-";

/// One run of a handler or step, and the calls that it has made.
pub struct Cause {
    digest: u128,
    /// By the digest of the cause, the target and the message.
    calls: Mutex<BTreeMap<u128, Numbers>>,
}

/// Tells equal calls apart.
#[derive(Default)]
struct Numbers {
    next: u64,
    /// Of the calls that have ended without a reply. Their retries take them again.
    unanswered: BTreeSet<u64>,
}

/// Receipts hold these, so the formula is part of the stored format.
fn digest(value: &impl Serialize) -> u128 {
    let digest = Sha256::digest(encode(value));
    u128::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

impl Cause {
    fn new(origin: &impl Serialize) -> Arc<Self> {
        Arc::new(Self {
            digest: digest(origin),
            calls: Mutex::default(),
        })
    }

    /// `None` if nothing identifies the request.
    pub(crate) fn of_request(key: &[u8], identity: &Identity) -> Option<Arc<Self>> {
        identity
            .subject()
            .map(|_| Self::new(&("request", key, identity)))
    }

    pub(crate) fn of_timer(entity: &RecordKey, due: &Due) -> Arc<Self> {
        Self::new(&("timer", entity, &due.name, due.firing()))
    }

    /// `None` for a job, which is meant to run again outside its steps.
    pub(crate) fn of_duty(duty: &Duty) -> Option<Arc<Self>> {
        match duty {
            Duty::Message(inbox, position, ..) => {
                Some(Self::new(&("message", &inbox.key, position)))
            }
            Duty::Job(_) => None,
        }
    }

    /// A run of the step with this id.
    pub fn of_step(id: &str) -> Arc<Self> {
        Self::new(&("step", id))
    }

    /// Names the next call. `handler` is the target's kind, or the message's type if that selects the kind.
    pub fn next_call(
        self: Arc<Self>,
        handler: &str,
        key: &[u8],
        message: &[u8],
    ) -> Option<DerivedCall> {
        let call = digest(&(self.digest, handler, key, &Sha256::digest(message)[..]));
        let mut calls = lock(&self.calls);
        let is_over_limit = calls.len() >= MAX_DERIVED_CALLS && !calls.contains_key(&call);
        if is_over_limit || mutated(Mutant::RerunCallsAgain) {
            return None;
        }
        let Numbers { next, unanswered } = calls.entry(call).or_default();
        let number = unanswered
            .pop_first()
            .unwrap_or_else(|| std::mem::replace(next, *next + 1));
        drop(calls);
        Some(DerivedCall {
            cause: self,
            call,
            number,
            is_answered: false,
        })
    }
}

/// A call in flight. If it is dropped without a reply, the next equal call counts as its retry.
pub struct DerivedCall {
    cause: Arc<Cause>,
    call: u128,
    number: u64,
    is_answered: bool,
}

impl DerivedCall {
    /// Visible ASCII.
    pub fn idempotency_key(&self) -> Bytes {
        format!("{PREFIX}{:032x}-{}", self.call, self.number).into()
    }

    /// The target's handler has replied, with a success or not.
    pub fn answered(mut self) {
        self.is_answered = !mutated(Mutant::EqualCallsMerged);
    }
}

impl Drop for DerivedCall {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut calls = lock(&self.cause.calls);
            calls
                .entry(self.call)
                .or_default()
                .unanswered
                .insert(self.number);
        }
    }
}

impl Identity {
    /// Such a call gets a receipt only if it writes, so that a handler that polls sees new replies.
    pub(crate) fn is_derived(&self) -> bool {
        matches!(self, Self::IdempotencyKey(key, _) if key.starts_with(PREFIX.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys_of_a_call_its_retry_and_an_equal_call() {
        let cause = Cause::of_step("s");
        let next = || cause.clone().next_call("wallet", b"a", b"pay").unwrap();
        for _ in 0..2 {
            assert_eq!(
                next().idempotency_key(),
                "funk-call-5afbb1746206ca66d9258391d9f5f84c-0"
            );
        }
        next().answered();
        assert_eq!(
            next().idempotency_key(),
            "funk-call-5afbb1746206ca66d9258391d9f5f84c-1"
        );
    }
}
