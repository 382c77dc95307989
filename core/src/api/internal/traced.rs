//! Wraps a program's services and replicated state, so that they report to a simulation. A node in production has no wrappers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use funk_history::copies::{Application, Part, Reader, quoted};
use funk_history::trace::{self, Activity, Handler, Source, Stage, Trace};

use crate::api::handle::Cluster;
use crate::api::service::{
    AcquireError, ErasedService, MoveHooks, OwnedShard, ServiceError, ServiceRequest,
};
use crate::node::config::Parts;
use crate::telemetry::simulated::is_of_library;
use crate::transport::BoxFuture;
use crate::types::ids::ShardId;
use crate::types::moves::{ExportRequest, Exported, GainedShard, IncomingShard, Transferred};
use crate::types::state::{Applied, ReplicatedState, RestoreError, SnapshotWriter};

/// Stands for the replicated state where other hooks have the name of their service.
const STATE: &str = "state";
/// A copy is written after every entry, until that has taken so many bytes.
const SNAPSHOT_BUDGET: usize = 64 << 20;
/// From then on it is written so rarely that an entry costs about so many.
const BYTES_PER_ENTRY: usize = 64 << 10;

/// Wraps what the program has registered. Returns whether there was anything.
///
/// `compares_copies` says whether the replicated state is shown to the simulation after each entry.
pub(super) fn wrap(parts: &mut Parts, compares_copies: bool) -> bool {
    let mut declared = Vec::new();
    let hook = |kind: &str, name| Handler::new(Source::Hook, kind, name);
    for (name, service) in &mut parts.services {
        if is_of_library(name) {
            continue;
        }
        let messages = service.messages();
        let calls = messages.iter().copied();
        let calls = calls.chain(messages.is_empty().then_some(""));
        declared.extend(calls.map(|message| Handler::new(Source::Service, name, message)));
        declared.extend(["acquire", "release"].map(|it| hook(name, it)));
        *service = Arc::new(Traced {
            name: name.clone(),
            messages,
            inner: service.clone(),
        });
        if let Some(mover) = parts.movers.get_mut(name) {
            declared.push(hook(name, "prepare"));
            if mover.transfers {
                declared.extend(["export", "final-export"].map(|it| hook(name, it)));
            }
            mover.hooks = Arc::new(Traced {
                name: name.clone(),
                messages: Vec::new(),
                inner: mover.hooks.clone(),
            });
        }
    }
    if let Some(inner) = parts.state.take() {
        declared.extend(["apply", "snapshot", "restore"].map(|it| hook(STATE, it)));
        let is_initial = AtomicBool::new(true);
        parts.state = Some(Box::new(TracedState {
            inner,
            is_initial,
            compares_copies,
            size: 0,
            written: 0,
        }));
    }
    let has_any = !declared.is_empty();
    trace::declare(|| declared);
    has_any
}

struct Traced<T: ?Sized> {
    name: String,
    /// The names of the service's typed messages.
    messages: Vec<&'static str>,
    inner: Arc<T>,
}

fn with_token(owned: OwnedShard) -> (u32, Option<u64>) {
    (owned.shard.0, Some(owned.epoch.0))
}

fn hook_activity(
    kind: &str,
    name: &str,
    shards: Vec<(u32, Option<u64>)>,
    detail: String,
) -> Activity {
    Activity {
        shards,
        detail,
        ..Handler::new(Source::Hook, kind, name).on(b"", 1)
    }
}

/// Runs a hook between the two moments at which faults are aimed.
async fn run_hook<T>(
    activity: Activity,
    hook: impl Future<Output = T>,
    error: impl FnOnce(&T) -> Option<String>,
) -> T {
    let trace = Trace::begin(|| activity);
    trace.reach(|| Stage::Entered).await;
    let output = trace.scope(hook).await;
    trace.reach(|| Stage::Returned).await;
    trace.note(|| error(&output).map_or_else(|| Stage::Ended("ends".to_owned()), Stage::Failed));
    output
}

fn reason(result: &Result<(), AcquireError>) -> Option<String> {
    result.as_ref().err().map(AcquireError::to_string)
}

fn text(ServiceError(bytes): &ServiceError) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Traced<dyn ErasedService> {
    /// The name and the content of a typed message, or else no name and the whole body.
    fn split<'a>(&self, body: &'a [u8]) -> (&'static str, &'a [u8]) {
        let typed = postcard::take_from_bytes::<&str>(body).ok();
        let known =
            |(name, content)| Some((*self.messages.iter().find(|it| **it == name)?, content));
        typed.and_then(known).unwrap_or(("", body))
    }

    fn shown(&self, message: &str, is_reply: bool, bytes: &[u8]) -> String {
        let value = self.inner.show(message, is_reply, bytes);
        value.unwrap_or_else(|| quoted(bytes))
    }

    fn call_activity(&self, request: &ServiceRequest) -> Activity {
        let (message, content) = self.split(&request.body);
        let (shard, epoch) = (request.guard.shard(), request.guard.epoch());
        let mut activity = Handler::new(Source::Service, &self.name, message).on(&request.key, 1);
        if activity.key.is_empty() {
            activity.key = format!("shard {shard}");
        }
        activity
            .shards
            .push(with_token(OwnedShard { shard, epoch }));
        if !content.is_empty() {
            activity.detail = format!("with {}", self.shown(message, false, content));
        }
        activity
    }
}

impl ErasedService for Traced<dyn ErasedService> {
    fn call(
        self: Arc<Self>,
        request: ServiceRequest,
    ) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        let trace = Trace::begin(|| self.call_activity(&request));
        let (message, _) = self.split(&request.body);
        let call = self.inner.clone().call(request);
        Box::pin(async move {
            let result = trace.scope(call).await;
            // A typed handler's own errors are part of its reply.
            if let Err(error) = &result
                && !self.messages.is_empty()
            {
                trace::defect(|| format!("a typed message cannot be handled: {}", text(error)));
            }
            trace.reach(|| Stage::Returned).await;
            trace.note(|| match &result {
                Ok(reply) => Stage::Ended(format!("replies {}", self.shown(message, true, reply))),
                Err(error) => Stage::Failed(text(error)),
            });
            result
        })
    }

    fn acquire(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> BoxFuture<'static, Result<(), AcquireError>> {
        let transferred = shards.iter().filter(|it| it.state != Transferred::Missing);
        let transferred = Vec::from_iter(transferred.map(|it| it.owned.shard.to_string()));
        let detail = match transferred.is_empty() {
            true => String::new(),
            false => format!("with the transferred state of {}", transferred.join(", ")),
        };
        let tokens = shards.iter().map(|gained| with_token(gained.owned));
        let activity = hook_activity(&self.name, "acquire", tokens.collect(), detail);
        let hook = self.inner.clone().acquire(cluster, shards);
        Box::pin(run_hook(activity, hook, reason))
    }

    fn release(
        self: Arc<Self>,
        cluster: Cluster,
        shards: Vec<OwnedShard>,
    ) -> BoxFuture<'static, ()> {
        let tokens = shards.iter().copied().map(with_token);
        let activity = hook_activity(&self.name, "release", tokens.collect(), String::new());
        let hook = self.inner.clone().release(cluster, shards);
        Box::pin(run_hook(activity, hook, |()| None))
    }

    fn ready(self: Arc<Self>) -> BoxFuture<'static, bool> {
        self.inner.clone().ready()
    }

    fn resumes(&self) -> bool {
        self.inner.resumes()
    }

    fn messages(&self) -> Vec<&'static str> {
        self.messages.clone()
    }
}

impl MoveHooks for Traced<dyn MoveHooks> {
    fn prepare(
        &self,
        cluster: Cluster,
        shards: Vec<IncomingShard>,
    ) -> BoxFuture<'_, Result<(), AcquireError>> {
        let numbers = shards.iter().map(|incoming| (incoming.shard.0, None));
        let activity = hook_activity(&self.name, "prepare", numbers.collect(), String::new());
        Box::pin(run_hook(
            activity,
            self.inner.prepare(cluster, shards),
            reason,
        ))
    }

    fn cancel_prepare(&self, cluster: Cluster, shards: Vec<ShardId>) -> BoxFuture<'_, ()> {
        let numbers = shards.iter().map(|shard| (shard.0, None));
        let activity = hook_activity(
            &self.name,
            "cancel-prepare",
            numbers.collect(),
            String::new(),
        );
        Box::pin(run_hook(
            activity,
            self.inner.cancel_prepare(cluster, shards),
            |()| None,
        ))
    }

    fn export(
        &self,
        request: ExportRequest,
    ) -> BoxFuture<'_, Result<Option<Exported>, ServiceError>> {
        let name = if request.is_final {
            "final-export"
        } else {
            "export"
        };
        let activity = hook_activity(
            &self.name,
            name,
            vec![with_token(request.owned)],
            String::new(),
        );
        let error = |result: &Result<_, _>| result.as_ref().err().map(text);
        Box::pin(run_hook(activity, self.inner.export(request), error))
    }
}

struct TracedState {
    inner: Box<dyn ReplicatedState>,
    /// Each node takes a snapshot of the initial state. That shows nothing about the program, so it is not reported.
    is_initial: AtomicBool,
    compares_copies: bool,
    /// The bytes of the last snapshot that was compared, and of all.
    size: usize,
    written: usize,
}

impl TracedState {
    /// The copy after this entry, unless that is too expensive. The interval is a power of two, so all nodes choose the same entries.
    fn copy_after(&mut self, index: u64) -> Option<Vec<u8>> {
        let interval = (self.size / BYTES_PER_ENTRY).next_power_of_two();
        if self.written > SNAPSHOT_BUDGET && !index.is_multiple_of(interval as u64) {
            return None;
        }
        let snapshot = self.inner.begin_snapshot().into_bytes();
        let snapshot = snapshot.inspect_err(|error| {
            trace::defect(|| format!("no snapshot of the replicated state can be taken: {error}"));
        });
        self.size = snapshot.as_ref().map_or(0, Vec::len);
        self.written = self.written.saturating_add(self.size);
        snapshot.ok()
    }
}

fn begin_state_hook(name: &str, detail: impl FnOnce() -> String) -> Trace {
    Trace::begin(|| hook_activity(STATE, name, Vec::new(), detail()))
}

impl ReplicatedState for TracedState {
    fn reader(&self) -> Reader {
        self.inner.reader()
    }

    fn apply(&mut self, entry: Applied<'_>) -> Bytes {
        let reader = self.inner.reader();
        let trace = begin_state_hook("apply", || {
            let content = reader.show(Part::Entry, entry.bytes);
            format!("with entry {}, {content}", entry.index)
        });
        let reply = self.inner.apply(entry);
        trace.note(|| Stage::Ended(format!("returns {}", reader.show(Part::Reply, &reply))));
        if self.compares_copies {
            trace::applied(|| Application {
                index: entry.index.0,
                shard: entry.shard.map(|shard| shard.0),
                epoch: entry.epoch.0,
                entry: entry.bytes.to_vec(),
                reply: reply.to_vec(),
                snapshot: self.copy_after(entry.index.0),
                reader,
            });
        }
        reply
    }

    fn snapshot(&self) -> Bytes {
        self.inner.snapshot()
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        if !self.is_initial.swap(false, Ordering::Relaxed) {
            begin_state_hook("snapshot", String::new).note(|| Stage::Ended("ends".to_owned()));
        }
        self.inner.begin_snapshot()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), RestoreError> {
        let trace = begin_state_hook("restore", || {
            format!(
                "with {}",
                self.inner.reader().show(Part::Snapshot, &snapshot)
            )
        });
        let result = self.inner.restore(snapshot);
        trace.note(|| match &result {
            Ok(()) => Stage::Ended("ends".to_owned()),
            Err(error) => Stage::Failed(error.to_string()),
        });
        result
    }
}
