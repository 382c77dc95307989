//! Keeps openraft from logging each heartbeat.
//!
//! Openraft logs every command that it gets at the level `INFO`, and each heartbeat is one. A library cannot add a filter to its
//! program's subscriber, so openraft's tasks get a subscriber that passes all other events on.

use std::fmt;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tracing::field::Field;
use tracing::instrument::WithSubscriber;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

const TARGET: &str = "openraft::core::raft_core";
const END_OF_MESSAGE: &str = "cmd: Heartbeat";

/// Leaves the task as it is, unless the subscriber would show the heartbeats and has not asked for details.
pub(super) fn without_heartbeats(task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    if !tracing::event_enabled!(target: TARGET, Level::INFO)
        || tracing::event_enabled!(target: TARGET, Level::DEBUG)
    {
        return task;
    }
    let current = tracing::dispatcher::get_default(Dispatch::clone);
    // A new subscriber makes `tracing` ask about each call site again, so tasks share that of the task that spawns them.
    let filter = match current.is::<Filter>() {
        true => current,
        false => Dispatch::new(Filter(current)),
    };
    task.with_subscriber(filter).boxed()
}

struct Filter(Dispatch);

fn is_heartbeat(event: &Event<'_>) -> bool {
    let mut is_found = false;
    if event.metadata().target() == TARGET {
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| {
            is_found |= format!("{value:?}").ends_with(END_OF_MESSAGE);
        });
    }
    is_found
}

impl Subscriber for Filter {
    fn event(&self, event: &Event<'_>) {
        if !is_heartbeat(event) {
            self.0.event(event);
        }
    }

    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        self.0.register_callsite(metadata)
    }

    /// The process uses the highest hint of all subscribers, and so that of the program's.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }
}
