//! States and steps in words.

use super::steps::{Decision, Step};
use super::{Entry, NOW, Node, State, World};
use crate::leases::rules::{Peer, Place, Spans, Stage};
use crate::search::Narrated;

fn name(peer: Peer) -> &'static str {
    ["X", "Y", "Z", "X2"][usize::from(peer)]
}

fn lengths(Spans { bound, lease }: Spans<u8>) -> String {
    format!("B = {bound}, L = {lease}")
}

fn entry(entry: Entry) -> String {
    match entry {
        Entry::Opened { leader, spans } => {
            format!("LeaderOpened({}, {})", name(leader), lengths(spans))
        }
        Entry::Proposed {
            owners: [owner], ..
        } => format!("ProposedShardMap(owner {})", name(owner)),
        Entry::Committed { map, .. } => format!("ShardMapCommitted(map {map})"),
        Entry::Lapsed { spans, .. } => format!("EarlierLeasesLapsed({})", lengths(spans)),
    }
}

impl World {
    fn describe_holder(&self, node: &Node) -> String {
        let [slot] = node.slots;
        let shard = match (slot.stage, node.serves(self.cx, 0)) {
            (_, Some(epoch)) => format!("serves under epoch {epoch}"),
            (Stage::Closed, _) => "has no shard".to_owned(),
            (Stage::Acquiring | Stage::Cancelled, _) => "runs `acquire`".to_owned(),
            (Stage::Open, _) => "has the shard open".to_owned(),
            (Stage::Draining | Stage::Forgotten, _) => "drains".to_owned(),
        };
        let (me, lease, map) = (name(node.me), node.lease.until - NOW, node.replica.latest());
        format!("{me} {shard}, has map {map} and a lease of {lease}")
    }

    fn narrate_decision(&self, state: &State, leader: usize, decision: Decision) -> String {
        let node = &state.nodes[leader];
        match decision {
            Decision::Opening => format!("LeaderOpened({})", lengths(node.timing)),
            Decision::Lapse => format!("EarlierLeasesLapsed({})", lengths(node.timing)),
            Decision::Proposal(owner) => format!("ProposedShardMap(owner {})", name(owner)),
            Decision::Commit => {
                let mut decided = node.clone();
                let _ = decided.decide_commit(self.cx);
                let mut followers = decided.leader.iter().flat_map(|leader| leader.followers);
                let excused = followers.position(|follower| follower.is_excused);
                let excuse = excused.map(|peer| format!(", which excuses {}", name(peer as Peer)));
                let map = node.replica.latest();
                format!("ShardMapCommitted(map {map}){}", excuse.unwrap_or_default())
            }
        }
    }
}

impl Narrated for World {
    fn describe(&self, state: &State) -> String {
        let [Place { owner, epoch }] = state.head.committed.places;
        let leader = state
            .leader()
            .map_or("no node", |at| name(state.nodes[at].me));
        let holders = state.nodes[..usize::from(self.bounds.holders)].iter();
        let holders = Vec::from_iter(holders.map(|node| self.describe_holder(node)));
        format!(
            "{leader} leads; the log has owner {}, epoch {epoch}, {}; {}",
            name(owner),
            lengths(state.head.spans),
            holders.join("; ")
        )
    }

    fn narrate(&self, state: &State, step: &Step) -> String {
        let node = |at: usize| name(state.nodes[at].me);
        let delay = |is_late| if is_late { ". It is delayed" } else { "" };
        match *step {
            Step::Tick { missed_by: None } => "A tick passes".to_owned(),
            Step::Tick {
                missed_by: Some(at),
            } => format!("A tick passes, but not on the clock of {}", node(at)),
            Step::Elect(at, timing) => format!(
                "{} wins term {}, with {}",
                node(at),
                state.term + 1,
                lengths(timing)
            ),
            Step::Rescale(at, timing) => {
                format!("{} changes its timing to {}", node(at), lengths(timing))
            }
            Step::LateResponse(at) => {
                format!("{} gets a late response to its last heartbeat", node(at))
            }
            Step::Decide {
                leader,
                decision,
                is_late,
            } => {
                let entry = self.narrate_decision(state, leader, decision);
                format!("{} writes {entry}{}", node(leader), delay(is_late))
            }
            Step::AppendLateEntry => {
                format!("The delayed entry reaches the log, in term {}", state.term)
            }
            Step::Grant {
                leader,
                to,
                age,
                is_late,
            } => {
                let grant = self.grant(&mut state.clone(), leader, to, age);
                let grant = grant.expect("the checker has taken this step");
                format!(
                    "{} grants {} a lease of {}, in term {} and for map {}{}",
                    node(leader),
                    node(to),
                    grant.length.saturating_sub(age),
                    grant.term,
                    grant.map,
                    delay(is_late)
                )
            }
            Step::DeliverLateGrant => "The delayed grant arrives".to_owned(),
            Step::Apply(at) => {
                let logged = state.log[usize::from(state.applied[at])];
                format!("{} applies {}", node(at), entry(logged.entry))
            }
            Step::InstallSnapshot(at) => {
                format!("{} installs a snapshot of the whole log", node(at))
            }
            Step::Open(at) => format!("{} finishes `acquire`", node(at)),
            Step::Drain(at) => format!("{} finishes its drain", node(at)),
            Step::Ack(at) => format!("{} acks map {}", node(at), state.nodes[at].replica.latest()),
            Step::Release(at) => format!("{} gives up its shards", node(at)),
            Step::Restart => "X restarts, as X2".to_owned(),
        }
    }
}
