//! The event loop that connects engine, raft and transport.
//!
//! The driver owns the engine and turns every event into an input. After each input it executes all outputs in order, then arms
//! one timer. Requests do not pass through it: they read the state that it publishes.

mod conditions;
mod dns;
mod failure;
mod hooks;
mod lease_expiry;
mod old_peers;
mod outputs;
mod ready;
mod start;
mod streams;
mod suspend;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

pub(crate) use start::start;

use super::routing::Installed;
use super::rpc::status;
use super::{Command, Ending, Node, Status};
use crate::engine::membership::Rival;
use crate::engine::{Engine, Input, LeaseView, Routes};
use crate::runtime::Timer;
use crate::telemetry::metrics::Sample;
use crate::testing::observer::Observer;
use crate::transport::Peer;
use crate::types::events::Event;
use crate::types::ids::ShardId;
use crate::types::tags::{TagError, Tags};
use crate::types::time::Time;
use crate::wire::decode_datagram;
use conditions::Checks;
use hooks::{HookOutcome, Hooks};
use lease_expiry::LeaseExpiries;
use start::RaftMember;

/// The result of a background job.
enum Done {
    Input(Input),
    Hook(HookOutcome),
}

struct Driver {
    node: Arc<Node>,
    engine: Engine,
    observer: Option<Arc<dyn Observer>>,
    raft: Option<RaftMember>,
    hooks: Hooks,
    checks: Checks,
    jobs: JoinSet<Done>,
    drained_sender: mpsc::UnboundedSender<ShardId>,
    handles: Option<Installed>,
    /// Callers that wait for the node to leave, and to stop.
    leaving: Vec<oneshot::Sender<Ending>>,
    stopping: Vec<oneshot::Sender<()>>,
    /// The engine has finished leaving, so the node may stop.
    has_left: bool,
    /// The deadline of the shutdown.
    leave_deadline: Option<Time>,
    /// Raft is to restart with a new, empty store.
    abandons_log: bool,
    /// The node stops because a newer incarnation of it has appeared.
    is_superseded: bool,
    /// How far the lease clock was ahead of the monotonic clock at the last check.
    clock_offset: Duration,
    members_changed: bool,
    published_lease: LeaseView,
    lease_expiries: LeaseExpiries,
    /// Emitted only after all outputs are executed and published, so that a subscriber sees the state that an event announces.
    pending_events: Vec<Event>,
    tag_replies: Vec<TagReply>,
}

/// A caller that waits for a tag change, and its result.
type TagReply = (oneshot::Sender<Result<(), TagError>>, Result<(), TagError>);

/// The channels that the loop receives from.
struct Sources {
    commands: mpsc::UnboundedReceiver<Command>,
    /// Inputs from other tasks: raft's events, DNS results and, on a non-member, the observed leader and map.
    inputs: mpsc::UnboundedReceiver<Input>,
    datagrams: mpsc::Receiver<(Peer, Bytes)>,
    drained: mpsc::UnboundedReceiver<ShardId>,
    /// Nodes of other clusters whose connections the transport has refused.
    refused: mpsc::Receiver<Rival>,
}

/// Why the loop woke up.
enum Wake {
    Command(Command),
    Input(Input),
    Datagram(Peer, Bytes),
    Refused(Rival),
    Drained(ShardId),
    Done(Done),
    Timer,
}

impl Driver {
    fn new(
        node: Arc<Node>,
        engine: Engine,
        observer: Option<Arc<dyn Observer>>,
        raft: Option<RaftMember>,
        hooks: Hooks,
        drained_sender: mpsc::UnboundedSender<ShardId>,
    ) -> Self {
        let environment = &node.environment;
        let monotonic = Time::default() + environment.monotonic();
        let clock_offset = environment.now().since(monotonic);
        Self {
            checks: Checks::new(&engine.config().settings),
            node,
            engine,
            observer,
            raft,
            hooks,
            jobs: JoinSet::new(),
            drained_sender,
            handles: None,
            leaving: Vec::new(),
            stopping: Vec::new(),
            has_left: false,
            leave_deadline: None,
            abandons_log: false,
            is_superseded: false,
            clock_offset,
            members_changed: true,
            published_lease: LeaseView::default(),
            lease_expiries: LeaseExpiries::default(),
            pending_events: Vec::new(),
            tag_replies: Vec::new(),
        }
    }

    /// Runs until the node must stop.
    async fn serve(&mut self, sources: &mut Sources) {
        let found = self.raft.as_ref().and_then(|raft| raft.handle.found());
        self.handle(found.unwrap_or(Input::Tick));
        self.drain_outputs().await;
        loop {
            let wake = self.wait(sources).await;
            self.detect_suspend();
            if !self.has_left && self.leaving.is_empty() && !self.is_superseded {
                self.lease_expiries.check(&self.node, &self.engine);
            }
            match wake {
                Wake::Command(Command::Stop(done)) => {
                    self.stopping.extend(done);
                    break;
                }
                Wake::Command(command) => self.handle_command(command),
                Wake::Input(input) => {
                    let concerns_voters = matches!(input, Input::RaftMembers(_));
                    self.handle(input);
                    let published = self.node.status.load();
                    if concerns_voters
                        && (self.engine.voters() != published.voters
                            || self.engine.raft_members() != published.raft_members)
                    {
                        self.members_changed = true;
                    }
                }
                Wake::Datagram(from, bytes) => match decode_datagram(&bytes, self.node.versions) {
                    Ok(message) => self.handle(Input::Message { from, message }),
                    Err(error) => {
                        self.node.counters.add("malformed datagrams");
                        tracing::debug!(from = %from.instance, %error, "dropped a malformed datagram");
                    }
                },
                Wake::Refused(rival) if self.is_stranger() => self.stop_as_stranger(&rival.node),
                Wake::Refused(rival) => {
                    self.engine.meet_rival(self.now(), rival.clone());
                    let Rival { node, cluster, .. } = rival;
                    self.handle(Input::ForeignCluster { node, cluster });
                }
                Wake::Drained(shard) => {
                    self.hooks.on_drained(&self.node, shard);
                    while let Ok(shard) = sources.drained.try_recv() {
                        self.hooks.on_drained(&self.node, shard);
                    }
                }
                Wake::Done(Done::Input(input)) => self.handle(input),
                Wake::Done(Done::Hook(ended)) => self.hooks.ended(&self.node, ended),
                Wake::Timer => {
                    self.detect_address_change();
                    tracing::trace!(node = %self.node.instance, timer = ?self.engine.next_timer(), "woke");
                    self.hooks.handle_timeout(&self.node);
                    let is_used = self.node.usage.take() || self.node.handles.is_any_held();
                    self.engine.observe_usage(self.now(), is_used);
                    self.handle(Input::Tick);
                    self.node.counters.set_all(self.engine.counters().iter());
                    self.check_disk();
                    self.check_hooks();
                    self.check_acquire();
                    self.check_lags();
                    self.sample();
                }
            }
            self.drain_outputs().await;
            if std::mem::take(&mut self.abandons_log) {
                self.abandon_log(&mut sources.inputs).await;
                self.drain_outputs().await;
            }
            if self.has_failed() || (self.has_left && self.close_calls()) {
                break;
            }
        }
    }

    async fn wait(&mut self, sources: &mut Sources) -> Wake {
        let timers = [self.engine.poll_timeout(), self.hooks.poll_timeout()];
        let deadline = timers.into_iter().flatten().min();
        self.lease_expiries.sleeps_until(deadline);
        let environment = self.node.environment.clone();
        let timer = async move {
            match deadline {
                Some(deadline) => Timer::new(environment.sleep_until(deadline)).await,
                None => std::future::pending().await,
            }
        };
        let failure = self.raft.as_ref().map(|raft| raft.handle.failure());
        let raft_failed = async move {
            if let Some(mut failure) = failure
                && failure.wait_for(Option::is_some).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            Some(command) = sources.commands.recv() => Wake::Command(command),
            Some(shard) = sources.drained.recv() => Wake::Drained(shard),
            Some(done) = self.jobs.join_next() => match done {
                Ok(done) => Wake::Done(done),
                // Jobs catch their panics, so this is an abort during the stop.
                Err(_) => Wake::Timer,
            },
            Some(input) = sources.inputs.recv() => Wake::Input(input),
            Some((from, bytes)) = sources.datagrams.recv() => Wake::Datagram(from, bytes),
            Some(rival) = sources.refused.recv() => Wake::Refused(rival),
            () = raft_failed => Wake::Timer,
            () = self.node.supervisor.failed() => Wake::Timer,
            () = timer => Wake::Timer,
        }
    }

    fn now(&self) -> Time {
        self.node.environment.now()
    }

    fn sample(&self) {
        let node = &self.node;
        node.metrics.sample(&node.environment, || Sample {
            engine: &self.engine,
            instance: &node.instance,
            status: status::of(node),
            map: node.routes.load().map.clone(),
            connections: node.transport.connections(),
            held: self.hooks.held(),
        });
    }

    fn handle(&mut self, input: Input) {
        let now = self.now();
        if let Some(observer) = &self.observer {
            observer.input(&self.engine, now, &input);
        }
        self.lease_expiries.observe(now, &input);
        if let Input::Applied { change, .. } = &input {
            let now_ms = self.node.environment.wall_nanos() / 1_000_000;
            let before = self.node.routes.load();
            self.node.history.record(&before.map, change, now_ms);
        }
        self.node.moves.observe(&input);
        self.engine.handle_input(now, input);
        if let Some(observer) = &self.observer {
            observer.handled(&self.engine, now);
        }
    }

    /// Reports a new local address to the engine.
    fn detect_address_change(&mut self) {
        let addr = self.node.transport.local_addr();
        if addr != self.engine.config().addr {
            self.handle(Input::Moved(addr));
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::SetTag { name, value, done } => {
                let mut tags = Tags::clone(&self.node.status.load().tags);
                let result = match value {
                    Some(value) => tags.insert(&name, &value).map(|_| ()),
                    None => {
                        tags.remove(&name);
                        Ok(())
                    }
                };
                if result.is_ok() {
                    self.engine.set_tags(self.now(), tags);
                    self.members_changed = true;
                }
                self.tag_replies.push((done, result));
            }
            Command::SetWeights(weights, done) => {
                self.handle(Input::SetWeights(weights));
                let _ = done.send(());
            }
            Command::SetCordon(node, cordon, done) => {
                self.handle(Input::SetCordon { node, cordon });
                let _ = done.send(());
            }
            Command::SlowestRoundTrip(done) => _ = done.send(self.engine.slowest_round_trip()),
            Command::SetLoads(loads) => self.handle(Input::SetLoads(loads)),
            Command::SetSeedAddresses(addresses) => self.handle(Input::SeedsResolved(addresses)),
            Command::Order {
                order,
                query_only,
                done,
            } => {
                if !query_only {
                    self.handle(Input::Order(order.clone()));
                }
                let _ = done.send(self.engine.progress(&order));
            }
            Command::ConditionsChanged => self.apply_conditions(),
            Command::RouteBy(map) => {
                let routes = Routes::clone(&self.node.routes.load());
                self.publish_routes(Routes { map, ..routes });
            }
            Command::YieldLeadership => {
                if let (true, Some(raft)) = (self.engine.yield_leadership(), &self.raft) {
                    raft.handle.abstain();
                }
            }
            Command::StepDown => self.handle(Input::StepDown),
            Command::Leave(done) => {
                self.leaving.push(done);
                self.handle(Input::Leave);
            }
            Command::ReleaseShards { until } => {
                self.leave_deadline = Some(until);
                let now = self.now();
                let left = until.since(now).mul_f64(CANCEL_AT);
                self.hooks.shorten_drains(now + left);
                self.handle(Input::ShutdownTimeout);
            }
            // Only wakes the loop, which checks the open calls after every event.
            Command::LastCallEnded => {}
            Command::Stop(_) => unreachable!("the loop has ended"),
        }
    }

    /// Passes the hooks' results to the engine and starts the hooks that are due. Returns whether there were any results.
    fn run_hooks(&mut self) -> bool {
        let mut had_input = false;
        while let Some(input) = self.hooks.poll_input() {
            self.handle(input);
            self.check_acquire();
            had_input = true;
        }
        // After a release without a hand-over (rule S7), no node could use the state.
        let lease = self.engine.config().settings.timing.lease;
        let transfer = (!self.engine.has_released()).then_some(lease);
        while let Some(job) = self.hooks.poll_job(&self.node, transfer) {
            let job = async move { Done::Hook(job.await) };
            self.spawn(job);
        }
        had_input
    }

    #[allow(clippy::disallowed_methods, reason = "within the node's environment")]
    fn spawn(&mut self, job: impl Future<Output = Done> + Send + 'static) {
        self.jobs.spawn(self.node.environment.scope(job.boxed()));
    }

    /// Executes the engine's outputs and feeds hook results back until none are left, then publishes the new state.
    async fn drain_outputs(&mut self) {
        loop {
            while let Some(output) = self.engine.poll_output() {
                if let Some(observer) = &self.observer {
                    observer.output(&self.engine, self.now(), &output);
                }
                self.execute(output).await;
            }
            if !self.run_hooks() {
                break;
            }
        }
        self.publish();
        self.pending_events
            .drain(..)
            .for_each(|event| self.node.emit(event));
        for (waiting, result) in self.tag_replies.drain(..) {
            let _ = waiting.send(result);
        }
    }

    /// Restarts raft with an empty log, unless a leader's entries have just arrived. The engine is then about to learn of them.
    async fn abandon_log(&mut self, inputs: &mut mpsc::UnboundedReceiver<Input>) {
        let Some(raft) = &mut self.raft else { return };
        let abandons_provisional = self.engine.abandons_provisional_log();
        if raft.holds_entries(abandons_provisional) {
            return;
        }
        match raft.reset(inputs, abandons_provisional).await {
            Ok(store) => {
                raft.handle.report_reads_to(&self.node.progress.tracker);
                self.node.raft.store(Some(Arc::new(raft.handle.clone())));
                if let Some(store) = store {
                    self.handle(Input::StoreReplaced(store));
                }
            }
            Err(error) => {
                tracing::error!(
                    node = %self.node.instance, %error,
                    "the node stops: its log could not be replaced by an empty one"
                );
                self.node.failure.get_or_init(|| error.to_string());
                self.has_left = true;
            }
        }
    }

    /// Stops accepting calls, and returns whether the node may stop: all open calls have ended, or it has failed or is
    /// superseded.
    fn close_calls(&self) -> bool {
        let fails = self.is_superseded || self.node.failure.get().is_some();
        let was_open = !self.node.open_calls.are_closed();
        let is_last = self.node.open_calls.close();
        if was_open {
            // From now on, waiting calls must probe their owners themselves.
            self.node.notify_change();
        }
        is_last || fails
    }

    /// Publishes a new status snapshot if anything in it has changed.
    fn publish(&mut self) {
        self.node
            .gate
            .set_cluster(self.engine.established_cluster());
        self.node.gate.set_followed(self.engine.followed_cluster());
        self.node.gate.set_rank(self.engine.announced_rank());
        let published = self.node.status.load();
        let quorum = self.engine.quorum();
        let same = published.state == self.engine.state()
            && published.role == self.engine.role()
            && published.leader.as_ref() == self.engine.leader()
            && published.register.revision == self.engine.register.revision
            && published.outranked_by.as_ref() == self.engine.outranked_by()
            && published.term == self.engine.term()
            && published.cluster == self.engine.cluster()
            && published.cluster_version == self.engine.cluster_version()
            && published.served == self.engine.served()
            && published.quorum == quorum
            && published.failover == *self.engine.failover()
            && published.standstill.as_ref() == self.engine.standstill();
        if same && !self.members_changed {
            return;
        }
        lease_expiry::log_failover(&self.node, &published.failover, self.engine.failover());
        let members = if std::mem::take(&mut self.members_changed) {
            Arc::new(self.engine.members().clone())
        } else {
            published.members.clone()
        };
        let own = members.get(&self.node.instance.node);
        let tags = own.map_or_else(|| published.tags.clone(), |own| own.tags.clone());
        self.node.status.store(Arc::new(Status {
            state: self.engine.state(),
            role: self.engine.role(),
            leader: self.engine.leader().cloned(),
            register: self.engine.register.clone(),
            term: self.engine.term(),
            cluster: self.engine.cluster(),
            members,
            voters: self.engine.voters(),
            raft_members: self.engine.raft_members(),
            tags,
            outranked_by: self.engine.outranked_by().cloned(),
            held_back: self.engine.held_back(),
            cluster_version: self.engine.cluster_version(),
            standstill: self.engine.standstill().cloned(),
            served: self.engine.served(),
            quorum,
            failover: self.engine.failover().clone(),
        }));
        // Wakes tasks that wait for a status change.
        self.node.notify_change();
    }

    /// Stops serving, and notifies the engine and the subscribers.
    async fn stop(&mut self) -> Ending {
        if self.has_left && !self.is_superseded {
            // The leave message is still in flight, and closing the connections now would drop it.
            self.node
                .environment
                .sleep(self.engine.config().settings.timing.ping)
                .await;
        }
        let ending = self.ending();
        self.node.stopped.store(true, Ordering::Release);
        self.node.lease.revoke();
        self.handle(Input::Stop);
        self.drain_outputs().await;
        ending
    }

    /// The last step: wakes everything that waits for the node to stop.
    fn finish(self, ending: Ending) {
        self.node.raft.store(None);
        self.node.extensions.clear();
        let ended = self.node.events.lock().map(|mut events| events.take());
        drop(ended);
        self.node.notify_change();
        for waiting in self.leaving {
            let _ = waiting.send(ending);
        }
        for waiting in self.stopping {
            let _ = waiting.send(());
        }
    }

    /// The outcome of the shutdown.
    fn ending(&self) -> Ending {
        if self.is_superseded || self.node.failure.get().is_some() {
            return Ending::Stopped;
        }
        match self.hooks.held() {
            _ if self.has_left && self.engine.is_dismissed() => Ending::Left,
            0 => Ending::Released,
            shards => Ending::CutShort { shards },
        }
    }
}

/// The fraction of the drain timeout after which the library's futures are cancelled. Early enough for the drain to finish
/// before the leader gives up on it.
const CANCEL_AT: f64 = 0.75;
