//! Compares the node's wall clock with those of its peers, and gives entities the time of the majority (rule E20).

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use funk::health::Effect;
use funk::internal::extension::Extension;
use funk::runtime::Environment;
use funk::status::MemberStatus;
use funk::transport::{BoxFuture, Stream};
use funk::{Cluster, MemberKind, MemberState, NodeId, Role, ServiceError, ServiceRequest};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Node;
use crate::engine::clock::{Reading, agree, is_confirmed, next_estimate};
use crate::mutants::{Mutant, mutated};

/// A stream to this extension returns two big-endian `i64`: the wall clock and the estimate, in milliseconds since 1970.
const EXTENSION: &str = "funk.clock";
/// In place of an estimate before the first comparison.
const UNKNOWN: i64 = i64::MIN;
/// Bounds the requests of each node, whatever the size of the cluster.
const MAX_PANEL: usize = 7;
/// Also bounds the error of a reading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two comparisons while the majority confirms the node's clock, and otherwise.
const COMPARE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Clock {
    environment: Environment,
    /// The majority's time minus the lease clock, which never steps.
    estimate: AtomicI64,
    /// How far a simulation has advanced all wall clocks. Readings leave it out, so that it is not taken for an error.
    skipped_ms: AtomicI64,
}

impl Clock {
    pub(super) fn new(cluster: &Cluster) -> Arc<Self> {
        let clock = Arc::new(Self {
            environment: cluster.environment().clone(),
            estimate: AtomicI64::new(UNKNOWN),
            skipped_ms: AtomicI64::new(0),
        });
        cluster.extend(EXTENSION, clock.clone());
        clock
    }

    pub(crate) fn set_skipped_ms(&self, skipped: i64) {
        self.skipped_ms.store(skipped, Relaxed);
    }

    fn lease_ms(&self) -> i64 {
        (self.environment.now().0 / 1_000_000) as i64
    }

    fn estimate(&self) -> Option<i64> {
        Some(self.estimate.load(Relaxed)).filter(|estimate| *estimate != UNKNOWN)
    }

    /// Since 1970.
    fn read(&self) -> Reading {
        Reading {
            wall: (self.environment.wall_nanos() / 1_000_000) as i64
                - self.skipped_ms.load(Relaxed),
            estimate: self
                .estimate()
                .map(|estimate| estimate.saturating_add(self.lease_ms())),
        }
    }

    /// Milliseconds since 1970: the wall clock, or the estimate if the two disagree.
    pub(super) fn now_ms(&self) -> u64 {
        let Reading { wall, estimate } = self.read();
        let better = estimate
            .filter(|&estimate| !agree(wall, estimate) && !mutated(Mutant::OwnClockTrusted));
        better
            .unwrap_or(wall)
            .saturating_add(self.skipped_ms.load(Relaxed))
            .max(0) as u64
    }

    /// How far the wall clock is ahead, if it is not used.
    fn error_ms(&self) -> Option<i64> {
        let Reading { wall, estimate } = self.read();
        estimate
            .filter(|&estimate| !agree(wall, estimate))
            .map(|estimate| wall.saturating_sub(estimate))
    }

    /// A node that starts with a wrong clock must find that out before its first shard.
    pub(crate) async fn compare_once(&self, cluster: &Cluster) {
        if self.estimate().is_none() {
            self.compare(cluster).await;
        }
    }

    /// Updates the estimate. Returns whether a majority confirms the node's own clock.
    async fn compare(&self, cluster: &Cluster) -> bool {
        let Some(panel) = panel(cluster) else {
            return false;
        };
        let own = self.read().wall - self.lease_ms();
        let mut queries: FuturesUnordered<_> = panel
            .iter()
            .filter(|member| !matches!(member.state, MemberState::Failed | MemberState::Left))
            .map(|member| {
                self.environment
                    .timeout(RESPONSE_TIMEOUT, self.query(cluster, &member.node))
            })
            .collect();
        let mut readings = Vec::new();
        while !is_confirmed(own, &readings, panel.len())
            && let Some(reading) = queries.next().await
        {
            readings.extend(reading.flatten());
        }
        if let Some(estimate) = next_estimate(self.estimate(), &readings, panel.len()) {
            self.estimate.store(estimate, Relaxed);
        }
        panel.is_empty() || is_confirmed(own, &readings, panel.len())
    }

    /// Relative to the lease clock.
    async fn query(&self, cluster: &Cluster, node: &NodeId) -> Option<Reading> {
        let sent = self.lease_ms();
        let mut stream = cluster
            .open_stream(node, EXTENSION, Bytes::new())
            .await
            .ok()?;
        let wall = stream.recv.read_i64().await.ok()?;
        let estimate = stream.recv.read_i64().await.ok()?;
        let received = self.lease_ms();
        let relative = |time: i64| time.saturating_sub(sent.midpoint(received));
        // After a pause of this process, the response is seen before the timeout.
        (received - sent <= RESPONSE_TIMEOUT.as_millis() as i64).then(|| Reading {
            wall: relative(wall),
            estimate: (estimate != UNKNOWN).then(|| relative(estimate)),
        })
    }
}

/// The nodes whose clocks count, voters first. `None` until this node has joined.
fn panel(cluster: &Cluster) -> Option<Vec<MemberStatus>> {
    let mut members = cluster.status().members;
    members.iter().find(|member| member.role == Role::Leader)?;
    let votes = |member: &MemberStatus| matches!(member.role, Role::Leader | Role::Follower);
    members.retain(|member| {
        let is_gone =
            matches!(member.state, MemberState::Failed | MemberState::Left) && !votes(member);
        member.kind != MemberKind::NonMember && !is_gone
    });
    members.sort_by_key(|member| !votes(member));
    members.truncate(MAX_PANEL);
    Some(members)
}

impl Extension for Clock {
    fn call(self: Arc<Self>, _: ServiceRequest) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async { Err("this service takes no calls".into()) })
    }

    fn stream(self: Arc<Self>, _: Bytes, mut stream: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Reading { wall, estimate } = self.read();
            let response = [wall, estimate.unwrap_or(UNKNOWN)].map(i64::to_be_bytes);
            let respond = async {
                stream.send.write_all(response.as_flattened()).await?;
                stream.send.shutdown().await
            };
            self.environment.timeout(RESPONSE_TIMEOUT, respond).await;
        })
    }
}

impl Node {
    pub(crate) async fn compare_clocks(self: Arc<Self>) {
        let mut due = self.environment().now();
        while let Ok(cluster) = self.cluster() {
            let is_due = self.environment().now() >= due || self.clock().error_ms().is_some();
            if is_due && self.clock().compare(&cluster).await {
                due = self.environment().now() + COMPARE_INTERVAL;
            }
            let reason = self.clock().error_ms().map(|error| {
                format!(
                    "the wall clock is {} s {} the cluster's time, which entities follow instead; check NTP on this machine",
                    error.unsigned_abs() / 1_000,
                    if error > 0 { "ahead of" } else { "behind" }
                )
            });
            if cluster.set_condition("clock", Effect::Warning, reason.clone()) {
                match reason {
                    Some(reason) => tracing::warn!(node = %self.name(), "{reason}"),
                    None => {
                        tracing::info!(node = %self.name(), "the wall clock agrees with the cluster again")
                    }
                }
            }
            self.environment().sleep(RETRY_INTERVAL).await;
        }
        // The node has stopped, which ends this task.
        std::future::pending().await
    }
}
