//! No-op metrics, used without the `metrics` feature.

use std::time::Duration;

use super::Sample;
use crate::runtime::Environment;
use crate::telemetry::map_history::Phase;
use crate::telemetry::spans::CallStats;
use crate::telemetry::traffic::Responder;
use crate::types::call::{Answer, CallError};
use crate::types::ids::NodeId;
use crate::types::time::Time;
use crate::types::work::Worked;

pub(crate) struct Metrics;

impl Metrics {
    pub(crate) fn new(_: &NodeId) -> Self {
        Self
    }

    pub(crate) fn record_call(
        &self,
        _: &Environment,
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

    pub(crate) fn sample<'a>(&self, _: &Environment, _: impl FnOnce() -> Sample<'a>) {}
}
