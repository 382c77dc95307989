//! The same for programs that want no metrics.

use std::time::Duration;

use super::Sample;
use crate::node::routing::Worked;
use crate::node::{Node, Responder};
use crate::runtime::Environment;
use crate::telemetry::map_history::Phase;
use crate::telemetry::spans::CallStats;
use crate::types::call::{Answer, CallError};
use crate::types::ids::NodeId;
use crate::types::time::Time;

pub(crate) struct Metrics;

impl Metrics {
    pub(crate) fn new(_: &NodeId) -> Self {
        Self
    }

    pub(crate) fn record_call(
        &self,
        _: &Node,
        _: Responder,
        _: &Result<Answer, CallError>,
        _: &CallStats,
    ) {
    }

    pub(crate) fn begin(&self, _: &Environment) -> Time {
        Time::default()
    }

    pub(crate) fn record_request<T>(&self, _: &Environment, _: Time, _: &Worked<T>) {}

    pub(crate) fn record_phase(&self, _: Phase, _: Duration) {}

    pub(crate) fn sample(&self, _: &Node, _: &Sample<'_>) {}
}
