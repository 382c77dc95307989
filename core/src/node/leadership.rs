//! Prepares a term for the program's tasks, and keeps their proposals inside it (rule P9).

use std::sync::Arc;
use std::time::Duration;

use super::Node;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, Epoch, Term};
use crate::types::sync::lock;
use crate::types::time::Time;

/// A term is given out again only after this time, so that a loop whose work ends does not spin.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Between two attempts to open a term.
const BACKOFF: Duration = Duration::from_millis(20);

tokio::task_local! {
    static TASK: (Arc<Node>, Term);
}

/// The latest term that was given to the program.
#[derive(Clone, Copy)]
pub(crate) struct LedTerm {
    /// A node that gives way to another cluster counts its terms anew.
    cluster: Option<ClusterId>,
    term: Term,
    token: Epoch,
    given_at: Time,
}

impl LedTerm {
    fn is(&self, node: &Node, term: Term) -> bool {
        (self.cluster, self.term) == (node.status.load().cluster, term)
    }
}

fn led(node: &Node, term: Term) -> Option<LedTerm> {
    lock(&node.led_term).filter(|led| led.is(node, term))
}

/// Waits until this term may be given out again.
pub(crate) async fn pace(node: &Node, term: Term) {
    if let Some(led) = led(node, term) {
        let until = led.given_at + REPEAT_INTERVAL;
        node.environment.sleep_until(until).await;
    }
}

/// Returns the term's token, once the application has applied all entries of earlier terms. It never returns after the term has ended.
///
/// `base` is that of the cluster's epochs (rule P7).
pub(crate) async fn open(node: &Node, term: Term, base: Epoch) -> Epoch {
    loop {
        let token = match led(node, term) {
            Some(led) => Some(led.token),
            None => new_token(node, term, base).await,
        };
        if let Some(token) = token {
            // Two tasks may have opened the term at once. With two tokens, one would lock the other out.
            let mut latest = lock(&node.led_term);
            let first = latest.filter(|led| led.is(node, term));
            let token = first.map_or(token, |led| led.token);
            *latest = Some(LedTerm {
                cluster: node.status.load().cluster,
                term,
                token,
                given_at: node.environment.now(),
            });
            return token;
        }
        node.environment.sleep(BACKOFF).await;
    }
}

async fn new_token(node: &Node, term: Term, base: Epoch) -> Option<Epoch> {
    let raft = node.raft.load_full()?;
    let index = raft.append_noop(Some(term)).await.ok()?;
    if !mutated(Mutant::LeaderReadsStaleCopy) {
        node.wait_applied(&raft, index).await.ok()?;
    }
    Some(match mutated(Mutant::LeaderTokenBeginsAnew) {
        true => Epoch(term.0),
        false => Epoch(base.0.saturating_add(index.0)),
    })
}

/// Runs a task of the leader. Its proposals are appended in this term, or not at all.
pub(crate) fn scope<F: Future>(
    node: &Arc<Node>,
    term: Term,
    task: F,
) -> impl Future<Output = F::Output> + use<F> {
    TASK.scope((node.clone(), term), task)
}

/// The term of the running task, if that is one of this node's leadership.
pub(crate) fn term_of_task(node: &Arc<Node>) -> Option<Term> {
    let term = TASK.try_with(|(own, term)| Arc::ptr_eq(own, node).then_some(*term));
    term.ok()?
        .filter(|_| !mutated(Mutant::DeposedLeaderProposes))
}
