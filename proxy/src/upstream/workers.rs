//! Keeps timers, messages and jobs from taking all workers of the program (rule Q6 of `docs/internals/overload.md`).

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::{Backoff, lock};
use funk_state::internal::blob::Background;
use futures_util::future::try_join_all;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Upstream, await_close};
use crate::mutants::{Mutant, mutated};

/// A server that accepts this many incomplete requests and one more has no fixed pool that can be seen.
const MAX_MEASURED: usize = 64;
/// How long a measurement waits for a free worker, and so the longest that it keeps requests from one.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(250);
/// The backoff after a measurement that has found no further workers. They may only have been busy.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(64));
/// Occupies a worker of servers such as gunicorn, and reaches no handler.
const INCOMPLETE_REQUEST: &[u8] = b"OPTIONS / HTTP/1.1\r\n";

pub(crate) struct Workers {
    state: Mutex<State>,
    freed: Notify,
    /// The holder is the next to start, for each kind of [`Background`].
    turns: [tokio::sync::Mutex<()>; 2],
}

struct State {
    limit: usize,
    running: [usize; 2],
    measure_at: Instant,
    backoff: Duration,
}

/// A worker that background work has, until this is dropped.
pub(crate) struct Worker(Arc<Workers>, Background);

impl Drop for Worker {
    fn drop(&mut self) {
        self.0.state().running[self.1 as usize] -= 1;
        self.0.freed.notify_waiters();
    }
}

impl Workers {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                limit: 1,
                running: [0; 2],
                measure_at: Instant::now(),
                backoff: BACKOFF.first,
            }),
            freed: Notify::new(),
            turns: Default::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The next process may have fewer workers.
    pub(super) fn forget(&self) {
        let mut state = self.state();
        (state.limit, state.backoff, state.measure_at) = (1, BACKOFF.first, Instant::now());
    }

    /// Waits until the program can spare a worker. Cancel safe.
    pub(crate) async fn acquire(self: &Arc<Self>, program: &Upstream, kind: Background) -> Worker {
        let _turn = self.turns[kind as usize].lock().await;
        loop {
            let freed = self.freed.notified();
            let (wanted, measure_at) = {
                let state = &mut *self.state();
                // Each kind may always have one, or jobs without an end would stop all timers.
                if state.running[kind as usize] == 0
                    || state.running.iter().sum::<usize>() < state.limit
                    || !program.health.can_probe_workers()
                    || mutated(Mutant::BackgroundTakesAllWorkers)
                {
                    state.running[kind as usize] += 1;
                    return Worker(self.clone(), kind);
                }
                let is_due = state.measure_at <= Instant::now();
                if is_due {
                    state.measure_at = Instant::now() + state.backoff;
                    state.backoff = BACKOFF.after(state.backoff);
                }
                (is_due.then(|| 2 * state.limit), state.measure_at)
            };
            match wanted {
                None => drop(timeout_at(measure_at, freed).await),
                Some(wanted) if has_more_workers_than(program, wanted).await => self.raise(wanted),
                Some(_) => {}
            }
        }
    }

    fn raise(&self, limit: usize) {
        let mut state = self.state();
        state.limit = match limit < MAX_MEASURED {
            true => limit,
            false => usize::MAX,
        };
        (state.backoff, state.measure_at) = (BACKOFF.first, Instant::now());
        self.freed.notify_waiters();
    }
}

/// Occupies `count` workers, and checks that yet another is free.
async fn has_more_workers_than(program: &Upstream, count: usize) -> bool {
    let mut occupied = Vec::new();
    let measure = async {
        occupied = try_join_all((0..count).map(|_| program.connect())).await?;
        for stream in &mut occupied {
            stream.write_all(INCOMPLETE_REQUEST).await?;
            stream.flush().await?;
        }
        program.closes_connection().await
    };
    let has_more = matches!(timeout(MEASURE_TIMEOUT, measure).await, Ok(Ok(())));
    for stream in occupied {
        // Some servers respond all the same, and would log a broken pipe.
        tokio::spawn(timeout(BACKOFF.first, await_close(stream)));
    }
    has_more
}
