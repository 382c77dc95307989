//! Registers as a user would write them: a put carries no id, the service executes what it is given, and all calls are
//! marked idempotent, because a put that is executed twice does no harm.
//!
//! Each caller fills one cart, one put after the other. When a put ends and may have been executed, the caller asks for the
//! value before it goes on, and takes the answer for final. That is what is judged (I10): a put that has returned,
//! whatever it returned, has taken effect by then or never does. A copy of one that is executed late undoes later puts.

use std::collections::{BTreeMap, BTreeSet};

use funk::ServiceError;
use funk::runtime::Environment;
use funk_history::linearizability::Timed;
use funk_history::models::RegisterOperation;
use serde::{Deserialize, Serialize};

use super::plan::Load;
use super::service::{Operation, Watched, chance};
use super::workload::{self, Call, Caller, History, Outcome};

/// Who looks into carts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Carts {
    /// There are none.
    None,
    /// The caller that fills it.
    Own,
    /// Everybody.
    Open,
}

/// The keys of carts begin here.
const FIRST: u64 = 1 << 32;

/// Whether the key is that of a cart.
pub(super) fn is_cart(key: u64) -> bool {
    key >= FIRST
}

/// A store outside the cluster, which refuses tokens that are lower than one it has seen.
#[derive(Debug, Default)]
pub(super) struct Store(BTreeMap<Vec<u8>, u64>);

impl Store {
    fn execute(&mut self, key: &[u8], operation: Operation) -> u64 {
        if let Operation::Put { value } = operation {
            self.0.insert(key.to_vec(), value);
        }
        self.0.get(key).copied().unwrap_or_default()
    }
}

impl Watched {
    /// Puts or looks, at this moment, if the token is good.
    pub(super) fn on_cart(&self, key: &[u8], operation: Operation) -> Result<u64, ServiceError> {
        if !self.write() {
            return Err(ServiceError::from("the store has seen a higher token"));
        }
        Ok(self.shared.lock().carts.execute(key, operation))
    }
}

/// Fills a cart until the load ends.
pub(super) async fn fill(caller: Caller, load: Load, history: History) {
    let environment = Environment::current();
    let number = history.new_cart();
    let cart = FIRST + number;
    let look = async |key| {
        let looked = workload::call(&caller, key, Operation::Look, load.deadline, &history);
        matches!(looked.await, Outcome::Answered(..))
    };
    while workload::pause(&environment, load.every, &history).await {
        if chance(&environment, load.gets) {
            let any = environment.next_seed() % history.carts();
            look(if load.carts == Carts::Open {
                FIRST + any
            } else {
                cart
            })
            .await;
            continue;
        }
        let value = environment.next_seed() | 1;
        let put = Operation::Put { value };
        let outcome = workload::call(&caller, cart, put, load.deadline, &history).await;
        let mut is_known = outcome != Outcome::Unknown;
        while !is_known && workload::pause(&environment, load.every, &history).await {
            // Through a node that has stopped this fails at once, again and again.
            is_known = look(cart).await;
        }
    }
}

/// The operations on one cart, as those who fill it read them.
pub(super) fn operations<'a>(
    calls: impl Iterator<Item = &'a Call> + Clone,
) -> Vec<Timed<RegisterOperation>> {
    let seen: BTreeSet<u64> = calls
        .clone()
        .filter(|call| call.operation == Operation::Look)
        .filter_map(Call::value)
        .collect();
    calls.filter_map(|call| on_cart(call, &seen)).collect()
}

fn on_cart(call: &Call, seen: &BTreeSet<u64>) -> Option<Timed<RegisterOperation>> {
    let Operation::Put { value } = call.operation else {
        return call.on_register();
    };
    let mut put = call.timed(RegisterOperation::Write(value))?;
    if call.outcome == Outcome::Unknown && !call.end.is_zero() {
        // No two puts are of the same value. One that nobody ever saw is explained by having had no effect.
        put.end = seen.contains(&value).then_some(call.end.as_nanos() as u64);
        put.end?;
    }
    Some(put)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::invariants::i10_linearizable::{Operations, check};

    const PUT: fn(u64) -> Operation = |value| Operation::Put { value };

    /// A call that began at the first time and ended at the second; 0: it never did.
    fn call(start: u64, end: u64, operation: Operation, outcome: Outcome) -> Call {
        Call {
            start: Duration::from_millis(start),
            end: Duration::from_millis(end),
            key: FIRST,
            operation,
            outcome,
            by: None,
            error: None,
        }
    }

    fn holds(calls: &[Call]) -> bool {
        let operations = Operations::Register(operations(calls.iter()));
        check(FIRST, &operations, &[]).is_ok()
    }

    #[test]
    fn a_put_that_takes_effect_after_its_end_is_seen() {
        let looked = |start, value| {
            let outcome = Outcome::Answered(value, 1);
            call(start, start + 1, Operation::Look, outcome)
        };
        for first in [Outcome::Answered(1, 1), Outcome::Unknown] {
            let put = call(1, 2, PUT(1), first);
            let next = call(3, 4, PUT(3), Outcome::Answered(3, 1));
            assert!(holds(&[
                put.clone(),
                looked(2, 1),
                next.clone(),
                looked(5, 3)
            ]));
            assert!(!holds(&[put, next, looked(5, 1)]));
        }
        let unknown = call(1, 2, PUT(1), Outcome::Unknown);
        assert!(holds(&[unknown.clone(), looked(3, 0), looked(5, 0)]));
        assert!(!holds(&[unknown, looked(3, 0), looked(5, 1)]));
        let refused = call(1, 2, PUT(1), Outcome::NotExecuted);
        assert!(!holds(&[refused, looked(3, 1)]));
        let cut_off = call(1, 0, PUT(1), Outcome::Unknown);
        assert!(holds(&[cut_off, looked(3, 0), looked(5, 1)]));
    }
}
