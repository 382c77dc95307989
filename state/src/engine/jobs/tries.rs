//! Whether and when a step is tried again (rule W7).

use crate::format::steps::Begun;
use crate::types::retry::{Retry, RetryPolicy};

/// What the program wants after a try has failed.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "http"), allow(unreachable_pub))]
pub struct Plan {
    /// The step's own policy.
    pub policy: RetryPolicy,
    /// The program's decision about this error. The policy's number of attempts bounds it.
    pub retry: Retry,
}

impl Begun {
    /// The number of the try that runs, or is next.
    pub(crate) fn try_number(&self) -> u32 {
        // Earlier releases have counted only `failures`.
        self.tries.max(self.failures).saturating_add(1)
    }

    /// Counts a failure under a policy, and returns whether the step is tried again.
    ///
    /// After the last try, the policy of a further use of the step counts anew. The number of the try does not.
    pub(crate) fn fail(
        &mut self,
        error: Option<String>,
        plan: Plan,
        now_ms: u64,
        random: u64,
    ) -> bool {
        let tries = self.try_number();
        let failures = self.failures.saturating_add(1);
        let retry_ms = match plan.retry {
            _ if plan.policy.is_last(failures) => None,
            Retry::Stop => None,
            Retry::Backoff => {
                let delay_ms = plan.policy.delay_ms(self.failures);
                Some(RetryPolicy::due_ms(now_ms, delay_ms, random))
            }
            Retry::After(delay) => Some(crate::later(now_ms, delay)),
        };
        *self = match retry_ms {
            Some(retry_ms) => Self {
                failures,
                retry_ms,
                error,
                tries,
            },
            None => Self {
                tries,
                ..Self::default()
            },
        };
        retry_ms.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn w7_the_program_names_the_delay_and_the_policy_bounds_the_tries() {
        let (mut begun, policy) = (Begun::default(), RetryPolicy::default().attempts(3));
        let later = Retry::After(Duration::from_secs(7));
        let fail = |retry| {
            let is_retried = begun.fail(None, Plan { policy, retry }, 1_000, 0);
            (is_retried.then_some(begun.retry_ms), begun.try_number())
        };
        assert_eq!(
            [later, Retry::Backoff, later, Retry::Stop].map(fail),
            [(Some(8_000), 2), (Some(1_200), 3), (None, 4), (None, 5)]
        );
    }
}
