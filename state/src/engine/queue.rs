//! A queue from which several tasks take batches.

use std::collections::VecDeque;
use std::sync::Mutex;

use tokio::sync::Notify;

use crate::lock;

/// Holds at most one item for each shard or waiting request.
pub(super) struct Queue<T> {
    items: Mutex<VecDeque<T>>,
    has_items: Notify,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            items: Mutex::default(),
            has_items: Notify::new(),
        }
    }
}

impl<T> Queue<T> {
    pub(super) fn push(&self, item: T) {
        let mut items = lock(&self.items);
        items.push_back(item);
        // Waking a task for each item would split the batch among all of them.
        if items.len() == 1 {
            self.has_items.notify_one();
        }
    }

    /// Puts items that were taken back at the front.
    pub(super) fn put_back(&self, taken: impl DoubleEndedIterator<Item = T>) {
        let mut items = lock(&self.items);
        taken.rev().for_each(|item| items.push_front(item));
        if !items.is_empty() {
            self.has_items.notify_one();
        }
    }

    /// Waits for an item, and takes up to `limit`.
    pub(super) async fn take(&self, limit: usize) -> Vec<T> {
        loop {
            {
                let mut items = lock(&self.items);
                if items.len() > limit {
                    self.has_items.notify_one();
                }
                if !items.is_empty() {
                    let count = items.len().min(limit);
                    return items.drain(..count).collect();
                }
            }
            self.has_items.notified().await;
        }
    }
}
