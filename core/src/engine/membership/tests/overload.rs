//! Gossip on overloaded machines (rule M18).

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HANDSHAKE_COST: Duration = Duration::from_millis(1);
const PACKET_COST: Duration = Duration::from_micros(200);

/// One processor that all nodes share.
#[derive(Default)]
pub(super) struct Processor {
    busy_until: Time,
    connected: BTreeSet<(NodeId, NodeId)>,
}

impl Processor {
    /// Returns when the packet has been processed.
    pub(super) fn enqueue(&mut self, now: Time, from: &NodeId, to: &NodeId) -> Time {
        let pair = (from.min(to).clone(), from.max(to).clone());
        let cost = match self.connected.insert(pair) {
            true => HANDSHAKE_COST,
            false => PACKET_COST,
        };
        self.busy_until = self.busy_until.max(now) + cost;
        self.busy_until
    }
}

fn largest_backoff(net: &Net) -> u32 {
    let factors = net.up().map(|(_, node)| node.machine.swim.backoff());
    factors.max().unwrap()
}

fn formed(count: usize) -> Net {
    let mut net = Net::started(1, count);
    net.until(SECOND * 20, "all see all", Net::agree);
    net
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn m18_nodes_that_overload_their_machine_at_the_start_come_to_agree() {
    for seed in 0..3 {
        let mut net = Net::started(seed, 40);
        (net.loss, net.twice) = (0, 0);
        net.processor = Some(Processor::default());
        net.run(SECOND * 3);
        net.until(SECOND * 20, "all see all, at the usual pace", |net| {
            largest_backoff(net) == 1 && net.agree()
        });
    }
}

#[test]
fn m18_crashes_and_lost_packets_cause_no_backoff() {
    let mut net = formed(17);
    net.crash("n3");
    net.until(SECOND * 10, "failed everywhere", |net| {
        assert_eq!(largest_backoff(net), 1);
        net.agree()
    });
}

#[test]
fn m18_the_backoff_grows_with_the_cluster_and_ends_without_any_response() {
    for (count, factor) in [(8, 1), (9, 2), (17, 3)] {
        let mut net = formed(count);
        net.delay = PROBE / 2;
        let samples = (0..40).map(|_| {
            net.run(PROBE / 4);
            largest_backoff(&net)
        });
        assert_eq!(samples.max(), Some(factor), "{count} nodes");
        net.loss = 100;
        net.run(SECOND * 2);
        assert_eq!(largest_backoff(&net), 1, "{count} nodes");
    }
}

#[test]
fn m18_a_repeated_suspicion_is_refuted_without_further_gossip() {
    let mut net = formed(9);
    let src = net.nodes[&node_id("n1")].machine.swim.identity().clone();
    net.with("n0", |machine, _| {
        machine.swim.back_off_if_late(PROBE);
        let own = machine.swim.identity().clone();
        // The response alone, or with gossip to three members.
        for (suspected, packets) in [(10, 4), (10, 1), (11, 4)] {
            machine.handle_message(SwimMessage {
                header: Header {
                    src: src.clone(),
                    src_incarnation: 0,
                    dst: own.clone(),
                    message: Message::Ping(0),
                },
                members: vec![foca::Member::new(
                    own.clone(),
                    suspected,
                    foca::State::Suspect,
                )],
            });
            let mut refutations = Vec::new();
            while let Some(MembershipOutput::Send { payload, .. }) = machine.poll_output() {
                if let Ok(Packet::Swim(message)) = machine.digest.decode(&payload) {
                    refutations.push(message.header.src_incarnation);
                }
            }
            assert_eq!(refutations, vec![suspected + 1; packets]);
        }
    });
}
