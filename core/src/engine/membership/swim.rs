//! A wrapper around foca, the SWIM implementation, that holds its timers and outgoing packets.

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{
    Codec as _, Config, Foca, Header, Incarnation, Member, Message, NoCustomBroadcast,
    Notification, PeriodicParams, ProbeNumber, Runtime, State, Timer,
};
use rand_chacha::ChaCha8Rng;

use super::MembershipTiming;
use super::identity::Identity;
use super::packet::{Codec, MAX_SWIM_BYTES, SwimMessage};
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::NodeId;
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

/// How many members are asked for an indirect probe, and how many receive each round of gossip.
const FAN_OUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// A direct probe times out after the probe interval divided by this. Indirect probes follow.
const PROBE_TIMEOUT_DIVISOR: u32 = 3;
/// Rounds of gossip in each probe interval: several, so that a refutation arrives before the suspicion times out.
const GOSSIPS_PER_PROBE: u32 = 4;
/// Anti-entropy: the interval at which a member feed is requested, in probe intervals.
const PROBES_PER_FEED: u32 = 25;

/// Maximum number of probes that are tracked while they await a response.
const MAX_PROBES: usize = 64;

/// The backoff after a late response is one step longer for this many peers, because each suspicion costs more (rule M18).
const PEERS_PER_BACKOFF_STEP: usize = 8;
/// The largest factor of that backoff.
const MAX_BACKOFF: usize = 8;

/// foca with its timers and outgoing packets.
pub(super) struct Swim {
    foca: Foca<Identity, Codec, ChaCha8Rng, NoCustomBroadcast>,
    config: Config,
    timers: Timers,
    /// Gossip timers, parked while there are no updates to spread.
    parked: Vec<Timer<Identity>>,
    /// Outgoing SWIM messages and their receivers.
    sends: Vec<(Identity, Vec<u8>)>,
    /// This node's latest probes: target, number and time sent.
    probes: VecDeque<(NodeId, ProbeNumber, Time)>,
    /// The number of the latest probe out of turn.
    extra_probes: ProbeNumber,
    /// Calls that foca rejected, each for a packet that was well-formed but invalid.
    rejected: u64,
    /// The generation and SWIM's counter of this node's latest refutation. foca does not expose that counter.
    announced: (u64, Incarnation),
}

struct Timers {
    /// By due time, then in the order of submission.
    due: BTreeMap<(Time, u64), Timer<Identity>>,
    count: u64,
    /// Applied to every delay that foca requests, because its intervals cannot be reconfigured.
    scale: TimeoutScale,
    /// The least factor for those delays (rule M18); 0 without a backoff.
    backoff: u32,
}

struct Effects<'a> {
    now: Time,
    timers: &'a mut Timers,
    sends: &'a mut Vec<(Identity, Vec<u8>)>,
}

impl Runtime<Identity> for Effects<'_> {
    /// Notifications are ignored: the resulting state is more informative, and includes suspicion.
    fn notify(&mut self, _notification: Notification<'_, Identity>) {}

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        self.timers.count += 1;
        let scaled = self.timers.scale.stretch(after);
        let after = scaled.max(after.saturating_mul(self.timers.backoff));
        let key = (self.now + after, self.timers.count);
        self.timers.due.insert(key, event);
    }
}

fn config(timing: &MembershipTiming) -> Config {
    let periodic = |frequency, num_members| {
        Some(PeriodicParams {
            frequency,
            num_members,
        })
    };
    Config {
        probe_period: timing.probe,
        probe_rtt: timing.probe / PROBE_TIMEOUT_DIVISOR,
        num_indirect_probes: FAN_OUT,
        max_transmissions: transmissions(1),
        suspect_to_down_after: timing.suspect,
        // `Membership` decides when to forget a member: see `forget`.
        remove_down_after: None,
        max_packet_size: NonZeroUsize::new(MAX_SWIM_BYTES).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        periodic_announce: periodic(timing.probe * PROBES_PER_FEED, NonZeroUsize::MIN),
        // `Membership` does this itself, even while no member is up and foca's timers are stopped.
        periodic_announce_to_down_members: None,
        periodic_gossip: periodic(timing.probe / GOSSIPS_PER_PROBE, FAN_OUT),
    }
}

/// How often each update is retransmitted: a little more than an epidemic needs, to allow for loss.
fn transmissions(members: usize) -> NonZeroU8 {
    let rounds = 4 + (members + 1).ilog2();
    u8::try_from(rounds)
        .ok()
        .and_then(NonZeroU8::new)
        .unwrap_or(NonZeroU8::MAX)
}

impl Swim {
    pub(super) fn new(identity: Identity, timing: &MembershipTiming, rng: ChaCha8Rng) -> Self {
        let config = config(timing);
        Self {
            foca: Foca::new(identity, config.clone(), rng, Codec),
            config,
            timers: Timers {
                due: BTreeMap::new(),
                count: 0,
                scale: TimeoutScale::GIVEN,
                backoff: 0,
            },
            parked: Vec::new(),
            sends: Vec::new(),
            probes: VecDeque::new(),
            extra_probes: ProbeNumber::MAX / 2,
            rejected: 0,
            announced: (0, 0),
        }
    }

    /// This node's current identity.
    pub(super) fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// All other known members, including those that are down, in no particular order.
    pub(super) fn states(&self) -> impl ExactSizeIterator<Item = &Member<Identity>> {
        self.foca.iter_membership_state()
    }

    pub(super) fn take_sends(&mut self) -> Vec<(Identity, Vec<u8>)> {
        std::mem::take(&mut self.sends)
    }

    /// Takes the number of calls that foca has rejected.
    pub(super) fn take_rejected(&mut self) -> u64 {
        std::mem::take(&mut self.rejected)
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.timers.due.first_key_value().map(|((at, _), _)| *at)
    }

    /// Delays all timers by the time for which this process was suspended. Otherwise it would declare members dead whose
    /// responses it has not read yet.
    pub(super) fn postpone(&mut self, stalled: Duration) {
        let due = std::mem::take(&mut self.timers.due);
        let later = |((at, number), timer)| ((at + stalled, number), timer);
        self.timers.due = due.into_iter().map(later).collect();
    }

    /// Fires the due timers in order. Returns whether there were any.
    pub(super) fn handle_timeout(&mut self, now: Time) -> bool {
        if self.poll_timeout().is_none_or(|at| at > now) {
            return false;
        }
        // Timers that these handlers set wait for a later call, so that a long gap does not cause a burst of probes.
        let due = self
            .timers
            .due
            .split_off(&(now + Duration::from_nanos(1), 0));
        let due = std::mem::replace(&mut self.timers.due, due);
        for timer in due.into_values() {
            if matches!(timer, Timer::PeriodicGossip(_)) && self.foca.updates_backlog() == 0 {
                self.parked.push(timer);
                continue;
            }
            let probes = matches!(timer, Timer::ProbeRandomMember(_));
            let sent_before = self.sends.len();
            self.call(now, |foca, effects| foca.handle_timer(timer, effects));
            if probes {
                self.record_probe(now, sent_before);
                self.timers.backoff = self.timers.backoff.saturating_sub(1);
            }
        }
        true
    }

    fn record_probe(&mut self, now: Time, sent_before: usize) {
        for (to, packet) in &self.sends[sent_before..] {
            if let Ok(header) = Codec.decode_header(&mut packet.as_slice())
                && let Message::Ping(number) = header.message
            {
                if self.probes.len() == MAX_PROBES {
                    self.probes.pop_front();
                }
                self.probes.push_back((to.node.clone(), number, now));
            }
        }
    }

    /// Probes a member out of turn, only to measure the round trip.
    pub(super) fn probe(&mut self, now: Time, member: Identity) {
        self.extra_probes = self.extra_probes.wrapping_add(1);
        let probe = SwimMessage {
            header: Header {
                src: self.identity().clone(),
                src_incarnation: 0,
                dst: member.clone(),
                message: Message::Ping(self.extra_probes),
            },
            members: Vec::new(),
        };
        self.sends.push((member, probe.encode().to_vec()));
        self.record_probe(now, self.sends.len() - 1);
    }

    /// The round-trip time, if the message acknowledges one of this node's probes.
    pub(super) fn round_trip_of(&mut self, now: Time, message: &SwimMessage) -> Option<Duration> {
        let Message::Ack(number) = message.header.message else {
            return None;
        };
        let from = &message.header.src.node;
        let is_it = |(to, probe, _): &(NodeId, ProbeNumber, Time)| to == from && *probe == number;
        let at = self.probes.iter().position(is_it)?;
        let (_, _, sent) = self.probes.remove(at)?;
        Some(now.since(sent))
    }

    /// Rule M18: slows gossip down if a probe's response has arrived after its timeout.
    pub(super) fn back_off_if_late(&mut self, round_trip: Duration) {
        let is_late = round_trip > self.timers.scale.stretch(self.config.probe_rtt);
        let factor = (1 + self.states().len() / PEERS_PER_BACKOFF_STEP).min(MAX_BACKOFF);
        if is_late && factor > 1 && !mutated(Mutant::GossipWithoutBackoff) {
            self.timers.backoff = factor as u32;
        }
    }

    /// Rule M18: during a backoff, drops suspicions that this node has already refuted. foca would gossip to three members for each
    /// copy, although the header of any response refutes it.
    pub(super) fn drop_refuted_suspicions(&self, message: &mut SwimMessage) {
        let own = self.identity();
        let is_refuted = |member: &Member<Identity>| {
            member.state() == State::Suspect
                && member.id() == own
                && (own.generation, member.incarnation()) < self.announced
        };
        if self.backoff() > 1 {
            message.members.retain(|member| !is_refuted(member));
        }
    }

    /// The factor of rule M18, for the intervals that are not foca's.
    pub(super) fn backoff(&self) -> u32 {
        self.timers.backoff.max(1)
    }

    /// Scales all timers that are set from now on.
    pub(super) fn set_timeout_scale(&mut self, scale: TimeoutScale) {
        self.timers.scale = scale;
    }

    pub(super) fn handle_message(&mut self, now: Time, message: &SwimMessage) {
        let bytes = message.encode();
        self.call(now, |foca, effects| foca.handle_data(&bytes, effects));
        let is_own = |member: &Member<Identity>| member.id() == self.identity();
        if message.members.iter().any(is_own)
            && let Some((_, packet)) = self.sends.last()
            && let Ok(header) = Codec.decode_header(&mut packet.as_slice())
        {
            self.announced = (header.src.generation, header.src_incarnation);
        }
    }

    /// Changes this node's identity and gossips it to some members immediately.
    pub(super) fn change_identity(&mut self, now: Time, identity: Identity) {
        self.call(now, |foca, effects| foca.change_identity(identity, effects));
        // foca resets itself and probes no member until it receives something. Without this empty update, it would never
        // notice that all its peers are gone.
        self.call(now, |foca, effects| {
            foca.apply_many(std::iter::empty(), false, effects)
        });
    }

    /// Marks a member as down without gossiping that.
    pub(super) fn declare_down(&mut self, now: Time, identity: Identity) {
        let down = std::iter::once(Member::down(identity));
        self.call(now, |foca, effects| foca.apply_many(down, false, effects));
    }

    /// Forgets a member that is down.
    pub(super) fn forget(&mut self, now: Time, identity: Identity) {
        let timer = Timer::RemoveDown(identity);
        self.call(now, |foca, effects| foca.handle_timer(timer, effects));
    }

    /// Adapts the number of retransmissions to the number of members.
    pub(super) fn resize(&mut self, members: usize) {
        let max_transmissions = transmissions(members);
        if max_transmissions != self.config.max_transmissions {
            self.config.max_transmissions = max_transmissions;
            // Fails only if intervals change, which they do not.
            let _ = self.foca.set_config(self.config.clone());
        }
    }

    /// Drops all timers, permanently.
    pub(super) fn stop(&mut self) {
        self.timers.due.clear();
        self.parked.clear();
    }

    fn call(
        &mut self,
        now: Time,
        act: impl FnOnce(
            &mut Foca<Identity, Codec, ChaCha8Rng, NoCustomBroadcast>,
            &mut Effects<'_>,
        ) -> Result<(), foca::Error>,
    ) {
        let mut effects = Effects {
            now,
            timers: &mut self.timers,
            sends: &mut self.sends,
        };
        if act(&mut self.foca, &mut effects).is_err() {
            self.rejected += 1;
        }
        if self.foca.updates_backlog() > 0 {
            // The average wait for the next round if the timer had kept running.
            let after = self.config.probe_period / GOSSIPS_PER_PROBE / 2;
            for timer in self.parked.drain(..) {
                effects.submit_after(timer, after);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_is_repeated_more_often_among_many() {
        let repeats: Vec<u8> = [0, 2, 9, 200, 5_000].map(|n| transmissions(n).get()).into();
        assert!(
            repeats.is_sorted() && repeats[0] >= 4 && repeats[3] <= 12,
            "{repeats:?}"
        );
    }
}
