//! Essential tasks: those without which a node cannot keep its lease. They are the driver, raft and the transport.
//!
//! A task is essential if an essential [`Environment`] spawns it, and so are its own children. The [standby](super::standby) runs it
//! while the application's runtime is overloaded, and its panic is a failure of the node.
//!
//! A simulated node has neither: its tasks take no time, and the simulation collects their panics.

use std::any::Any;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, oneshot};

use super::Environment;
use super::standby::{Standby, lock, warn_of_no_standby};
use crate::types::timeout_scale::TimeoutScale;

/// Watches over the essential tasks of one node.
pub(crate) struct Supervisor {
    standby: Option<Arc<Standby>>,
    /// The node's timeout scale, as the standby sees it.
    scale: Option<Arc<Mutex<TimeoutScale>>>,
    failure: OnceLock<String>,
    failed: Notify,
}

impl Supervisor {
    /// To be called on the runtime of the node.
    pub(crate) fn new(environment: &Environment) -> Arc<Self> {
        let start = || Standby::of_current_runtime().inspect_err(warn_of_no_standby);
        let standby = (!environment.is_simulated()).then(start);
        let standby = standby.and_then(Result::ok);
        Arc::new(Self {
            scale: standby.as_deref().map(Standby::add_node),
            standby,
            failure: OnceLock::new(),
            failed: Notify::new(),
        })
    }

    /// Tells the standby that the application still serves requests.
    pub(crate) fn note_progress(&self) {
        if let Some(standby) = &self.standby {
            standby.note_progress();
        }
    }

    pub(crate) fn set_timeout_scale(&self, scale: TimeoutScale) {
        if let Some(shared) = &self.scale {
            *lock(shared) = scale;
        }
    }

    /// Makes the node stop. Only the first reason is kept.
    pub(crate) fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
        self.failed.notify_one();
    }

    /// Makes the node stop because `what` panicked. Logs nothing: the subscriber may be what panics.
    pub(crate) fn panicked(&self, what: &str, panic: &(dyn Any + Send)) {
        self.fail(format!(
            "{what} panicked: {}. Restart the program, and report the panic unless it comes from your own code, such as a tracing \
             subscriber",
            panic_message(panic)
        ));
    }

    pub(crate) fn failure(&self) -> Option<&String> {
        self.failure.get()
    }

    /// Completes after a failure. For one waiter, the driver.
    pub(crate) async fn failed(&self) {
        self.failed.notified().await;
    }

    /// Runs `future`, whose panic is a failure of the node. For work that calls the application, and so must stay off the standby.
    pub(crate) async fn watch(self: Arc<Self>, what: &'static str, future: impl Future) {
        if let Err(panic) = AssertUnwindSafe(future).catch_unwind().await {
            self.panicked(what, &*panic);
            resume_unwind(panic);
        }
    }
}

pub(super) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let message = owned.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no message")
}

/// Tasks that are essential together, or may become so.
pub(super) struct TaskGroup {
    pub(super) supervisor: Arc<Supervisor>,
    is_essential: Arc<AtomicBool>,
}

impl TaskGroup {
    /// The future to spawn for a task of this group.
    pub(super) fn adopt<T: Send + 'static>(
        self: &Arc<Self>,
        future: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let (group, (sender, outcome)) = (self.clone(), oneshot::channel());
        let watched = async move {
            let result = AssertUnwindSafe(future).catch_unwind().await;
            if let Err(panic) = &result
                && group.is_essential.load(Ordering::Relaxed)
            {
                group.supervisor.panicked("an essential task", &**panic);
            }
            drop(sender.send(result));
        };
        let task = match &self.supervisor.standby {
            Some(standby) => (standby.share(watched.boxed(), self.is_essential.clone())).boxed(),
            None => watched.boxed(),
        };
        Box::pin(async move {
            task.await;
            let result = outcome.await.expect("the task has sent its result");
            result.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }
}

impl Environment {
    fn in_group(&self, supervisor: &Arc<Supervisor>, is_essential: bool) -> Self {
        let group = TaskGroup {
            supervisor: supervisor.clone(),
            is_essential: Arc::new(is_essential.into()),
        };
        Self(self.0.clone(), Some(Arc::new(group)))
    }

    /// The same environment, whose tasks are essential to the node of this supervisor.
    pub(crate) fn essential(&self, supervisor: &Arc<Supervisor>) -> Self {
        match self.is_simulated() {
            true => self.clone(),
            false => self.in_group(supervisor, true),
        }
    }

    /// The same environment, whose tasks are not essential.
    pub(crate) fn ordinary(&self) -> Self {
        Self(self.0.clone(), None)
    }

    /// The same environment for the tasks of a new inbound connection. They are not essential until [`promote`](Self::promote) is
    /// called, so that handshakes and clients never compete with heartbeats on the standby.
    #[doc(hidden)]
    pub fn candidate(&self) -> Self {
        match &self.1 {
            Some(group) => self.in_group(&group.supervisor, false),
            None => self.clone(),
        }
    }

    /// Makes all tasks of a [`candidate`](Self::candidate) essential.
    #[doc(hidden)]
    pub fn promote(&self) {
        if let Some(group) = &self.1 {
            group.is_essential.store(true, Ordering::Relaxed);
        }
    }

    /// The running task's environment if that is a [`candidate`](Self::candidate) of this one, otherwise this one.
    #[doc(hidden)]
    pub fn or_current_candidate(&self) -> Self {
        let current = Self::current();
        match (&self.1, &current.1) {
            (Some(ours), Some(its)) if Arc::ptr_eq(&ours.supervisor, &its.supervisor) => current,
            _ => self.clone(),
        }
    }
}
