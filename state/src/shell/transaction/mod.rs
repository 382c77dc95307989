//! The changes of one entity under its lock.

pub(crate) mod access;
pub(crate) mod attempt;
pub(crate) mod changes;
pub(crate) mod steps;
