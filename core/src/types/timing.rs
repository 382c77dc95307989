//! [`Timing`]: the protocol's timeouts and intervals, adaptive, preset or custom, and the checks between them.
//!
//! The checks are those of section 4 in `docs/internals/protocol.md`. Each is there because something was seen to fail without
//! it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::timeout_scale::TimeoutScale;

/// The protocol's timeouts and intervals. Start from [`auto`](Self::auto), which adapts to the network, or from a preset:
/// [`lan`](Self::lan) (the default), [`fast`](Self::fast) or [`wan`](Self::wan).
#[doc(alias = "Timeouts")]
#[derive(Clone, PartialEq, Debug)]
pub struct Timing {
    /// Interval of raft heartbeats.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Maximum election timeout, which is also the length of raft's own leader lease.
    pub election_max: Duration,
    /// How often a leader without a quorum checks whether it should step down (rule L6).
    pub quorum_loss_probe: Duration,
    /// `B`: how long a leader may act after it sent a heartbeat that a quorum acknowledged (rule L3).
    pub leader_bound: Duration,
    /// Interval of the leader's pings, which renew the leases.
    pub ping: Duration,
    /// `L`: length of a lease (rule L1). A dead node's shards are served again after about this time.
    pub lease: Duration,
    /// How long a node may leave the leader's pings unanswered before the leader considers it dead.
    pub dead_after: Duration,
    /// `e`: maximum error of any machine's clock rate, as a fraction from 0 to 0.1. The default 0.01 is 1 %.
    pub clock_error: f64,
    /// How long the leader waits for further deaths, to handle them in one change of the shard map (rule M4).
    pub settle_deaths: Duration,
    /// How long the leader waits for further joins, to handle them in one change of the shard map (rule M4).
    pub settle_joins: Duration,
    /// How long a live node may take to *apply* a new shard map before it counts as silent (rule L5).
    pub ack_timeout: Duration,
    /// How long the leader waits for the requests on a shard that is to move. After that the shard stays, and the move
    /// is tried again later (rule P4). Counts as twice the configured `heartbeat` if it is shorter.
    pub drain_timeout: Duration,
    /// Timeout of one call of the [`acquire`](crate::Service::acquire) hook.
    pub acquire_timeout: Duration,
    /// How long a voter is silent before it is replaced (rule M2). Counts as `dead_after` if it is shorter.
    pub replace_after: Duration,
    /// How long a member is dead before it is forgotten (rule M2). Longer than `replace_after`.
    pub stale_after: Duration,
    /// How long a node's services may be unready before it loses its shards (rule M10).
    pub unready_after: Duration,
    /// Interval of gossip probes. Counts as 10 ms if it is shorter.
    pub gossip_probe: Duration,
    /// How long gossip suspects a node before it declares it failed. Counts as one probe interval if it is shorter.
    pub gossip_suspect: Duration,
    /// Whether the nodes measure round trips and disk latency, and scale these durations to match.
    pub adaptive: bool,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Maximum value of [`Timing::clock_error`].
pub const MAX_CLOCK_ERROR: f64 = 0.1;
/// Minimum for [`Timing::with_failover`].
pub const MIN_FAILOVER: Duration = ms(200);
/// Maximum for [`Timing::with_failover`].
pub const MAX_FAILOVER: Duration = ms(60_000);
/// Allowance for one round trip within a data centre, in the relations that need one.
const ROUND_TRIP: Duration = ms(4);
/// Shortest interval of gossip probes, or the machine would spin.
pub(crate) const MIN_PROBE: Duration = ms(10);

/// Members try to contact lost peers more than once in this many probe intervals, and transports reconnect within a second.
const DISCOVERY_PROBES: u32 = 15;

impl Timing {
    /// How long a node that could lead alone looks for a cluster that knows it (rules B5 and P6a). No peer can find a node at
    /// a new address, so such a node only waits for its own seeds.
    pub(crate) fn discovery_duration(&self, has_seeds: bool, is_new_addr: bool) -> Duration {
        match (has_seeds, is_new_addr) {
            (false, true) => Duration::ZERO,
            (true, true) => self.gossip_suspect,
            (_, false) => self.gossip_probe * DISCOVERY_PROBES,
        }
    }

    /// For nodes in one data centre. This is the default. A dead node's shards are served again after about 0.35 s.
    pub const fn lan() -> Self {
        Self {
            heartbeat: ms(20),
            election_min: ms(60),
            election_max: ms(120),
            quorum_loss_probe: ms(240),
            leader_bound: ms(120),
            ping: ms(20),
            lease: ms(340),
            dead_after: ms(120),
            clock_error: 0.01,
            settle_deaths: ms(20),
            settle_joins: ms(200),
            ack_timeout: ms(300),
            drain_timeout: ms(5_000),
            acquire_timeout: ms(5_000),
            replace_after: ms(10_000),
            stale_after: ms(300_000),
            unready_after: ms(5_000),
            gossip_probe: ms(200),
            gossip_suspect: ms(1_000),
            adaptive: false,
        }
    }

    /// Adapts to the network, the disks and pauses of nodes. It starts with the durations of [`lan`](Self::lan). The leader
    /// lengthens them up to 32 times if responses are slow and up to 8 times after a pause, or halves them if all is fast and
    /// steady.
    pub const fn auto() -> Self {
        Self {
            adaptive: true,
            ..Self::lan()
        }
    }

    /// Sets leases, elections and failure detection so that a dead node's shards are served again after about `failover`. In
    /// return, a node that pauses for up to a quarter of `failover` keeps its lease.
    ///
    /// The result is not [`adaptive`](Self::adaptive). Give all nodes the same value.
    ///
    /// ```
    /// # use std::time::Duration;
    /// // Rides out pauses of half a second.
    /// let timing = funk::Timing::lan().with_failover(Duration::from_secs(3))?;
    /// # Ok::<(), funk::timing::TimingError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// `failover` is less than [`MIN_FAILOVER`] or more than [`MAX_FAILOVER`].
    pub fn with_failover(self, failover: Duration) -> Result<Self, TimingError> {
        let allowed = failover.clamp(MIN_FAILOVER, MAX_FAILOVER);
        if failover != allowed {
            return Err(TimingError {
                key: "failover",
                value: Bound::Span(failover),
                allowed: Bound::Span(allowed),
                why: "from 0.2 to 60 seconds",
            });
        }
        // The proportions of `lan`. Messages are no rarer than with `wan`: that would only slow down starts and hand-overs.
        let (lan, wan) = (Self::lan(), Self::wan());
        let scaled = |duration: Duration| {
            ms((duration.as_millis() * failover.as_millis() / lan.lease.as_millis()) as u64)
        };
        let heartbeat = scaled(lan.heartbeat).min(wan.heartbeat);
        let replace_after = self.replace_after.max(failover * 3);
        Ok(Self {
            heartbeat,
            election_min: scaled(lan.election_min),
            election_max: scaled(lan.election_max),
            quorum_loss_probe: scaled(lan.quorum_loss_probe),
            leader_bound: scaled(lan.leader_bound).max(heartbeat * 3 + ms(12)),
            ping: heartbeat,
            lease: scaled(lan.lease),
            dead_after: scaled(lan.dead_after),
            settle_deaths: scaled(lan.settle_deaths).min(wan.settle_deaths),
            settle_joins: scaled(lan.settle_joins).min(wan.settle_joins),
            ack_timeout: scaled(lan.ack_timeout),
            replace_after,
            stale_after: self.stale_after.max(replace_after.saturating_add(failover)),
            gossip_probe: scaled(lan.gossip_probe).min(wan.gossip_probe),
            gossip_suspect: scaled(lan.gossip_suspect).min(wan.gossip_suspect.max(failover)),
            adaptive: false,
            ..self
        })
    }

    /// Raises durations that are too short to work. [`check`](Self::check) must keep accepting them for compatibility.
    pub(crate) fn with_floors(self) -> Self {
        // Otherwise a node would not look for its cluster before it forms another (rules B5 and P6a).
        let gossip_probe = self.gossip_probe.max(MIN_PROBE);
        Self {
            gossip_probe,
            gossip_suspect: self.gossip_suspect.max(gossip_probe),
            // Otherwise a leader would abandon every drain before it can finish, and retry at once (rule P4).
            drain_timeout: self.drain_timeout.max(self.heartbeat * 2),
            ..self
        }
    }

    /// This timing at another scale. The timeouts for application code and for replacing and forgetting nodes are not scaled.
    pub(crate) fn at(&self, scale: TimeoutScale) -> Self {
        let heartbeat = scale.stretch(self.heartbeat);
        Self {
            heartbeat,
            election_min: scale.stretch(self.election_min),
            election_max: scale.stretch(self.election_max),
            quorum_loss_probe: scale.stretch(self.quorum_loss_probe),
            leader_bound: scale.stretch(self.leader_bound).max(heartbeat * 3 + ms(12)),
            ping: scale.stretch(self.ping),
            lease: scale.stretch(self.lease),
            dead_after: scale.stretch(self.dead_after),
            settle_deaths: scale.stretch(self.settle_deaths),
            settle_joins: scale.stretch(self.settle_joins),
            ack_timeout: scale.stretch(self.ack_timeout),
            gossip_probe: scale.stretch(self.gossip_probe),
            gossip_suspect: scale.stretch(self.gossip_suspect),
            ..self.clone()
        }
    }

    /// For a quiet network and machines that do not stall: about half the times of [`lan`](Self::lan).
    pub const fn fast() -> Self {
        Self {
            heartbeat: ms(10),
            election_min: ms(30),
            election_max: ms(60),
            quorum_loss_probe: ms(120),
            leader_bound: ms(42),
            ping: ms(10),
            lease: ms(170),
            dead_after: ms(70),
            settle_deaths: ms(10),
            settle_joins: ms(100),
            ack_timeout: ms(150),
            gossip_probe: ms(100),
            gossip_suspect: ms(500),
            ..Self::lan()
        }
    }

    /// For nodes in different regions: up to ten times the times of [`lan`](Self::lan).
    pub const fn wan() -> Self {
        Self {
            heartbeat: ms(200),
            election_min: ms(600),
            election_max: ms(1_200),
            quorum_loss_probe: ms(2_400),
            leader_bound: ms(1_200),
            ping: ms(200),
            lease: ms(3_400),
            dead_after: ms(1_200),
            settle_deaths: ms(200),
            settle_joins: ms(2_000),
            ack_timeout: ms(3_000),
            drain_timeout: ms(20_000),
            acquire_timeout: ms(20_000),
            replace_after: ms(30_000),
            gossip_probe: ms(1_000),
            gossip_suspect: ms(5_000),
            ..Self::lan()
        }
    }

    /// The times that other nodes must know in order to wait for the leases that this node grants, and for its own.
    pub const fn lease_spans(&self) -> LeaseSpans {
        LeaseSpans {
            leader_bound: self.leader_bound,
            lease: self.lease,
        }
    }

    /// Lengthens a duration so that it has passed on every machine's clock: `d* = d * (1 + e) / (1 - e)`.
    #[doc(alias = "with_clock_error")]
    pub fn starred(&self, duration: Duration) -> Duration {
        duration.mul_f64((1.0 + self.clock_error) / (1.0 - self.clock_error))
    }

    /// Checks the values against each other, and returns all errors at once.
    pub fn check(&self) -> Result<(), Vec<TimingError>> {
        let mut errors = Vec::new();
        let mut need =
            |key: &'static str, value: Duration, at_least: Duration, why: &'static str| {
                if value < at_least {
                    errors.push(TimingError {
                        key,
                        value: Bound::Span(value),
                        allowed: Bound::Span(at_least),
                        why,
                    });
                }
            };
        let tick = ms(1);
        need(
            "heartbeat",
            self.heartbeat,
            tick,
            "raft counts in milliseconds",
        );
        need("ping", self.ping, tick, "the engine's timers are no finer");
        need(
            "election_min",
            self.election_min,
            self.heartbeat * 2,
            "two heartbeats: one may be lost",
        );
        need(
            "election_max",
            self.election_max,
            self.election_min + tick,
            "elections need a range to be drawn from",
        );
        need(
            "quorum_loss_probe",
            self.quorum_loss_probe,
            self.election_max * 2,
            "2 x election_max (rule L6)",
        );
        need(
            "leader_bound",
            self.leader_bound,
            self.heartbeat * 3 + ms(12),
            "3 x heartbeat + 12 ms, or recovery fails after a heal",
        );
        need(
            "lease",
            self.lease,
            self.ping * 5 + ms(20),
            "5 x ping + 20 ms, or leases expire when a few pings are lost",
        );
        let election = self.election_max * 2;
        let rounds = ROUND_TRIP * 4;
        need(
            "lease",
            self.lease,
            self.ping * 2 + election + rounds,
            "2 x ping + 2 x election_max + 16 ms, or survivors pause when a leader dies",
        );
        need(
            "dead_after",
            self.dead_after,
            self.ping * 3,
            "3 x ping: two may be lost",
        );
        need(
            "ack_timeout",
            self.ack_timeout,
            self.heartbeat * 2,
            "2 x heartbeat: a follower learns of a commit with the next one",
        );
        need(
            "stale_after",
            self.stale_after,
            self.replace_after.saturating_add(tick),
            "longer than replace_after: a member is replaced before it is forgotten",
        );
        if !(0.0..=MAX_CLOCK_ERROR).contains(&self.clock_error) {
            errors.push(TimingError {
                key: "clock_error",
                value: Bound::Fraction(self.clock_error),
                allowed: Bound::Fraction(MAX_CLOCK_ERROR),
                why: "a fraction from 0 to 0.1",
            });
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(errors)
        }
    }
}

/// How long nodes may keep serving after a leader has lost its quorum.
///
/// The leader sends these times with its grants and writes them to the log, so that nodes need not be configured alike
/// (rules L1 and L4).
#[doc(alias = "LeaseDurations")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LeaseSpans {
    /// `B`: how long the leader itself may keep acting. See [`Timing::leader_bound`].
    #[serde(with = "nanos")]
    pub leader_bound: Duration,
    /// `L`: how long a node may serve under a grant, from the timestamp that the grant echoes. See [`Timing::lease`].
    #[serde(with = "nanos")]
    pub lease: Duration,
}

/// Durations on the wire: in nanoseconds, at most 584 years, so that a sum of a few cannot overflow.
pub(crate) mod nanos {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
        u64::try_from(duration.as_nanos())
            .unwrap_or(u64::MAX)
            .serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_nanos)
    }
}

impl LeaseSpans {
    /// The shorter of each duration: a promise of the result exceeds neither input.
    pub fn shortest(self, other: Self) -> Self {
        Self {
            leader_bound: self.leader_bound.min(other.leader_bound),
            lease: self.lease.min(other.lease),
        }
    }

    /// The longer of each duration: a wait for the result covers both inputs.
    pub fn longest(self, other: Self) -> Self {
        Self {
            leader_bound: self.leader_bound.max(other.leader_bound),
            lease: self.lease.max(other.lease),
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::lan()
    }
}

/// A value, or the limit for one, in a [`TimingError`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Bound {
    /// A duration.
    Span(Duration),
    /// A fraction.
    Fraction(f64),
}

impl Bound {
    /// The bound in words, as the limit that `value` breaks.
    pub(crate) fn as_limit(self, value: Self) -> String {
        match (self, value) {
            (Bound::Span(limit), Bound::Span(value)) if value <= limit => {
                format!("at least {self}")
            }
            _ => format!("at most {self}"),
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bound::Span(duration) => write!(f, "{duration:?}"),
            Bound::Fraction(fraction) => write!(f, "{fraction}"),
        }
    }
}

/// A value in [`Timing`] that does not fit the others.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
#[error("timing: {key} is {value}, but must be {}: {why}", .allowed.as_limit(self.value))]
pub struct TimingError {
    /// Name of the field.
    pub key: &'static str,
    /// The value that was given.
    pub value: Bound,
    /// The nearest value that is allowed.
    pub allowed: Bound,
    /// The rule that the value breaks, and the reason for it.
    pub why: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_hold_every_relation() {
        for timing in [Timing::fast(), Timing::lan(), Timing::wan(), Timing::auto()] {
            assert_eq!(timing.check(), Ok(()));
            assert_eq!(timing.clone().with_floors(), timing);
        }
    }

    #[test]
    fn every_pace_keeps_every_relation_between_the_times() {
        for scale in crate::types::timeout_scale::STEPS {
            assert_eq!(Timing::auto().at(scale).check(), Ok(()), "{scale}");
        }
    }

    #[test]
    fn every_failover_keeps_every_relation_and_rides_out_a_sixth_of_it() {
        for failover in (200..=60_000).map(ms) {
            let timing = Timing::auto().with_failover(failover).unwrap();
            assert_eq!((timing.check(), timing.lease), (Ok(()), failover));
            let shortest = timing.leader_bound.min(timing.dead_after);
            assert!(shortest - timing.heartbeat >= failover / 6, "{timing:?}");
        }
        for (wrong, limit) in [(ms(199), "at least 200ms"), (Duration::MAX, "at most 60s")] {
            let error = Timing::lan().with_failover(wrong).unwrap_err().to_string();
            assert!(error.contains(limit), "{error}");
        }
    }

    #[test]
    fn a_time_without_end_is_an_error_like_any_other() {
        let never = Timing {
            replace_after: Duration::MAX,
            ..Timing::lan()
        };
        assert_eq!(never.check().unwrap_err()[0].key, "stale_after");
    }

    #[test]
    fn every_broken_relation_is_reported_at_once() {
        let broken = Timing {
            lease: ms(100),
            leader_bound: ms(50),
            clock_error: 0.5,
            ..Timing::lan()
        };
        let errors = broken.check().unwrap_err();
        let keys: Vec<_> = errors.iter().map(|e| e.key).collect();
        assert_eq!(keys, ["leader_bound", "lease", "lease", "clock_error"]);
        assert!(errors[0].to_string().contains("72ms"), "{}", errors[0]);
    }
}
