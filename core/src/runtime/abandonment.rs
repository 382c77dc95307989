//! Lets a simulator abandon the tasks of a node, so that none of them wakes another while their runtime shuts down.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use futures_util::future::BoxFuture;

use super::standby::lock;

/// The spawned tasks of one simulated node.
#[derive(Default)]
pub(super) struct Tasks {
    spawned: AtomicU64,
    /// The tasks that have been polled, by their numbers.
    wakers: Mutex<BTreeMap<u64, Waker>>,
    are_abandoned: AtomicBool,
}

impl Tasks {
    pub(super) fn track<T: 'static>(
        self: &Arc<Self>,
        task: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        Box::pin(Tracked {
            tasks: self.clone(),
            number: self.spawned.fetch_add(1, Ordering::Relaxed),
            was_polled: false,
            task: Some(task),
        })
    }

    pub(super) fn set_abandoned(&self, are_abandoned: bool) {
        self.are_abandoned.store(are_abandoned, Ordering::Relaxed);
        if are_abandoned {
            // A task that is already scheduled is not scheduled again by a later wake.
            let wakers = lock(&self.wakers).clone();
            wakers.into_values().for_each(Waker::wake);
        }
    }
}

struct Tracked<T> {
    tasks: Arc<Tasks>,
    number: u64,
    was_polled: bool,
    /// `None` only while this is dropped.
    task: Option<BoxFuture<'static, T>>,
}

impl<T> Future for Tracked<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if !std::mem::replace(&mut self.was_polled, true) {
            lock(&self.tasks.wakers).insert(self.number, cx.waker().clone());
        }
        let task = self.task.as_mut();
        task.map_or(Poll::Pending, |task| task.as_mut().poll(cx))
    }
}

impl<T> Drop for Tracked<T> {
    fn drop(&mut self) {
        let _waker = lock(&self.tasks.wakers).remove(&self.number);
        if self.tasks.are_abandoned.load(Ordering::Relaxed) {
            std::mem::forget(self.task.take());
        }
    }
}
