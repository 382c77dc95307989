//! The calls that an owner gets for its entities, and the hooks by which it gains and loses shards.

pub(crate) mod publishing;
mod runs;
mod schedules;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::internal::{Form, lock};
use funk::moves::{ExportRequest, Exported, GainedShard};
use funk::transport::BoxFuture;
use funk::{AcquireError, Cluster, OwnedShard, Service, ServiceError, ServiceRequest};
use funk_history::trace::{Handler, Source, Trace};

use super::Shell;
use super::custody::Custody;
use super::custody::operations::Operations;
use super::declarations::Declarations;
use super::execution::{Request, Returned};
use super::feed::Feed;
use super::gateway::Gateway;
use super::indexes::Indexes;
use super::inspector::Inspector;
use super::inspector::import::with_key;
use super::limits::Limits;
use super::monitor::Monitor;
use super::node::{DEPARTURE_MARGIN, Node, Settings};
use super::pipeline::Pipeline;
use super::records::Records;
use super::records::locking::Outcome;
use super::registry::Registry;
use super::scheduler::Scheduler;
use super::shards::memory::Memory;
use super::shards::{Queues, Shards};
use super::spans::{Work, WorkSpan};
use crate::format::head::Head;
use crate::format::index::SHARD;
use crate::format::record::RecordKey;
use crate::shell::registry::Asked;
use crate::store::Store;
use crate::store::log::LogStore;
use crate::types::error::{Code, Context, Error, ErrorKind};
use crate::wire::errors::encode_response;
use crate::wire::{Call, FOLLOW_MESSAGE, Inspect, NodeTop, encode};

pub(crate) struct EntityService(pub(crate) Arc<Server>);

impl Service for EntityService {
    async fn call(&self, mut request: ServiceRequest) -> Result<Bytes, ServiceError> {
        let response = self.0.serve(&mut request).await;
        let response = response.map_err(|error| for_caller(error, &request));
        // Clients of every release repeat a call after this kind, and only after this one.
        let response = response.map_err(|error| match error.context {
            Context::Moving => Error::new(ErrorKind::Ambiguous, error.to_string()),
            _ => error,
        });
        Ok(encode_response(&response, &request.body))
    }

    fn is_resumable(&self) -> bool {
        true
    }

    fn transfers(&self) -> bool {
        true
    }

    /// There is no bulk: the hot records are few, and are the ones that change. Asking for it lets running steps finish (rule W17).
    async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, ServiceError> {
        if request.is_final {
            return Ok(self
                .0
                .export_hot_records(request.owned)
                .map(Exported::whole));
        }
        self.0.await_tries(request.owned).await;
        Ok(None)
    }

    async fn acquire_with(
        &self,
        cluster: Cluster,
        shards: Vec<GainedShard>,
    ) -> Result<(), AcquireError> {
        self.0.attach(&cluster);
        self.0.shell.node.clock().compare_once(&cluster).await;
        self.0.shell.custody.confirm_obstacle().await;
        self.0.acquire(&shards);
        Ok(())
    }

    async fn release(&self, _: Cluster, shards: Vec<OwnedShard>) {
        for shard in shards
            .iter()
            .flat_map(|owned| self.0.shell.shards.get(owned.shard))
        {
            shard.step(|shard| shard.release());
        }
    }
}

/// Owns all parts of the shell. It starts their tasks, and passes each call to the part that serves it.
pub(crate) struct Server {
    pub(crate) shell: Arc<Shell>,
    pipeline: Arc<Pipeline>,
    scheduler: Arc<Scheduler>,
    indexes: Arc<Indexes>,
    limits: Arc<Limits>,
    feed: Arc<Feed>,
    monitor: Arc<Monitor>,
    inspector: Inspector,
    operations: Operations,
    /// The tasks take their queues when the node starts.
    queues: Mutex<Option<Queues>>,
}

impl Server {
    pub(crate) fn new(
        external: Option<Arc<dyn Store>>,
        replica: LogStore,
        kinds: Registry,
        settings: Settings,
    ) -> Self {
        let node = Arc::new(Node::new(settings));
        let gateway = Arc::new(Gateway::new(node.clone(), external, replica));
        let memory = Memory::new(node.settings.memory_budget, gateway.reads_locally());
        let (shards, queues) = Shards::new(node.clone(), memory);
        let shards = Arc::new(shards);
        let custody = Arc::new(Custody::new(node.clone(), gateway.clone(), shards.clone()));
        let records = Arc::new(Records::new(&node, &gateway, &shards, &custody));
        let pipeline = Arc::new(Pipeline::new(&node, &gateway, &shards, &custody));
        let operations = Operations::new(&node, &gateway, &shards, &custody);
        let declarations = Arc::new(Declarations::new(&node, &gateway, &custody, &records));
        let shell = Arc::new(Shell {
            node,
            gateway,
            shards,
            custody,
            records,
            declarations,
            kinds: Arc::new(kinds),
        });
        let scheduler = Arc::new(Scheduler::new(&shell));
        let indexes = Arc::new(Indexes::new(&shell));
        let limits = Arc::new(Limits::new(&shell));
        Self {
            monitor: Arc::new(Monitor::new(&shell, &scheduler, &indexes, &limits)),
            indexes,
            limits,
            feed: Arc::new(Feed::new(&shell)),
            inspector: Inspector::new(&shell, &scheduler),
            queues: Mutex::new(Some(queues)),
            shell,
            pipeline,
            scheduler,
            operations,
        }
    }

    /// Starts the tasks, unless they run already.
    pub(crate) fn attach(&self, cluster: &Cluster) {
        let Self {
            shell, pipeline, ..
        } = self;
        if !shell.node.start(cluster) {
            return;
        }
        let queues = lock(&self.queues).take().expect("a node starts once");
        let store_task = shell.gateway.attach(cluster, pipeline.wake_on_delivery());
        let indexes = self.indexes.clone();
        let on_indexes = move || indexes.wake_tasks();
        let tasks: [BoxFuture<'static, ()>; _] = [
            Box::pin(shell.custody.clone().keep_custody()),
            Box::pin(pipeline.clone().claim_shards(queues.claims, on_indexes)),
            Box::pin(pipeline.clone().commit_batches(queues.commits)),
            Box::pin(pipeline.clone().load_records(queues.loads)),
            Box::pin(pipeline.clone().search_single_receipts(queues.searches)),
            Box::pin(pipeline.clone().scan_ranges(queues.scans)),
            Box::pin(self.scheduler.clone().fire_timers(queues.timers)),
            Box::pin(shell.node.clone().compare_clocks()),
            Box::pin(shell.shards.clone().evict()),
            Box::pin(self.monitor.clone().survey_backlogs()),
            Box::pin(self.monitor.clone().survey_job_notes()),
            Box::pin(self.monitor.clone().report()),
            Box::pin(self.indexes.clone().maintain_indexes()),
            Box::pin(self.limits.clone().admit_steps()),
            Box::pin(schedules::set_all(shell.clone())),
            Box::pin(self.feed.clone().maintain_feed()),
            Box::pin(self.feed.clone().run_handlers(shell.kinds.clone())),
        ];
        for task in tasks.into_iter().chain(store_task) {
            let ended = cluster.ended();
            cluster.spawn_supervised("a task of the entities", async move {
                tokio::select! {
                    biased;
                    () = task => {}
                    () = ended => {}
                }
            });
        }
    }

    /// The claim follows in the background, so a store that is down does not make shards move.
    fn acquire(&self, acquired: &[GainedShard]) {
        for gained in acquired {
            let hot = self.shell.gateway.decode_hot_records(&gained.state);
            let now = self.shell.node.now();
            let shard = self.shell.shards.get_or_insert(gained.owned.shard);
            shard.step(|shard| shard.acquire(gained.owned.epoch, hot, now));
            if gained.owned.shard == SHARD {
                self.shell.node.limits.want_all_rounds();
            }
        }
        let owned = self.shell.shards.matching(|shard| shard.epoch().is_some());
        self.shell.shards.owned.store(owned.len(), Relaxed);
    }

    /// The leader waits for this for at most `prepare_timeout`.
    async fn await_tries(&self, owned: OwnedShard) {
        let node = &self.shell.node;
        if let Some(until) = node.departure(owned) {
            let left = until.since(node.environment().now());
            let ended = self.scheduler.running.await_tries(owned.shard);
            let grace = left.saturating_sub(DEPARTURE_MARGIN);
            node.environment().timeout(grace, ended).await;
        }
    }

    /// To be called once the shard has drained. `None` if there is nothing to send.
    fn export_hot_records(&self, owned: OwnedShard) -> Option<Bytes> {
        let shards = self.shell.shards.owned.load(Relaxed).max(1);
        let shard = self.shell.shards.get(owned.shard).ok()?;
        let records = shard.step(|shard| {
            (shard.epoch() == Some(owned.epoch)).then(|| shard.hot_records(shards))
        })?;
        (!records.is_empty()).then(|| self.shell.gateway.encode_hot_records(records))
    }

    async fn serve(&self, call: &mut ServiceRequest) -> Result<Bytes, Error> {
        let owned = OwnedShard {
            shard: call.guard.shard(),
            epoch: call.guard.epoch(),
        };
        let unreadable = |_| Error::coded(Code::UnknownCall);
        let (message, rest) = postcard::take_from_bytes(&call.body).map_err(unreadable)?;
        // A call that is addressed to a shard has no key, and must not create the empty key's entity in that shard.
        if call.key.is_empty()
            && !matches!(
                message,
                Call::Page(_)
                    | Call::Operate(_)
                    | Call::Feed(_)
                    | Call::FailingTimers(_)
                    | Call::Index(_)
                    | Call::Limits(_)
                    | Call::Wake(_)
                    | Call::Top
                    | Call::Inspect(
                        Inspect::Scan(_) | Inspect::Jobs(_) | Inspect::Keys(..) | Inspect::Kinds
                    )
            )
            && call.cluster.shard_of(b"") != Some(owned.shard)
        {
            return Err(Error::invalid("the call has no key"));
        }
        match message {
            Call::Ask {
                name: FOLLOW_MESSAGE,
                message,
                ..
            } => {
                let follow = postcard::from_bytes(message).map_err(unreadable)?;
                Box::pin(self.serve_subscriber(&call.guard, &call.key, follow, false)).await
            }
            Call::Follow(follow) => {
                Box::pin(self.serve_subscriber(&call.guard, &call.key, follow, true)).await
            }
            Call::Inspect(inspect) => {
                Box::pin(self.inspector.inspect(owned, &call.key, inspect)).await
            }
            Call::Index(index) => Box::pin(self.indexes.serve_index(owned, index)).await,
            Call::Limits(call) => Box::pin(self.limits.serve_limits(owned, call)).await,
            Call::Feed(read) => Box::pin(self.feed.serve_reader(&call.guard, read)).await,
            Call::JobOutcome { kind, job, wait } => {
                self.shell.kinds.by_name(&kind)?;
                let entity = RecordKey::checked(&kind, &call.key)?;
                Ok(encode(
                    &Box::pin(self.await_outcome(&call.guard, &entity, &job, wait)).await?,
                ))
            }
            Call::CanRun(work) => Ok(encode(
                &Box::pin(self.scheduler.can_run(owned, &work)).await?,
            )),
            Call::StartRun(start) => Box::pin(self.start_run(owned, &call.key, *start))
                .await
                .map(|()| Bytes::new()),
            Call::Top => {
                let node = &self.shell.node;
                Ok(encode(&NodeTop {
                    node: node.name().clone(),
                    are_keys_secret: node.traffic.are_keys_secret(),
                    tally: node.traffic.busiest(node.environment().now()),
                }))
            }
            Call::Wake(wake) => {
                self.shell.shards.wake(wake);
                Ok(Bytes::new())
            }
            Call::Ask {
                name,
                message,
                identity,
                chain,
            } => {
                let handler = self.shell.kinds.handler(name)?;
                let trace = Trace::begin(|| {
                    Handler::new(Source::Call, &handler.kind, name).on(&call.key, 1)
                });
                let entity = (&*handler.kind, &*call.key);
                let span = WorkSpan::new(&self.shell.node, Work::Call(name), entity, 1);
                let request = Request {
                    owned,
                    key: std::mem::take(&mut call.key),
                    identity,
                    chain,
                    time_left: call.time_left,
                    timer: None,
                    duty: None,
                };
                let message = Asked {
                    bytes: message,
                    form: Form::split(rest).1,
                    adds_form: self.shell.gateway.is_upgraded(),
                };
                let start = || Some(handler.handle.call(message));
                let outcome = span
                    .around(self.shell.execute(request, &trace, start))
                    .await;
                match &outcome {
                    Ok(Outcome::New(Returned::Failure(_))) => {
                        span.end(Err::<(), _>("its handler returned an error"));
                    }
                    outcome => span.end(outcome.as_ref()),
                }
                let (Outcome::New(Returned::Success(reply) | Returned::Failure(reply))
                | Outcome::Replayed(reply)) = outcome?;
                // Only a caller that has given a form can read one.
                Ok(match message.form {
                    Some(_) => reply,
                    None => reply.slice_ref(Form::split(&reply).0),
                })
            }
            Call::Probe(entity) => {
                let shard = self.shell.shards.get(owned.shard)?;
                Ok(encode(&shard.step(|shard| shard.calls_of(&entity))))
            }
            // Boxed, to keep the future of every call small.
            Call::Get(kind) => {
                let content =
                    Box::pin(self.inspector.replace(owned, &kind, &call.key, None)).await?;
                Ok(with_heads(&content, vec![content.head.as_deref()]))
            }
            Call::Put(kind, content) => {
                Box::pin(
                    self.inspector
                        .replace(owned, &kind, &call.key, Some(content)),
                )
                .await
                .map(|_| Bytes::new())
            }
            Call::Page(after) => {
                let page = Box::pin(self.inspector.page(owned, after)).await?;
                let heads = page
                    .entities
                    .iter()
                    .map(|(_, content)| content.as_ref().ok()?.head.as_deref());
                Ok(with_heads(&page, heads.collect()))
            }
            Call::Operate(operation) => {
                Box::pin(
                    self.operations
                        .operate(&call.cluster, owned.shard, operation),
                )
                .await
            }
            Call::FailingTimers(after) => {
                Ok(encode(&self.scheduler.timer_errors.failing(
                    Box::pin(self.inspector.page(owned, after)).await?,
                )))
            }
        }
    }
}

/// An operator who has named a key gets it back in the error, also if the node's log must not show it.
fn for_caller(error: Error, request: &ServiceRequest) -> Error {
    match postcard::from_bytes(&request.body) {
        Ok(Call::Get(_) | Call::Put(..) | Call::Inspect(_)) => with_key(error, &request.key),
        _ => error,
    }
}

/// Appends the head of each entity, which the encoding of its content leaves out.
fn with_heads(response: &impl serde::Serialize, heads: Vec<Option<&Head>>) -> Bytes {
    let heads = heads.into_iter().map(|head| head.map(Head::encode));
    encode(&(response, Vec::from_iter(heads)))
}
