//! Derives the idempotency keys of a handler's calls from what has caused the handler to run (rules E28, E42 and E43).
#![cfg_attr(not(feature = "http"), allow(unreachable_pub))]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use funk::internal::lock;
use funk::runtime::Environment;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{Identity, encode};
use crate::engine::Due;
use crate::engine::inbox::Duty;
use crate::format::causes::{Work, WorkItem};
use crate::format::record::{Fingerprint, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::types::error::{Error, ErrorKind};
use crate::types::limits::MAX_DERIVED_CALLS;

/// Begins each derived key.
const PREFIX: &str = "funk-call-";
/// A refused call waits so many intervals for its run to repeat the call that has its ordinal. Concurrent calls begin in any order.
const REORDER_INTERVALS: usize = 50;
const REORDER_INTERVAL: Duration = Duration::from_millis(20);

/// One run of a handler or step, and the calls that it has made.
pub struct Cause {
    digest: u128,
    /// What the keys are derived from. It differs from `digest` only if callers can share a cause.
    key_digest: u128,
    work: Option<Work>,
    /// See [`Provenance::caller`].
    caller: Option<u64>,
    /// Whether all nodes can read a [`Provenance`].
    is_upgraded: bool,
    /// Whether its calls have ordinals (rule E43).
    has_ordinals: bool,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    /// By the digest of the cause, the target and the message.
    numbers: BTreeMap<u128, Numbers>,
    /// The next ordinal, by the digest of the cause, the target and the message's type.
    next_ordinals: BTreeMap<u128, u64>,
    /// The ordinal of each call, by its digest and its number.
    ordinals: BTreeMap<(u128, u64), u64>,
}

/// Tells equal calls apart.
#[derive(Default)]
struct Numbers {
    next: u64,
    /// Of the calls that have ended without a reply. Their retries take them again.
    unanswered: BTreeSet<u64>,
}

/// What a call tells its target about its cause, from protocol version 9 on. Encoded by position.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Provenance {
    /// The idempotency key of its ordinal (rule E43). A call with a key of its own has none.
    pub(crate) ordinal: Option<Bytes>,
    /// Its receipt lasts while this can run again (rule E42).
    pub(crate) work: Option<Work>,
    /// A digest of the credentials of the HTTP request that has caused it (rule E28).
    pub(crate) caller: Option<u64>,
}

#[cfg(feature = "http")]
impl Provenance {
    /// As the value of a header between proxies.
    pub fn to_header(&self) -> http::HeaderValue {
        use base64::prelude::{BASE64_STANDARD, Engine};
        let text = BASE64_STANDARD.encode(encode(self));
        text.try_into().expect("Base64 is valid in a header")
    }

    /// The inverse of [`to_header`](Self::to_header).
    pub fn from_header(value: &http::HeaderValue) -> Option<Self> {
        use base64::prelude::{BASE64_STANDARD, Engine};
        postcard::from_bytes(&BASE64_STANDARD.decode(value).ok()?).ok()
    }
}

/// Receipts hold these, so the formula is part of the stored format.
pub(crate) fn digest(value: &impl Serialize) -> u128 {
    let digest = Sha256::digest(encode(value));
    u128::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

impl Cause {
    fn new(origin: &impl Serialize, work: Option<Work>, is_upgraded: bool) -> Self {
        let digest = digest(origin);
        Self {
            digest,
            key_digest: digest,
            work,
            caller: None,
            is_upgraded,
            has_ordinals: true,
            calls: Mutex::default(),
        }
    }

    /// `None` if nothing identifies the request. A call passes its caller's work on, because it runs again whenever that does.
    pub(crate) fn of_request(
        key: &[u8],
        identity: &Identity,
        is_upgraded: bool,
    ) -> Option<Arc<Self>> {
        let (identity, provenance) = match identity.clone() {
            Identity::None => return None,
            Identity::Caused(name, fingerprint, provenance) => {
                (Identity::IdempotencyKey(name, fingerprint), *provenance)
            }
            identity => (identity, Provenance::default()),
        };
        let mut cause = Self::new(&("request", key, identity), provenance.work, is_upgraded);
        cause.caller = provenance.caller;
        Some(cause.into())
    }

    /// A request without a key. Another `caller` gets other keys but the same ordinals, so its calls are refused.
    #[cfg(feature = "http")]
    pub(crate) fn of_route(
        request: &impl Serialize,
        caller: &[u8],
        is_upgraded: bool,
    ) -> Arc<Self> {
        let mut cause = Self::new(&("route", request), None, is_upgraded);
        cause.key_digest = digest(&(cause.digest, caller));
        cause.into()
    }

    pub(crate) fn of_timer(entity: &RecordKey, due: &Due, is_upgraded: bool) -> Arc<Self> {
        let (name, firing) = (due.name.clone(), due.firing());
        let work = Work {
            entity: entity.clone(),
            item: WorkItem::Timer { name, firing },
        };
        let origin = ("timer", entity, &due.name, firing);
        Self::new(&origin, Some(work), is_upgraded).into()
    }

    /// `None` for a job, whose attempt has the cause.
    pub(crate) fn of_duty(duty: &Duty, is_upgraded: bool) -> Option<Arc<Self>> {
        let Duty::Message(inbox, position, ..) = duty else {
            return None;
        };
        let work = inbox.key.as_part().map(|(entity, _)| Work {
            entity,
            item: WorkItem::Message(position.log, position.index),
        });
        Some(Self::new(&("message", &inbox.key, position), work, is_upgraded).into())
    }

    /// A run of the step with this id.
    pub(crate) fn of_step(id: &str, work: Option<Work>, is_upgraded: bool) -> Arc<Self> {
        Self::new(&("step", id), work, is_upgraded).into()
    }

    /// The code outside the steps of the job that `work` names (rule W24).
    pub(crate) fn of_job(work: Work, resumed: Option<u32>, is_upgraded: bool) -> Self {
        Self::new(&("job", &work, resumed), Some(work.clone()), is_upgraded)
    }

    /// For a run that may continue from saved progress, and so rightly makes other calls than the last one.
    pub(crate) fn without_ordinals(mut self) -> Self {
        self.has_ordinals = false;
        self
    }

    /// Whether a key has been derived from it.
    pub(crate) fn has_calls(&self) -> bool {
        !lock(&self.calls).numbers.is_empty()
    }

    /// What a call with an idempotency key of its own says about this cause.
    pub fn provenance(&self) -> Option<Provenance> {
        self.provenance_with(None)
    }

    fn provenance_with(&self, ordinal: Option<Bytes>) -> Option<Provenance> {
        let ordinal = ordinal.filter(|_| self.has_ordinals && !mutated(Mutant::DifferingCallRuns));
        let work = self.work.clone();
        let work = work.filter(|_| !mutated(Mutant::ReceiptExpiresBeforeCause));
        // Callers may share a key that the program has chosen.
        let is_bound = ordinal.is_some() && !mutated(Mutant::CallReplaysToAnyCaller);
        let caller = self.caller.filter(|_| is_bound);
        (self.is_upgraded && (ordinal.is_some() || work.is_some())).then_some(Provenance {
            ordinal,
            work,
            caller,
        })
    }

    /// Names the next call. `handler` is the target's kind, or the message's type if that selects the kind.
    pub fn next_call(
        self: Arc<Self>,
        handler: &str,
        key: &[u8],
        message_type: &str,
        message: &[u8],
    ) -> Option<DerivedCall> {
        let call = digest(&(self.key_digest, handler, key, &Sha256::digest(message)[..]));
        let series = digest(&(self.digest, "ordinals", handler, key, message_type));
        let mut guard = lock(&self.calls);
        let calls = &mut *guard;
        let is_over_limit =
            calls.numbers.len() >= MAX_DERIVED_CALLS && !calls.numbers.contains_key(&call);
        if is_over_limit || mutated(Mutant::RerunCallsAgain) {
            return None;
        }
        let Numbers { next, unanswered } = calls.numbers.entry(call).or_default();
        let number = unanswered
            .pop_first()
            .unwrap_or_else(|| std::mem::replace(next, *next + 1));
        let ordinal = calls.ordinals.get(&(call, number)).copied();
        let ordinal = ordinal.unwrap_or_else(|| {
            let next = calls.next_ordinals.entry(series).or_default();
            std::mem::replace(next, *next + 1)
        });
        if calls.ordinals.len() < MAX_DERIVED_CALLS {
            calls.ordinals.insert((call, number), ordinal);
        }
        drop(guard);
        Some(DerivedCall {
            cause: self,
            call,
            number,
            series,
            ordinal,
            refused_ordinals: BTreeSet::new(),
            is_answered: false,
        })
    }
}

/// The error of a call whose ordinal has the call with the key `occupant` (rule E43). Callers read that key from the end of its text.
pub(crate) fn refusal(occupant: &[u8]) -> Error {
    let message = format!(
        "this call differs from one that has taken effect in an earlier run of its handler, so it was not made; \
         send the same message in each run, without the time or a random number. \
         The retry of a request must also have the same headers and body. The earlier call was {}",
        String::from_utf8_lossy(occupant)
    );
    Error::new(ErrorKind::KeyReused, message)
}

/// The error of a call that has taken effect for another caller (rule E28).
pub(crate) fn other_caller() -> Error {
    let message = "this call has taken effect for a request with the same idempotency key but other credentials, \
         so it was not made; the retry of a request must have the same headers";
    Error::new(ErrorKind::KeyReused, message)
}

/// The digest and the number of the call that a [`refusal`] names.
fn occupant(refusal: &str) -> Option<(u128, u64)> {
    let (call, number) = refusal.trim_end().rsplit_once(PREFIX)?.1.split_once('-')?;
    Some((u128::from_str_radix(call, 16).ok()?, number.parse().ok()?))
}

/// A call in flight. If it is dropped without a reply, the next equal call counts as its retry.
pub struct DerivedCall {
    cause: Arc<Cause>,
    call: u128,
    number: u64,
    /// The digest of the cause, the target and the message's type.
    series: u128,
    ordinal: u64,
    refused_ordinals: BTreeSet<u64>,
    is_answered: bool,
}

impl DerivedCall {
    /// Visible ASCII.
    pub fn idempotency_key(&self) -> Bytes {
        format!("{PREFIX}{:032x}-{}", self.call, self.number).into()
    }

    /// The id of the run that this call starts, and its caller. A call that differs from an earlier one gets the same id, and is refused (rule E43).
    pub(crate) fn run_id(&self) -> (u128, u64) {
        let id = match self.cause.has_ordinals {
            true => digest(&("run", self.series, self.ordinal)),
            false => digest(&("run", self.call, self.number)),
        };
        (id, self.cause.caller.unwrap_or(0))
    }

    /// What is sent with the key.
    pub fn provenance(&self) -> Option<Provenance> {
        let ordinal = format!("funk-ordinal-{:032x}-{}", self.series, self.ordinal);
        self.cause.provenance_with(Some(ordinal.into()))
    }

    /// Takes the text of an error. Returns whether to send the call again, with another ordinal.
    ///
    /// That is so if this run also makes the call that has the ordinal. The two have then only changed their order.
    pub async fn change_ordinal(&mut self, error: &str) -> bool {
        let Some(occupant) = occupant(error).filter(|_| !mutated(Mutant::ReorderedCallRefused))
        else {
            return false;
        };
        self.refused_ordinals.insert(self.ordinal);
        for _ in 0..REORDER_INTERVALS {
            let vacated = lock(&self.cause.calls).ordinals.get(&occupant).copied();
            if let Some(vacated) = vacated {
                self.ordinal = vacated;
                return !self.refused_ordinals.contains(&vacated);
            }
            Environment::current().sleep(REORDER_INTERVAL).await;
        }
        false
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
                .numbers
                .entry(self.call)
                .or_default()
                .unanswered
                .insert(self.number);
        }
    }
}

impl Identity {
    pub(crate) fn with_key(
        key: Bytes,
        fingerprint: Fingerprint,
        provenance: Option<Provenance>,
    ) -> Self {
        match provenance {
            Some(provenance) => Self::Caused(key, fingerprint, Box::new(provenance)),
            None => Self::IdempotencyKey(key, fingerprint),
        }
    }

    /// Adds the digest of an HTTP request's credentials. A call with a derived key keeps that of its cause.
    #[cfg(feature = "http")]
    pub(crate) fn with_caller(self, caller: u64) -> Self {
        if self.is_derived() {
            return self;
        }
        let (key, fingerprint, mut provenance) = match self {
            Self::Caused(key, fingerprint, provenance) => (key, fingerprint, provenance),
            Self::IdempotencyKey(key, fingerprint) => (key, fingerprint, Box::default()),
            other => return other,
        };
        provenance.caller = Some(caller);
        Self::Caused(key, fingerprint, provenance)
    }

    pub(crate) fn idempotency_key(&self) -> Option<&Bytes> {
        match self {
            Self::IdempotencyKey(key, _) | Self::Caused(key, ..) => Some(key),
            Self::None | Self::Call(_) => None,
        }
    }

    /// Such a call gets a receipt only if it writes, so that a handler that polls sees new replies.
    pub(crate) fn is_derived(&self) -> bool {
        self.idempotency_key()
            .is_some_and(|key| key.starts_with(PREFIX.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys_of_a_call_its_retry_and_an_equal_call() {
        let cause = Cause::of_step("s", None, true);
        let next = || {
            cause
                .clone()
                .next_call("wallet", b"a", "Pay", b"pay")
                .unwrap()
        };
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
        let ordinal = next().provenance().unwrap().ordinal.unwrap();
        assert_eq!(ordinal, "funk-ordinal-b48a640c6a0f4578af37886ee4fc4e17-1");
    }
}
