//! Checks runs of the engine's simulator against the rules of the model.
//!
//! Each engine has a node of the model beside it, on the engine's own clock and with all its shards. That node gets the
//! engine's inputs, and must allow each of its outputs. An engine may do less than the model, such as hold a shorter lease.

use std::collections::{BTreeMap, BTreeSet};

use funk::engine::replicated::{Change, Pending};
use funk::engine::{Engine, Input, Message, Output};
use funk::ids::{LogIndex, Term};
use funk::log_message::LogMessage;
use funk::time::Time;
use funk::timing::LeaseSpans;
use funk::{Epoch, Instance, ShardId, ShardMap};
use funk_sim_engine::engine_world::profile::Profile;
use funk_sim_engine::engine_world::{Failure, Monitor, run_monitored};
use funk_sim_engine::invariants::{Verdict, Violation};
use funk_sim_engine::tally::Tally;

use super::rules::{
    self, Allowed, Context, Grant, NOBODY, Number, Peer, Place, Spans, Stage, require,
};

/// The name under which the simulator reports a step that the model does not allow.
pub const FOLLOWS_THE_MODEL: &str = "the engine follows the model";

/// Runs the schedule of a seed beside the model, and returns how often it has reached each situation.
///
/// The seeds take turns with equal nodes, with uneven ones, whose leases may differ in length, and with adaptive timing (L7).
pub fn follow(seed: u64, prints_steps: bool) -> Result<Tally, Box<Failure>> {
    let mut profile = match seed % 3 {
        1 => Profile::uneven(seed),
        _ => Profile::new(seed),
    };
    profile.timing.adaptive = seed % 3 == 2;
    let outcome = run_monitored(profile, seed, prints_steps, Box::new(Trace::default()))?;
    Ok(outcome.tally)
}

/// The most that a schedule has.
const SHARDS: usize = 64;

type Node = rules::Node<u64, SHARDS, { NOBODY as usize }>;
type Map = rules::Map<u64, SHARDS>;
type Replica = rules::Replica<u64, SHARDS>;
type Entry = rules::Entry<u64, SHARDS>;
type Logged = rules::Logged<u64, SHARDS>;

const MILLION: u64 = 1_000_000;

impl Number for u64 {
    fn starred(self, ppm: u64) -> u64 {
        self * (MILLION + ppm) / (MILLION - ppm)
    }
}

fn spans(spans: LeaseSpans) -> Spans<u64> {
    Spans {
        bound: spans.leader_bound.as_nanos() as u64,
        lease: spans.lease.as_nanos() as u64,
    }
}

fn timing(engine: &Engine) -> Spans<u64> {
    spans(engine.config().settings.timing.lease_spans())
}

fn context(engine: &Engine, now: Time) -> Context<u64> {
    let error = engine.config().settings.timing.clock_error * MILLION as f64;
    Context {
        now: now.0,
        error: error.round() as u64,
        fault: None,
    }
}

/// Numbers the incarnations in the order in which they appear.
#[derive(Default)]
struct Peers(BTreeMap<Instance, Peer>);

impl Peers {
    fn of(&mut self, instance: &Instance) -> Peer {
        if let Some(&peer) = self.0.get(instance) {
            return peer;
        }
        let peer = self.0.len() as Peer;
        assert!(
            peer < NOBODY,
            "a schedule has too many incarnations: widen `Peer`"
        );
        self.0.insert(instance.clone(), peer);
        peer
    }

    fn map(&mut self, real: &ShardMap) -> Map {
        let mut map = Replica::new().committed;
        map.index = real.index().0;
        for shard in (0..real.shards()).map(ShardId) {
            if let Some(owner) = real.owner(shard) {
                let (owner, epoch) = (self.of(owner), real.epoch(shard).0);
                map.places[shard.0 as usize] = Place { owner, epoch };
            }
        }
        map
    }

    fn pending(&mut self, real: Option<&Pending>) -> Option<(Map, u64)> {
        real.map(|pending| (self.map(&pending.map), pending.term.0))
    }
}

/// A node of the model, with what the outputs of its engine have shown.
struct Twin {
    node: Node,
    /// The end of the lease that requests see.
    published_lease: u64,
    /// The shards that requests see as open.
    open: BTreeSet<ShardId>,
    /// When each pong of this term first arrived, by its sender and its stamp.
    pongs: BTreeMap<(Peer, Time), u64>,
    is_leaving: bool,
    /// The current input was an entry or a snapshot.
    has_new_maps: bool,
}

/// The model beside one schedule.
#[derive(Default)]
struct Trace {
    peers: Peers,
    twins: BTreeMap<Peer, Box<Twin>>,
    /// The entries that the model knows, by their indices, each with the model's state after it.
    log: BTreeMap<u64, (Logged, Replica)>,
    last_index: u64,
    epochs_after: u64,
    /// How many steps of each kind were checked.
    steps: Tally,
}

impl Trace {
    /// The engine's twin, which is new for a new incarnation.
    fn twin<'a>(
        twins: &'a mut BTreeMap<Peer, Box<Twin>>,
        peers: &mut Peers,
        engine: &Engine,
    ) -> &'a mut Twin {
        let me = peers.of(&engine.config().instance);
        twins.entry(me).or_insert_with(|| {
            Box::new(Twin {
                node: Node::new(me, timing(engine)),
                published_lease: 0,
                open: BTreeSet::new(),
                pongs: BTreeMap::new(),
                is_leaving: false,
                has_new_maps: false,
            })
        })
    }

    fn take_input(&mut self, engine: &Engine, cx: Context<u64>, input: &Input) -> Allowed {
        let twin = Self::twin(&mut self.twins, &mut self.peers, engine);
        let node = &mut twin.node;
        match input {
            Input::Leadership(leadership) => {
                let term = leadership.term.0;
                node.learn(term);
                if !leadership.is_leader || term != node.term {
                    node.leader = None;
                } else if node.leader.is_none() {
                    node.elect(cx, term);
                    twin.pongs.clear();
                    self.steps.add("model: elections");
                }
            }
            Input::QuorumAck { term, sent_at } if term.0 == node.term => {
                node.hear_quorum(cx, sent_at.0)
            }
            Input::Message {
                message: Message::Ping(ping, _),
                ..
            } if Some(ping.cluster) == engine.cluster() => {
                if let Some(grant) = &ping.grant {
                    let mut to = engine.config().instance.clone();
                    to.boot = ping.boot;
                    let grant = Grant {
                        term: ping.term.0,
                        to: self.peers.of(&to),
                        stamp: grant.stamp.0,
                        map: grant.map.0,
                        length: grant.lease.as_nanos() as u64,
                    };
                    node.receive(cx, grant);
                }
                node.learn(ping.term.0);
            }
            Input::Message {
                from,
                message: Message::Pong(pong, _),
            } if node.leader.is_some() => {
                let from = self.peers.of(&from.instance);
                twin.pongs.entry((from, pong.stamp)).or_insert(cx.now);
                if let Some(map) = pong.acked {
                    node.hear_ack(from, pong.term.0, map.0);
                }
            }
            Input::Applied { index, term, .. } => {
                node.learn(term.0);
                if let Some((logged, _)) = self.log.get(&index.0) {
                    node.apply(cx, logged);
                    twin.has_new_maps = true;
                }
            }
            Input::Installed(real) => {
                let opened = real.opened.as_ref();
                let snapshot = Replica {
                    committed: self.peers.map(&real.committed),
                    pending: self.peers.pending(real.pending.as_ref()),
                    last_leader: opened.map_or(NOBODY, |(_, leader)| self.peers.of(leader)),
                    spans: spans(real.spans),
                };
                let mut states = self.log.values().rev().map(|(_, after)| after);
                require(
                    states.any(|after| *after == snapshot) || snapshot == Replica::new(),
                    "P3: a snapshot has the state after some entry",
                )?;
                node.install(cx, snapshot);
                twin.has_new_maps = true;
                self.steps.add("model: snapshots");
            }
            Input::Drained(shards) => {
                twin.end_hooks(shards, &[Stage::Cancelled, Stage::Draining])?
            }
            Input::Acquired { failed, .. } => twin.end_hooks(failed, &[Stage::Acquiring])?,
            Input::Leave => twin.is_leaving = true,
            _ => {}
        }
        Ok(())
    }

    fn allow_output(&mut self, engine: &Engine, cx: Context<u64>, output: &Output) -> Allowed {
        let twin = Self::twin(&mut self.twins, &mut self.peers, engine);
        // The timing may change in the middle of the engine's step. Both values count until the step has ended.
        twin.node
            .rescale(cx, twin.node.timing.longest(timing(engine)));
        let step = match output {
            Output::Send {
                to,
                message: Message::Ping(ping, _),
            } => {
                let (Some(grant), Some(node)) = (&ping.grant, to.node.clone()) else {
                    return Ok(());
                };
                let to = self.peers.of(&Instance {
                    node,
                    boot: ping.boot,
                });
                let received = twin.pongs.get(&(to, grant.stamp));
                let received = *received.ok_or("L1: a grant echoes a pong of this term")?;
                let map = twin
                    .node
                    .grant(cx, to, received, grant.lease.as_nanos() as u64)?;
                require(
                    (ping.term.0, grant.map.0) == (twin.node.term, map),
                    "L1: a grant names its leader's term and committed map",
                )?;
                "model: grants"
            }
            Output::Send {
                message: Message::Pong(pong, _),
                ..
            } => {
                require(
                    pong.stamp.0 <= cx.now,
                    "L1: a stamp is taken before its pong is sent",
                )?;
                let Some(map) = pong.acked else {
                    return Ok(());
                };
                require(
                    twin.node.ack(cx) == Some(map.0),
                    "S2: a node acks only after it has drained",
                )?;
                "model: acks"
            }
            Output::Propose { term, message } => {
                return twin.allow_entry(cx, term.0, message, &mut self.steps);
            }
            Output::Lease(lease) => {
                twin.published_lease = lease.until.0;
                return twin.check_lease(cx);
            }
            Output::Acquire(shards) => {
                for &(shard, epoch) in shards {
                    twin.node.acquire(cx, shard.0 as usize)?;
                    twin.check_epoch(shard, epoch)?;
                }
                return Ok(());
            }
            Output::Open(shards) => {
                for &(shard, epoch) in shards {
                    twin.node.open(cx, shard.0 as usize)?;
                    twin.check_epoch(shard, epoch)?;
                    twin.open.insert(shard);
                }
                "model: openings of shards"
            }
            Output::Close(shards) => return twin.allow_closing(cx, shards, &mut self.steps),
            _ => return Ok(()),
        };
        self.steps.add(step);
        Ok(())
    }

    fn compare(&mut self, engine: &Engine, cx: Context<u64>) -> Allowed {
        let twin = Self::twin(&mut self.twins, &mut self.peers, engine);
        twin.node.rescale(cx, timing(engine));
        if engine.term().0 < twin.node.term && twin.node.replica == Replica::new() {
            // B3: a node that has applied nothing may change to another cluster, whose terms begin anew.
            (twin.node.term, twin.node.leader) = (engine.term().0, None);
        }
        require(
            engine.term().0 == twin.node.term,
            "L6a: a node learns terms from raft and from pings",
        )?;
        if std::mem::take(&mut twin.has_new_maps) {
            let replica = &twin.node.replica;
            require(
                self.peers.map(engine.committed()) == replica.committed
                    && self.peers.pending(engine.pending()) == replica.pending,
                "P2: the maps follow from the log",
            )?;
            let is_open = |shard: &ShardId| twin.node.slots[shard.0 as usize].stage == Stage::Open;
            require(
                twin.open.iter().all(is_open),
                "S1: a map closes shards at once",
            )?;
        }
        twin.check_lease(cx)
    }

    /// Adds an entry to the model's log, where it must have the same effect.
    fn append(&mut self, index: u64, term: u64, message: &LogMessage, change: &Change) -> Allowed {
        let entry = match *message {
            LogMessage::LeaderOpened {
                ref leader,
                spans: real,
            } => Entry::Opened {
                leader: self.peers.of(leader),
                spans: spans(real),
            },
            LogMessage::EarlierLeasesLapsed { spans: real, term } => Entry::Lapsed {
                spans: spans(real),
                term: term.0,
            },
            LogMessage::ShardMapCommitted { map, term } => Entry::Committed {
                map: map.0,
                term: term.0,
            },
            // The placement is the leader's choice, so the owners are taken from the real map.
            LogMessage::ProposedShardMap { base, .. } => Entry::Proposed {
                base: base.0,
                owners: match change {
                    Change::Proposed { pending, .. } => {
                        self.peers.map(&pending.map).places.map(|place| place.owner)
                    }
                    _ => [NOBODY; SHARDS],
                },
            },
            LogMessage::EpochsBegin { after } => {
                self.epochs_after = self.epochs_after.max(after.0);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let epoch = self.epochs_after + index;
        let logged = Logged {
            index,
            term,
            epoch,
            entry,
        };
        let mut after = self
            .log
            .values()
            .next_back()
            .map_or_else(Replica::new, |(_, after)| *after);
        let cx = Context {
            now: 0,
            error: 0,
            fault: None,
        };
        let is_void = !after.apply(cx, &logged);
        self.log.insert(index, (logged, after));
        match change {
            Change::LeaderOpened { spans: real, .. } => require(
                spans(*real) == after.spans,
                "L4a: the log keeps the longest leases so far",
            ),
            _ => require(
                is_void == matches!(change, Change::Void(_)),
                "P1, P2, L4a: an entry is void exactly if these rules say so",
            ),
        }
    }
}

impl Twin {
    /// The hooks of these shards have ended. The simulator also reports some that the engine no longer waits for.
    fn end_hooks(&mut self, shards: &[(ShardId, Epoch)], awaited: &[Stage]) -> Allowed {
        for &(shard, epoch) in shards {
            let slot = self.node.slots[shard.0 as usize];
            if slot.epoch == epoch.0 && awaited.contains(&slot.stage) {
                self.node.drained(shard.0 as usize)?;
            }
        }
        Ok(())
    }

    fn allow_closing(
        &mut self,
        cx: Context<u64>,
        shards: &[(ShardId, Epoch)],
        steps: &mut Tally,
    ) -> Allowed {
        for (shard, _) in shards {
            self.open.remove(shard);
            if let Stage::Acquiring | Stage::Open = self.node.slots[shard.0 as usize].stage {
                require(
                    self.is_leaving,
                    "S7: only a leaving node closes shards without a map",
                )?;
                self.node.release(cx);
                steps.add("model: releases");
            }
        }
        Ok(())
    }

    fn allow_entry(
        &mut self,
        cx: Context<u64>,
        term: u64,
        message: &LogMessage,
        steps: &mut Tally,
    ) -> Allowed {
        let node = &mut self.node;
        let is_as_decided = match *message {
            LogMessage::LeaderOpened { spans: real, .. } => {
                if node
                    .leader
                    .as_ref()
                    .is_some_and(|leader| leader.election.is_none())
                {
                    steps.add("model: longer leases");
                }
                node.decide_opening(spans(real))?;
                // L1a: requests see the cap before the entry is proposed.
                self.check_lease(cx)?;
                true
            }
            LogMessage::EarlierLeasesLapsed { spans: real, term } => {
                steps.add("model: shorter leases");
                let (spans, term) = (spans(real), term.0);
                node.decide_lapse(cx, spans)? == Entry::Lapsed { spans, term }
            }
            LogMessage::ProposedShardMap { base, .. } => node.decide_proposal(cx)? == base.0,
            LogMessage::ShardMapCommitted { map, term } => {
                let entry = node.decide_commit(cx)?;
                let mut followers = node.leader.iter().flat_map(|leader| &leader.followers);
                steps.add(match followers.any(|follower| follower.is_excused) {
                    true => "model: commits with an excuse",
                    false => "model: commits after acks",
                });
                entry
                    == Entry::Committed {
                        map: map.0,
                        term: term.0,
                    }
            }
            _ => true,
        };
        require(
            is_as_decided && term == self.node.term,
            "P1, P2: an entry names its leader's term and maps",
        )
    }

    fn check_lease(&self, cx: Context<u64>) -> Allowed {
        require(
            self.published_lease <= self.node.lease.until.max(cx.now),
            "L1, L1a, L3: a lease lasts no longer than its grants or its quorum allow",
        )
    }

    fn check_epoch(&self, shard: ShardId, epoch: Epoch) -> Allowed {
        let slot = &self.node.slots[shard.0 as usize];
        require(
            slot.epoch == epoch.0,
            "S3: a shard is served under the epoch of its map",
        )
    }
}

fn verdict(allowed: Allowed, step: impl FnOnce() -> String) -> Verdict {
    allowed.map_err(|rule| Violation::new(FOLLOWS_THE_MODEL, format!("{} breaks {rule}", step())))
}

impl Monitor for Trace {
    fn applied(
        &mut self,
        index: LogIndex,
        term: Term,
        message: &LogMessage,
        change: &Change,
    ) -> Verdict {
        // Invariant I6 checks that the other replicas get the same entry.
        if index.0 <= self.last_index {
            return Ok(());
        }
        self.last_index = index.0;
        let allowed = self.append(index.0, term.0, message, change);
        verdict(allowed, || format!("entry {index}, {message:?},"))
    }

    fn input(&mut self, engine: &Engine, now: Time, input: &Input) -> Verdict {
        let allowed = self.take_input(engine, context(engine, now), input);
        verdict(allowed, || {
            format!("{input:?} on {}", engine.config().instance)
        })
    }

    fn output(&mut self, engine: &Engine, now: Time, output: &Output) -> Verdict {
        let allowed = self.allow_output(engine, context(engine, now), output);
        verdict(allowed, || {
            format!("{output:?} of {}", engine.config().instance)
        })
    }

    fn handled(&mut self, engine: &Engine, now: Time) -> Verdict {
        let allowed = self.compare(engine, context(engine, now));
        verdict(allowed, || {
            format!("the state of {}", engine.config().instance)
        })
    }

    fn tally(&self) -> &Tally {
        &self.steps
    }
}
