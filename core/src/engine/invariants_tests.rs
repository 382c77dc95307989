//! The invariants hold in a cluster of one node, and notice corruption of it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::log::entry::LogMessage;
use super::message::{Grant, Ping};
use super::*;

const TERM: Term = Term(1);
const CLUSTER: ClusterId = ClusterId(7);

/// A sole voter that serves all shards.
fn operational() -> Engine {
    let instance = Instance {
        node: NodeId::new("n1").unwrap(),
        boot: BootId(1),
    };
    let (addr, store) = (SocketAddr::from(([10, 0, 0, 1], 7_000)), StoreId(1));
    let node = instance.node.clone();
    let id = RaftId { node, store };
    let config = EngineConfig {
        cluster: ClusterName::new("c").unwrap(),
        instance,
        addr,
        is_new_addr: true,
        store,
        settings: Settings {
            shards: 4,
            ..Settings::default()
        },
        tags: Tags::default(),
        wall_nanos: 0,
    };
    let mut engine = Engine::new(config, ChaCha8Rng::seed_from_u64(0), Time(0));
    let mut inputs = VecDeque::from([
        Input::Initialised {
            cluster: CLUSTER,
            only_own: false,
        },
        Input::RaftMembers(RaftMembers {
            voters: vec![[id.clone()].into()],
            members: [(id.clone(), addr)].into(),
            ..RaftMembers::default()
        }),
        Input::Leadership(Leadership {
            term: TERM,
            leader: Some(id),
            is_leader: true,
        }),
    ]);
    let (mut replica, mut index) = (Replicated::default(), LogIndex(0));
    for now in (1..1_000).map(|step| Time(step * 5_000_000)) {
        let (term, sent_at) = (TERM, now);
        let input = inputs.pop_front();
        engine.handle_input(now, input.unwrap_or(Input::QuorumAck { term, sent_at }));
        while let Some(output) = engine.poll_output() {
            match output {
                Output::Propose { message, .. } => {
                    index.0 += 1;
                    let change = replica.apply(index, term, &message);
                    inputs.push_back(Input::Applied {
                        index,
                        term,
                        change,
                    });
                }
                Output::Acquire(shards) => inputs.push_back(Input::Acquired {
                    shards,
                    failed: Vec::new(),
                }),
                _ => {}
            }
        }
    }
    assert!(engine.state == NodeState::Operational && engine.serving.serves_any());
    engine
}

/// The rule that fails when `corrupt` takes the place of an input.
fn broken_rule(corrupt: impl FnOnce(&mut Engine)) -> String {
    let mut engine = operational();
    let before = engine.before_input();
    let panic = catch_unwind(AssertUnwindSafe(|| {
        corrupt(&mut engine);
        engine.check_input(before);
    }));
    let panic = panic.expect_err("no invariant has failed");
    let message = match panic.downcast_ref::<&str>() {
        Some(message) => message,
        None => panic.downcast_ref::<String>().unwrap().as_str(),
    };
    let message = message.split_once("failed: ").map_or(message, |(_, m)| m);
    message.split(':').next().unwrap().to_owned()
}

fn leader_sends(output: Output) -> String {
    broken_rule(|engine| engine.with_leader_state(|_, _, out, _| out.push_back(output)))
}

#[test]
fn a_corrupt_state_is_noticed() {
    assert_eq!(broken_rule(|engine| engine.newest_term = Term(2)), "L1");
    assert_eq!(broken_rule(|engine| engine.abandoning = true), "B3");
    assert_eq!(broken_rule(|engine| engine.dismissed = true), "S7");
    assert_eq!(broken_rule(|engine| engine.cap_lease(Time(0))), "I7");
    let extend = |engine: &mut Engine| engine.lease.extend(engine.now, Time(u64::MAX));
    assert_eq!(broken_rule(extend), "S4");
}

#[test]
fn an_output_without_justification_is_noticed() {
    let emit = |output| broken_rule(|engine| engine.outputs.push_back(output));
    assert_eq!(emit(Output::Open(vec![(ShardId(0), Epoch(0))])), "S1");
    assert_eq!(emit(Output::Left), "S7");

    let map = operational().committed.index();
    let message = LogMessage::ShardMapCommitted { map, term: TERM };
    let term = TERM;
    assert_eq!(leader_sends(Output::Propose { term, message }), "P5");

    let grant = |lease| {
        let stamp = Time(1);
        let ping = Ping {
            cluster: CLUSTER,
            term,
            boot: BootId(1),
            grant: Some(Grant { stamp, map, lease }),
            dismissed: false,
        };
        let to = PeerAddr {
            node: NodeId::new("n2").ok(),
            addr: SocketAddr::from(([10, 0, 0, 2], 7_000)),
        };
        let message = Message::Ping(ping, std::time::Duration::ZERO);
        leader_sends(Output::Send { to, message })
    };
    assert_eq!(grant(Duration::from_secs(3_600)), "L7");
    assert_eq!(grant(Duration::from_millis(1)), "L2");
}
