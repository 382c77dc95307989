//! Checks a cluster by the calls that its clients recorded, and by nothing else.
//!
//! [`linearizability`] checks whether operations on one object can have taken effect one after the other, given the times at
//! which each began and ended. [`models`] has the objects that it knows. [`calls`] has the calls of `funk call`, and [`report`]
//! applies every check for counters to them.
//!
//! This crate does not depend on the library, on a clock or on random numbers. Both tests on real processes and simulations
//! use it.

pub mod calls;
#[doc(hidden)]
pub mod copies;
mod distinct_writes;
pub mod fencing;
pub mod increments;
pub mod linearizability;
pub mod models;
#[doc(hidden)]
pub mod panics;
pub mod report;
#[doc(hidden)]
pub mod trace;
