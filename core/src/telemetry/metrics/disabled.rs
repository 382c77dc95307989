//! The same for programs that want no metrics.

use std::time::Duration;

use super::Sample;
use crate::node::routing::Worked;
use crate::node::{AnsweredBy, Node};
use crate::runtime::Environment;
use crate::telemetry::map_history::Phase;
use crate::telemetry::spans::Effort;
use crate::types::call::{Answer, CallError};
use crate::types::ids::NodeId;
use crate::types::time::Time;

pub(crate) struct Meters;

impl Meters {
    pub(crate) fn new(_: &NodeId) -> Self {
        Self
    }

    pub(crate) fn called(
        &self,
        _: &Node,
        _: AnsweredBy,
        _: &Result<Answer, CallError>,
        _: &Effort,
    ) {
    }

    pub(crate) fn begin(&self, _: &Environment) -> Time {
        Time::default()
    }

    pub(crate) fn worked<T>(&self, _: &Environment, _: Time, _: &Worked<T>) {}

    pub(crate) fn handed_over(&self, _: Phase, _: Duration) {}

    pub(crate) fn sample(&self, _: &Node, _: &Sample<'_>) {}
}
