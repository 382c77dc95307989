//! [`Limit`]: how many steps may run, in the whole cluster.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::Error;
use super::limits::{
    MAX_LIMIT_CONCURRENCY, MAX_LIMIT_KEY_BYTES, MAX_LIMIT_NAME_BYTES, MAX_RATE_COUNT,
    MAX_RATE_PERIOD, MIN_RATE_PERIOD,
};

/// Bounds the steps that [name it](crate::StepOptions::limit), in all jobs of the cluster together.
///
/// Each try of such a step queues until the limit admits it. Keys take turns, and the steps of one key are admitted in order.
/// A limit is known by its name. Its numbers are those of the step that has last queued or begun, unless an operator has overridden them.
///
/// ```
/// use std::time::Duration;
/// use funk_state::{BoxError, Job, Limit, StepOptions};
///
/// const MAIL: Limit = Limit::new("mail").concurrency(10).per_key(2).rate(100, Duration::from_secs(60));
///
/// # async fn send(id: String) -> Result<(), BoxError> { Ok(()) }
/// async fn notify(job: Job<()>, tenant: &str) -> Result<(), BoxError> {
///     let options = StepOptions::new().limit(MAIL.key(tenant));
///     job.step_with_options("send", options, |own| send(own.id)).await
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[must_use]
pub struct Limit {
    pub(crate) name: Cow<'static, str>,
    pub(crate) key: Vec<u8>,
    pub(crate) numbers: LimitNumbers,
}

/// The numbers of a [`Limit`]. One that is `None` bounds nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LimitNumbers {
    /// How many tries may run at once. Only an operator can set it to 0, which pauses the limit.
    pub concurrency: Option<u32>,
    /// How many tries with the same key may run at once.
    pub per_key: Option<u32>,
    /// How many tries may begin in a period.
    pub rate: Option<Rate>,
}

/// At most `count` tries begin in any period of this length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rate {
    /// The number of tries.
    pub count: u32,
    /// The period in milliseconds.
    pub period_ms: u64,
}

impl Rate {
    /// Creates a rate. The period is rounded up to milliseconds.
    pub const fn new(count: u32, period: Duration) -> Self {
        let period_ms = period.as_nanos().div_ceil(1_000_000);
        Self {
            count,
            period_ms: if period_ms > u64::MAX as u128 {
                u64::MAX
            } else {
                period_ms as u64
            },
        }
    }
}

const INVALID_NAME: &str = "the name of a limit has 1 to 64 letters, digits, `_`, `.` or `-`";

const fn is_valid_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'.' | b'-',
        after @ ..,
    ] = rest
    {
        rest = after;
    }
    rest.is_empty() && !name.is_empty() && name.len() <= MAX_LIMIT_NAME_BYTES
}

pub(crate) fn check_limit_name(name: &str) -> Result<(), Error> {
    is_valid_name(name)
        .then_some(())
        .ok_or_else(|| Error::invalid(INVALID_NAME))
}

impl LimitNumbers {
    /// Why these numbers are invalid, if they are.
    const fn problem(self, may_pause: bool) -> Option<&'static str> {
        const MIN_MS: u64 = MIN_RATE_PERIOD.as_millis() as u64;
        const MAX_MS: u64 = MAX_RATE_PERIOD.as_millis() as u64;
        match (self.concurrency, self.per_key, self.rate) {
            (Some(0), ..) if !may_pause => {
                Some("the concurrency of a limit is 1 to 10,000; only an operator can set it to 0")
            }
            (Some(count), ..) if count > MAX_LIMIT_CONCURRENCY => {
                Some("the concurrency of a limit is at most 10,000")
            }
            (_, Some(count), _) if count == 0 || count > MAX_LIMIT_CONCURRENCY => {
                Some("the concurrency of a limit for each key is 1 to 10,000")
            }
            (.., Some(Rate { count, .. })) if count == 0 || count > MAX_RATE_COUNT => {
                Some("the rate of a limit is 1 to 1,000,000 steps in its period")
            }
            (.., Some(Rate { period_ms, .. })) if period_ms < MIN_MS || period_ms > MAX_MS => {
                Some("the period of a limit's rate is 10 ms to 31 days")
            }
            _ => None,
        }
    }

    pub(crate) fn check(self, may_pause: bool) -> Result<(), Error> {
        self.problem(may_pause)
            .map_or(Ok(()), |problem| Err(Error::invalid(problem)))
    }

    /// Whether these numbers allow something that `other` does not.
    pub(crate) fn exceeds(self, other: Self) -> bool {
        let is_more = |own: Option<u32>, other: Option<u32>| {
            other.is_some_and(|other| own.is_none_or(|own| own > other))
        };
        let is_faster = |other: Rate| {
            let product = |count: u32, ms: u64| u128::from(count) * u128::from(ms);
            self.rate.is_none_or(|own| {
                own.count > other.count
                    || product(own.count, other.period_ms) > product(other.count, own.period_ms)
            })
        };
        is_more(self.concurrency, other.concurrency)
            || is_more(self.per_key, other.per_key)
            || other.rate.is_some_and(is_faster)
    }

    /// These numbers, and those of `other` where there is none.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            concurrency: self.concurrency.or(other.concurrency),
            per_key: self.per_key.or(other.per_key),
            rate: self.rate.or(other.rate),
        }
    }
}

/// In a constant, an invalid name or number is an error of the compiler.
impl Limit {
    /// A limit without numbers. An operator can still pause it.
    ///
    /// # Panics
    ///
    /// Unless the name has 1 to 64 ASCII letters, digits, `_`, `.` or `-`.
    #[track_caller]
    pub const fn new(name: &'static str) -> Self {
        assert!(is_valid_name(name), "{}", INVALID_NAME);
        Self {
            name: Cow::Borrowed(name),
            key: Vec::new(),
            numbers: LimitNumbers {
                concurrency: None,
                per_key: None,
                rate: None,
            },
        }
    }

    /// At most so many tries run at once.
    ///
    /// # Panics
    ///
    /// Unless the number is 1 to [`MAX_LIMIT_CONCURRENCY`].
    #[track_caller]
    pub const fn concurrency(mut self, count: u32) -> Self {
        self.numbers.concurrency = Some(count);
        self.asserted()
    }

    /// At most so many tries with the same [key](Self::key) run at once. Steps without a key share one.
    ///
    /// # Panics
    ///
    /// Unless the number is 1 to [`MAX_LIMIT_CONCURRENCY`].
    #[track_caller]
    pub const fn per_key(mut self, count: u32) -> Self {
        self.numbers.per_key = Some(count);
        self.asserted()
    }

    /// At most `count` tries begin in any `period`. After an idle period, all of them may begin at once.
    ///
    /// # Panics
    ///
    /// Unless the count is 1 to [`MAX_RATE_COUNT`], and the period is [`MIN_RATE_PERIOD`] to [`MAX_RATE_PERIOD`].
    #[track_caller]
    pub const fn rate(mut self, count: u32, period: Duration) -> Self {
        self.numbers.rate = Some(Rate::new(count, period));
        self.asserted()
    }

    /// The same limit, for the steps of one key, such as a tenant. A key beyond [`MAX_LIMIT_KEY_BYTES`] fails the job's attempt.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Self {
        Self {
            key: key.as_ref().to_vec(),
            ..self.clone()
        }
    }

    #[track_caller]
    const fn asserted(self) -> Self {
        if let Some(problem) = self.numbers.problem(false) {
            panic!("{}", problem);
        }
        self
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        check_limit_name(&self.name)?;
        let what = "the length in bytes of a limit's key";
        Error::check_size(what, self.key.len(), MAX_LIMIT_KEY_BYTES)?;
        self.numbers.check(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_and_numbers_of_limits_are_rejected() {
        let (valid, second) = (Limit::new("a-Z_0.9"), Duration::from_secs(1));
        let makers: [&dyn Fn(Limit) -> Limit; 8] = [
            &|_| Limit::new(""),
            &|_| Limit::new("a b"),
            &|limit| limit.concurrency(0),
            &|limit| limit.concurrency(10_001),
            &|limit| limit.per_key(0),
            &|limit| limit.rate(0, second),
            &|limit| limit.rate(1, Duration::from_millis(9)),
            &|limit| limit.rate(1, Duration::MAX),
        ];
        for make in makers {
            let made = std::panic::AssertUnwindSafe(|| make(valid.clone()));
            assert!(std::panic::catch_unwind(made).is_err());
        }
        let widest = valid.concurrency(10_000).rate(1_000_000, MAX_RATE_PERIOD);
        assert_eq!(widest.key([0; MAX_LIMIT_KEY_BYTES]).check(), Ok(()));
        assert!(widest.key([0; MAX_LIMIT_KEY_BYTES + 1]).check().is_err());
        assert!(check_limit_name(&"a".repeat(65)).is_err());
    }
}
