//! The decisions about a job and its attempt (`docs/internals/steps.md`). They are the same for all languages.
//!
//! | module | decides |
//! | --- | --- |
//! | [`lifecycle`] | what an order does to a job in each phase |
//! | [`record`] | whether and when the job is attempted again |
//! | [`attempt`] | within one attempt: which names are used, what is pending or due, and how it ends |
//! | [`places`] | which of its steps queue or run under limits |
//! | [`position`] | whether the attempt replays, and so whether its changes outside steps are new |
//! | [`reads`] | what a replay gets for the job's own reads |
//! | [`errors`] | which errors and tries of steps are stored |
//! | [`order`] | in which order the job gets its outcomes |
//! | [`tries`] | whether and when a step is tried again |
//! | [`waits`] | the outcome of a wait or a race |
//! | [`admission`] | which queued steps a limit admits |

pub(crate) mod admission;
pub(crate) mod attempt;
mod branches;
pub(crate) mod children;
pub(crate) mod errors;
pub(crate) mod lifecycle;
pub(crate) mod order;
pub(crate) mod places;
pub(crate) mod position;
pub(crate) mod reads;
pub(crate) mod record;
pub(crate) mod tries;
pub(crate) mod waits;
