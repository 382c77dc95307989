//! `--state`: durable state for the program, at a URL that each request carries. Also `--one-at-a-time`.
//!
//! | module | job |
//! | --- | --- |
//! | [`listener`] | accepts the program's requests on loopback |
//! | [`urls`] | finds the session of each URL |
//! | [`protocol`], [`query`] | parse a request into an [`operation`] |
//! | [`collections`] | carries out operations on maps, logs, messages and jobs |
//! | [`indexes`] | carries out operations on terms |
//! | [`steps`] | carries out operations on the steps and waits of a job |
//! | [`reply`], [`fault`] | turn the result into a response |
//! | [`find`] | answers queries |
//! | [`session`] | the transactions behind one URL |
//! | [`request`] | forwards a request, and commits before the response |
//! | [`background`] | posts timers, messages, jobs and requests for terms |
//! | [`changes`] | posts the pages of the feed |
//! | [`pace`] | decides when they may start |
//! | [`trace`] | their trace context |
//! | [`rejections`] | rejections of messages |
//! | [`calls`], [`causes`] | calls between entities, and what their keys are derived from |
//! | [`waits`], [`tail`] | wait for a commit or a job, and for a log to grow |
//! | [`outside`] | transactions outside any request |
//! | [`unsaved`] | lets those share commits |
//! | [`closing`] | lets those save when a hand-over closes WebSockets |
//! | [`slots`] | limits one key's requests in the program |
//! | [`serial`] | `--one-at-a-time` |
//! | [`store`] | the value of `--state` |

mod background;
mod calls;
mod causes;
mod changes;
mod closing;
mod collections;
mod detached;
mod due;
mod fault;
mod find;
pub(crate) mod fuzzing;
mod indexes;
mod job_protocol;
mod listener;
mod operation;
mod outside;
mod pace;
mod protocol;
mod query;
mod rejections;
mod reply;
mod request;
mod schedules;
mod serial;
mod session;
mod slots;
mod steps;
mod store;
mod tail;
mod trace;
mod unsaved;
mod urls;
mod waits;

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::upstream::extensions::SendOnce;
use clap::Args;
use funk::transport::BoxFuture;
use funk::{Builder, Cluster};
use funk_config::internal::seconds;
use funk_http::internal::identity::{CALL, REPEATED};
use funk_http::internal::proxy::{Application, Failure, Lent, Limiter, is_grpc};
use funk_http::{Body, ShardLayer};
use funk_state::Entities;
use funk_state::internal::blob::{BlobRef, Uploads, redacted};
use funk_state::internal::feed::with_discovery;
use funk_state::internal::rerun::with_reruns;
use funk_state::limits::MAX_RUNNING_JOBS;
use http::{HeaderName, Response};
use tokio::net::TcpListener;

use crate::error::StartError;
use crate::files::Files;
use crate::routing::{Routed, Routes, keyless, kinds};
use crate::upstream::client::parse_path;
use crate::upstream::{Guard, Upstream};
use background::Work;
use outside::Outside;
use pace::Pace;
use protocol::Handlers;
use request::Program;
use serial::Serial;
use slots::{Slots, slot_key};
use store::StoreUrl;
use urls::Urls;

/// Request header: the URL of the key's state.
const STATE: HeaderName = HeaderName::from_static("funk-state");
/// Request header: the name of the timer that has fired.
const TIMER: HeaderName = HeaderName::from_static("funk-timer");
/// Request header: the attempt of a timer, a message or a job, from 1.
const ATTEMPT: HeaderName = HeaderName::from_static("funk-attempt");
/// Request header: the time for which a timer fires, in seconds since 1970.
const PLANNED: HeaderName = HeaderName::from_static("funk-planned");
/// Request header of a job: 2 once all nodes store the errors of steps, and have races.
const STEPS: HeaderName = HeaderName::from_static("funk-steps");
/// Request header of a job whose steps may have transactions of their own (rule W13).
const TRIES: HeaderName = HeaderName::from_static("funk-tries");
/// Request header of a job that has begun: the version of its code at that time.
const JOB_VERSION: HeaderName = HeaderName::from_static("funk-job-version");
/// Request header of a job whose earlier attempts have stored something.
const REPLAY: HeaderName = HeaderName::from_static("funk-replay");
/// Request header: the name of the job that is to run.
const JOB: HeaderName = HeaderName::from_static("funk-job");
/// Request header: why the job has failed for good, percent-encoded.
const FAILURE: HeaderName = HeaderName::from_static("funk-failure");
/// Request header: the job is a run, and the body is its argument.
const RUN: HeaderName = HeaderName::from_static("funk-run");
/// Request header: the work is to begin a new trace, with a link to the one that `traceparent` names.
const TRACE_LINK: HeaderName = HeaderName::from_static("funk-trace-link");
/// Request header: what spans are to show in place of a key that may be secret.
const KEY_HASH: HeaderName = HeaderName::from_static("funk-key-hash");
/// Request header: the key's value, on routes with `state=inline` or `state=pipelined`.
const VALUE: HeaderName = HeaderName::from_static("funk-value");
/// On the state URL: where a reader is in a log, and which entity it stays with.
const CURSOR: HeaderName = HeaderName::from_static("funk-cursor");
/// Response header: a batch of operations.
const CHANGES: HeaderName = HeaderName::from_static("funk-changes");

/// The limit without `--timer-concurrency`.
const MAX_RUNNING_TIMERS: usize = 1_024;

#[derive(Args, Clone, Debug)]
pub(crate) struct StateArgs {
    /// Keep durable state for each key, at the URL in the request header `funk-state`: in the cluster's `log`, or at
    /// postgres://USER@HOST/DATABASE, with the password in PGPASSWORD
    #[arg(long, value_name = "STORE")]
    state: Option<StoreUrl>,
    /// Name of this installation, for nodes without lasting data directories: a new cluster with the same name takes over the database
    /// of the one before. Give staging another name
    #[arg(long, value_name = "NAME", requires = "state")]
    state_owner: Option<String>,
    /// Size from which --state log rejects growth, in MiB [default: 65536; without --data-dir 256, and at most 768]
    #[arg(long, value_name = "MIB", value_parser = state_limit)]
    state_limit: Option<usize>,
    /// Record all changes of --state in a feed, and keep so many MiB of them; for `funk state changes`, handlers and the archive
    #[arg(long, value_name = "MIB", value_parser = state_limit, requires = "state")]
    feed: Option<usize>,
    /// Path of the program to which timers of --state are posted; the kinds of routes default to /.funk, as with --inbox and --job
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "state")]
    pub(crate) timer: Option<String>,
    /// Path of the program to which durable messages are posted
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "state")]
    pub(crate) inbox: Option<String>,
    /// Kinds whose messages share commits. As with state=pipelined, their handlers get a value that may not be durable yet
    #[arg(
        long,
        value_name = "KIND,...",
        value_delimiter = ',',
        requires = "state"
    )]
    pipelined_inbox: Vec<funk_state::internal::blob::KindName>,
    /// Path of the program to which jobs are posted; each runs until its response ends
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "state")]
    pub(crate) job: Option<String>,
    /// Write a secret URL to this file, at which the program can begin transactions outside any request
    #[arg(long, value_name = "FILE", requires = "state")]
    state_url_file: Option<std::path::PathBuf>,
    /// Most timers and messages that are in the program at once [default: as many as leave workers for requests, up to 1024]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    timer_concurrency: Option<u16>,
    /// Most jobs that are in the program at once [default: as many as leave workers for requests, up to 1024]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_RUNNING_JOBS as i64))]
    job_concurrency: Option<u16>,
    /// How long an Idempotency-Key is remembered, with --state, in seconds; at least 30 are used
    #[arg(long, value_name = "SECONDS", default_value = "600", value_parser = seconds)]
    keep_idempotency_keys: Duration,
    /// Most requests for one key that are in the program at once, with --state; keep it below the number of the program's workers
    /// [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), requires = "state")]
    key_concurrency: Option<u16>,
    /// Request headers that identify a caller: a repeat with an Idempotency-Key gets the recorded response only if they are equal
    /// [default: all, except those that are known to change in a retry]
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "state"
    )]
    credential_headers: Vec<HeaderName>,
    /// Without --state: send a POST with an Idempotency-Key again if its outcome is unknown. For a program that recognises the key itself
    #[arg(long, conflicts_with = "state")]
    program_deduplicates: bool,
    /// If the cluster is new and its store is empty, serve no state until `funk state restore` has run
    #[arg(long, requires = "state")]
    await_restore: bool,
    /// Send the program one request at a time for each key; for programs with a store of their own
    #[arg(long, conflicts_with = "state")]
    one_at_a_time: bool,
    /// How long a request may keep its key locked, with --state or --one-at-a-time, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = lock_timeout)]
    lock_timeout: Duration,
}

impl StateArgs {
    /// `host` is that of `--upstream`. A name is not looked up.
    pub(crate) fn verify(&self, host: Option<&str>, routes: &Routes) -> Result<(), StartError> {
        let Some(store) = &self.state else {
            return Ok(());
        };
        routes.check_kinds().map_err(StartError::Setting)?;
        drop(store.open()?);
        check_local(host.filter(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()))?;
        let file = self.state_url_file.as_ref();
        file.map_or(Ok(()), |path| {
            crate::output_path::check("--state-url-file", path)
        })
    }
}

fn state_limit(text: &str) -> Result<usize, String> {
    let limit = text
        .parse()
        .ok()
        .filter(|mib| (1..=usize::MAX >> 20).contains(mib));
    limit.ok_or_else(|| "expected a number of MiB, at least 1".to_owned())
}

fn lock_timeout(text: &str) -> Result<Duration, String> {
    let timeout = Some(seconds(text)?).filter(|timeout| !timeout.is_zero());
    timeout.ok_or_else(|| "expected more than 0 seconds".to_owned())
}

/// What lies between the owner of a key and its program.
#[derive(Clone)]
pub(crate) struct State {
    upstream: Upstream,
    routes: Arc<Routes>,
    mode: Mode,
    program_deduplicates: bool,
}

#[derive(Clone)]
enum Mode {
    Concurrent,
    Serial(Arc<Serial>),
    Durable(Arc<Durable>),
}

struct Durable {
    entities: Entities,
    program: Arc<Program>,
    pace: Arc<Pace>,
}

impl State {
    /// `host` is that of `--upstream`, unless it is a unix socket. The listener is to be passed to [`start`](Self::start).
    pub(crate) async fn new(
        arguments: StateArgs,
        upstream: Upstream,
        routes: Arc<Routes>,
        host: Option<&str>,
        files: Arc<Files>,
    ) -> Result<(Self, Option<TcpListener>), StartError> {
        let Some(store) = arguments.state else {
            let mode = match arguments.one_at_a_time {
                true => Mode::Serial(Serial::new(arguments.lock_timeout)),
                false => Mode::Concurrent,
            };
            return Ok((
                Self {
                    upstream,
                    routes,
                    mode,
                    program_deduplicates: arguments.program_deduplicates,
                },
                None,
            ));
        };
        routes.check_kinds().map_err(StartError::Setting)?;
        let mut entities = store
            .open()?
            .await_restore(arguments.await_restore)
            .store_owner(arguments.state_owner.as_deref().unwrap_or_default())
            .timer_concurrency(
                arguments
                    .timer_concurrency
                    .map_or(MAX_RUNNING_TIMERS, usize::from),
            )
            .job_concurrency(
                arguments
                    .job_concurrency
                    .map_or(MAX_RUNNING_JOBS, usize::from),
            )
            .keep_idempotency_keys(arguments.keep_idempotency_keys);
        if let Some(mib) = arguments.state_limit {
            entities = entities.log_limit(mib << 20);
        }
        if !arguments.credential_headers.is_empty() {
            entities = entities.credential_headers(arguments.credential_headers);
        }
        check_local(host)?;
        let handlers = Handlers {
            timers: arguments.timer.is_some(),
            messages: arguments.inbox.is_some(),
            notices: arguments.inbox.is_some(),
            jobs: arguments.job.is_some(),
        };
        let (urls, listener) = Urls::bind(handlers, files).await?;
        let (asked, token) = (upstream.clone(), urls.proxy_token.clone());
        let discover = move || changes::discover(asked.clone(), token.clone());
        entities = with_discovery(entities, discover).feed(arguments.feed.unwrap_or(0) << 20);
        if let Some(path) = arguments.state_url_file {
            let failed = |error| {
                StartError::Setting(format!(
                    "--state-url-file: {} cannot be written: {error}",
                    path.display()
                ))
            };
            outside::publish(&path, urls.url(urls.secret).as_bytes()).map_err(failed)?;
        }
        let program = Arc::new(Program {
            upstream: upstream.clone(),
            urls,
            uploads: Uploads::default(),
            slots: arguments.key_concurrency.map(usize::from).map(Slots::new),
            timer_path: arguments.timer,
            inbox_path: arguments.inbox,
            pipelined_inboxes: arguments.pipelined_inbox,
            job_path: arguments.job,
            routes: routes.clone(),
            socket_guards: Arc::default(),
            routed: std::sync::OnceLock::new(),
            route_causes: causes::RouteCauses::default(),
            lock_timeout: arguments.lock_timeout,
        });
        let [timers, messages, jobs] = [(); 3].map(|()| program.clone());
        let pace = Arc::new(Pace {
            upstream: upstream.clone(),
            has_flag: [arguments.timer_concurrency, arguments.job_concurrency]
                .map(|limit| limit.is_some()),
            limiter: OnceLock::new(),
        });
        let (paced, indexes) = (pace.clone(), program.clone());
        let named = routes.clone();
        let entities = entities
            .blob_kinds(move || named.kinds())
            .blob_indexes(Arc::new(move |entity| {
                Box::pin(indexes.clone().ask_for_terms(entity))
            }))
            .pace(Box::new(move |kind| Box::pin(paced.clone().admit(kind))))
            .blobs(Arc::new(move |timer, name| {
                Box::pin(timers.clone().post(timer, Work::Timer(name)))
            }))
            .blob_inbox(Arc::new(move |message, body, by| {
                Box::pin(messages.clone().post_message(message, body, by))
            }))
            .blob_jobs(Arc::new(move |job, attempt| {
                Box::pin(jobs.clone().post(job, Work::Job(attempt)))
            }))
            .build();
        let mode = Mode::Durable(Arc::new(Durable {
            entities,
            program,
            pace,
        }));
        Ok((
            Self {
                upstream,
                routes,
                mode,
                program_deduplicates: false,
            },
            Some(listener),
        ))
    }

    pub(crate) fn install(&self, builder: Builder) -> Builder {
        match &self.mode {
            Mode::Durable(durable) => durable.entities.install(builder),
            _ => builder,
        }
    }

    /// Rule E6b: whether a request that may have taken effect can be handled once more.
    fn may_run_again(&self, request: &Lent<'_>) -> bool {
        let method = &request.head.method;
        match self.mode {
            // With a key it has a receipt.
            Mode::Durable(_) => method.is_safe() || request.shard.is_some(),
            _ => method.is_idempotent() || self.program_deduplicates,
        }
    }

    /// Makes timers, messages and jobs wait in the same queue as requests.
    pub(crate) fn share(&self, limiter: Option<&Arc<Limiter>>) {
        if let (Mode::Durable(durable), Some(limiter)) = (&self.mode, limiter) {
            durable.pace.limiter.get_or_init(|| limiter.clone());
        }
    }

    pub(crate) fn send_calls_through(&self, routed: &Arc<Routed>) {
        if let Mode::Durable(durable) = &self.mode {
            durable
                .program
                .routed
                .get_or_init(|| Arc::downgrade(routed));
        }
    }

    /// Has the WebSockets closed if the program may save then, and waits while it does.
    pub(crate) async fn await_saves(&self, close_sockets: impl FnOnce(), timeout: Duration) {
        if let Mode::Durable(durable) = &self.mode {
            let guards = &durable.program.socket_guards;
            guards.await_saves(close_sockets, timeout).await;
        }
    }

    /// Starts to serve the state URLs, and makes the layer serve logs as events.
    pub(crate) fn start(
        &self,
        cluster: &Cluster,
        listener: Option<TcpListener>,
        layer: ShardLayer,
    ) -> ShardLayer {
        let (Mode::Durable(durable), Some(listener)) = (&self.mode, listener) else {
            return layer;
        };
        let outside = Outside::new(
            cluster.clone(),
            durable.entities.clone(),
            durable.program.clone(),
        );
        cluster.spawn_supervised(
            "the server of the state URLs",
            listener::serve(durable.program.urls.clone(), listener, Arc::new(outside)),
        );
        durable.entities.serve_logs(layer)
    }
}

/// Forwards a request from the cluster to the program.
impl Application for State {
    fn is_nested(&self, head: &http::request::Parts) -> bool {
        calls::is_call(head)
    }

    fn lock_of(&self, request: &Lent<'_>) -> Option<bytes::Bytes> {
        let key = request.shard?.key();
        match &self.mode {
            Mode::Concurrent => None,
            Mode::Serial(_) => Some(key.clone()),
            Mode::Durable(_) => Some(slot_key(&self.routes.confirm_kind(request.head).ok()?, key)),
        }
    }

    fn rejected(&self, request: &Lent<'_>) -> Option<String> {
        let shard = request.shard?;
        let Mode::Durable(durable) = &self.mode else {
            return Some(redacted(shard.key()));
        };
        let kind = self.routes.confirm_kind(request.head).ok()?;
        BlobRef::new(&durable.entities, shard)
            .with_kind(kind)
            .count_shed()
    }

    fn answer<'a>(&'a self, mut request: Lent<'a>) -> BoxFuture<'a, Response<Body>> {
        request
            .shard
            .take_if(|shard| keyless::is_marked(request.head, shard));
        if let (Mode::Durable(durable), Some(shard)) = (&self.mode, request.shard)
            && calls::is_call(request.head)
        {
            let (program, entities) = (&durable.program, &durable.entities);
            let run = move |request| program.clone().serve_call(entities, shard.clone(), request);
            return Box::pin(with_reruns(entities, request.into_request(), run));
        }
        let kind = request
            .shard
            .map(|_| self.routes.confirm_kind(request.head));
        let kind = match kind.transpose() {
            Ok(kind) => kind.unwrap_or_default(),
            Err(rejection) => return Box::pin(std::future::ready(*rejection)),
        };
        if !self.may_run_again(&request) {
            if request.head.headers.contains_key(REPEATED) {
                let reason = "the request's first owner was lost, and it may have run there";
                let response =
                    Failure::Lost(reason.to_owned()).response(is_grpc(&request.head.headers));
                return Box::pin(std::future::ready(response));
            }
            request.head.extensions.insert(SendOnce);
        }
        let identity = request.head.headers.get(CALL).cloned();
        // The node that received the request may be of a release that does not know all these headers.
        self.upstream.client.filter.apply(&mut request.head.headers);
        kinds::add_header(&mut request.head.headers, &kind);
        match (&self.mode, request.shard) {
            (Mode::Durable(durable), None) => {
                Box::pin(durable.program.forward_keyless(&durable.entities, request))
            }
            (Mode::Durable(durable), Some(shard)) => {
                request
                    .head
                    .headers
                    .extend(identity.map(|identity| (CALL, identity)));
                let (program, entities) = (&durable.program, &durable.entities);
                let run = move |request| {
                    program
                        .clone()
                        .forward(entities, shard.clone(), kind.clone(), request)
                };
                Box::pin(with_reruns(entities, request.into_request(), run))
            }
            (Mode::Serial(serial), Some(shard)) => {
                let (serial, upstream) = (serial.clone(), self.upstream.clone());
                Box::pin(serial.forward(upstream, shard.clone(), request.into_request()))
            }
            (_, shard) => Box::pin({
                let guard = Guard::held(shard);
                self.upstream
                    .forward_head(request.head, request.body, guard, request.interim)
            }),
        }
    }
}

fn check_local(host: Option<&str>) -> Result<(), StartError> {
    if let Some(host) = host.filter(|host| !is_local(host)) {
        return Err(StartError::Setting(format!(
            "--state: the program reaches its state at 127.0.0.1, but --upstream {host} is no address of this machine. \
                 Run the proxy beside the program: on one machine, in one pod, or in the network of its container"
        )));
    }
    Ok(())
}

/// Whether the host has an address that can be bound here. That sends nothing.
fn is_local(host: &str) -> bool {
    let addresses = (host.trim_matches(['[', ']']), 0).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.any(|address| UdpSocket::bind(address).is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_machine_are_local() {
        assert!(is_local("127.0.0.1") && is_local("localhost"));
        assert!(!is_local("192.0.2.1"));
    }
}
