//! Probes the program, publishes its health, and logs each failure and each recovery once.

mod backoff;
mod probe;

use std::time::{Duration, Instant};

use clap::Args;
use funk::health::Effect;
use funk::{Cluster, Event, Events, NodeState, Notice};
use funk_config::internal::seconds;

use crate::upstream::Upstream;
use crate::upstream::client::parse_ready;
use crate::upstream::health::Fault;
use backoff::Backoff;
use probe::Prober;

/// Interval between two probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// How `funk proxy` judges its program.
#[derive(Args, Clone, Debug)]
pub(crate) struct HealthArgs {
    /// Path of the program that responds with 2xx while it is ready to own shards, or grpc[:SERVICE] for the gRPC health check
    /// (default: it is ready while it accepts connections and does not hang)
    #[arg(long, value_name = "PATH", value_parser = parse_ready)]
    ready: Option<String>,
    /// The program hangs if it reacts to no request and no probe for this long, in seconds. If it handles one request at a time,
    /// set this above its slowest request
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    hang_timeout: Duration,
}

/// Starts to monitor the program, for as long as the node runs. `deadline` is the longest that a request may take.
/// The node is not ready before `routes` has completed.
pub(crate) fn monitor(
    cluster: &Cluster,
    program: Upstream,
    arguments: HealthArgs,
    deadline: Duration,
    routes: impl Future<Output = ()> + Send + 'static,
) {
    cluster.set_condition(
        "program",
        Effect::NotReady,
        Some(format!("the program at {program} has not responded yet")),
    );
    let (health, leaving) = (program.health.clone(), leaving(cluster.events()));
    tokio::spawn(async move {
        leaving.await;
        health.is_leaving.send_replace(true);
    });
    let prober = Prober {
        program,
        arguments,
        deadline,
    };
    cluster.spawn_supervised(
        "the task that probes the program",
        run(cluster.clone(), prober, routes),
    );
}

async fn run(cluster: Cluster, prober: Prober, routes: impl Future<Output = ()>) {
    let mut routes = Some(routes);
    let (program, health) = (&prober.program, &*prober.program.health);
    let mut backoff = Backoff::default();
    loop {
        let before = health.fault.borrow().clone();
        let is_first = health.may_own_shards.borrow().is_none();
        let mut fault = match is_first {
            true => prober.first_probe().await.err(),
            false => prober.probe(before.as_ref()).await.err(),
        };
        if !matches!(fault, Some(Fault::Down(_))) {
            // A request may have seen a restart between two probes.
            let was_refused = health.traffic().refused_since.take().is_some();
            if was_refused && before.is_none() {
                fault = Some(Fault::Down("it refused a connection".to_owned()));
            }
        }
        if let Some(routes) = routes.take_if(|_| fault.is_none()) {
            routes.await;
        }
        if fault.is_none() && (is_first || before.is_some()) {
            prober.try_probing_workers().await;
        }
        let wait = match &fault {
            Some(fault) => {
                backoff.unhealthy(Instant::now(), matches!(fault, Fault::Down(_)));
                None
            }
            None => Some(backoff.healthy(Instant::now())),
        };
        cluster.set_condition(
            "program",
            Effect::NotReady,
            fault
                .as_ref()
                .map(|fault| format!("the program at {program} {fault}")),
        );
        health
            .may_own_shards
            .send_replace(Some(wait == Some(Duration::ZERO)));
        match (&before, &fault) {
            _ if *health.is_leaving.borrow() => {}
            (None, Some(fault)) => {
                tracing::warn!(
                    "the program at {program} {fault}; this node is not ready until the program is healthy"
                );
            }
            (Some(_), None) => match wait.filter(|wait| !wait.is_zero()) {
                Some(wait) => tracing::info!(
                    "the program at {program} is healthy, and gets shards if it stays so for {wait:?}"
                ),
                None => tracing::info!("the program at {program} is healthy"),
            },
            _ => {}
        }
        health.fault.send_replace(fault);
        tokio::select! {
            () = health.refusal.notified() => {}
            () = tokio::time::sleep(PROBE_INTERVAL) => {}
        }
    }
}

async fn leaving(mut events: Events) {
    while let Some(notice) = events.next().await {
        if let Notice::Event(Event::StateChanged { to, .. }) = notice
            && to == NodeState::Stopping
        {
            return;
        }
    }
}
