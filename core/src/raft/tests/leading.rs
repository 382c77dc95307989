//! Elections, quorums (rules L3, L6), proposals (rule P1) and hand-overs.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;

#[test]
fn three_nodes_elect_a_leader_and_agree_on_entries() {
    simulate(async {
        let mut cluster = Cluster::formed(1, 3).await;
        let leader = cluster.leader().unwrap();
        let (index, answer) = cluster.append(leader, "a").await.unwrap();
        assert_eq!(answer, "1 entries");
        cluster.append(leader, "b").await.unwrap();
        let last = LogIndex(index.0 + 1);
        for node in cluster.nodes.values() {
            node.handle.wait_applied(last).await.unwrap();
            assert_eq!(node.journal.texts(), ["a", "b"]);
        }
        cluster
            .until("all know", |c| {
                c.nodes.values().all(|n| n.leadership.leader.is_some())
            })
            .await;
        let terms: Vec<Term> = (1..=3).map(|n| cluster.term(n)).collect();
        assert_eq!(terms, [terms[0]; 3]);
        for node in cluster.nodes.values() {
            assert_eq!(node.only_own, Some(false), "{}", node.id);
        }
    });
}

#[test]
fn a_follower_says_who_leads_and_appends_nothing() {
    simulate(async {
        let mut cluster = Cluster::formed(2, 3).await;
        let leader = cluster.leader().unwrap();
        let follower = leader % 3 + 1;
        cluster
            .until("it knows", |c| {
                c.nodes[&follower].leadership.leader.is_some()
            })
            .await;
        let refused = cluster.append(follower, "x").await.unwrap_err();
        assert_eq!(refused, AppendError::NotLeader(Some(name(leader))));
        let large = Bytes::from(vec![0; MAX_APP_ENTRY_BYTES + 1]);
        let refused = cluster.nodes[&leader]
            .handle
            .append(None, Epoch(0), large)
            .await;
        assert_eq!(refused, Err(AppendError::TooLarge(MAX_APP_ENTRY_BYTES + 1)));
        let stale = cluster.nodes[&leader]
            .handle
            .append(Some(ShardId(3)), Epoch(5), Bytes::new())
            .await;
        assert!(
            matches!(stale, Err(AppendError::Rejected(stale)) if stale.given == Epoch(5)),
            "{stale:?}"
        );
        cluster.append(leader, "y").await.unwrap();
        assert_eq!(cluster.nodes[&leader].journal.texts(), ["y"]);
    });
}

#[test]
fn the_first_proposal_of_a_term_does_not_wait_for_another_try() {
    simulate(async {
        let mut cluster = Cluster::new(3);
        for n in 1..=3 {
            cluster.start(n).await;
        }
        cluster.initialise(1..=3);
        cluster
            .until("elected", |c| {
                c.nodes.values().any(|n| n.leadership.is_leader)
            })
            .await;
        let leader = cluster
            .nodes
            .values()
            .find(|n| n.leadership.is_leader)
            .unwrap();
        let (n, term) = (leader.id.store.0, leader.leadership.term);
        // Before any quorum ack: openraft rejects writes at this moment.
        assert_eq!(leader.quorum, None);
        let opened = LogMessage::LeaderOpened {
            leader: leader.instance.clone(),
            spans: Timing::lan().lease_spans(),
        };
        let begun = tokio::time::Instant::now();
        leader.handle.propose(term, opened);
        cluster
            .until("opened", |c| !c.nodes[&n].changes.is_empty())
            .await;
        assert!(begun.elapsed() < 20 * MS, "{:?}", begun.elapsed());
        assert!(matches!(
            cluster.nodes[&n].changes[0].2,
            Change::LeaderOpened { .. }
        ));
    });
}

#[test]
fn p1_a_proposal_of_another_term_is_dropped() {
    simulate(async {
        let mut cluster = Cluster::formed(4, 3).await;
        let leader = cluster.leader().unwrap();
        let term = cluster.term(leader);
        let commit = |decided| LogMessage::ShardMapCommitted {
            map: LogIndex(1),
            term: decided,
        };
        let node = &cluster.nodes[&leader];
        node.handle.propose(Term(term.0 - 1), commit(Term(8)));
        node.handle.propose(Term(term.0 + 1), commit(Term(9)));
        for other in cluster.nodes.values().filter(|n| n.id != node.id) {
            other.handle.propose(term, commit(Term(10)));
        }
        cluster.run_for(300 * MS).await;
        cluster.nodes[&leader].handle.propose(term, commit(term));
        cluster
            .until("the one of this term", |c| {
                !c.nodes[&leader].changes.is_empty()
            })
            .await;
        let changes: Vec<_> = cluster.nodes[&leader]
            .changes
            .iter()
            .map(|(_, _, change)| change)
            .collect();
        // One of another deciding term would be void by `OtherTerm`.
        assert_eq!(changes, [&Change::Void(VoidReason::NotLatest)]);
    });
}

#[test]
fn l3_l6_an_isolated_leader_gets_no_quorum_appends_nothing_and_knows_no_leader() {
    simulate(async {
        let mut cluster = Cluster::formed(5, 3).await;
        let old = cluster.leader().unwrap();
        let old_term = cluster.term(old);
        cluster.run_for(200 * MS).await;
        cluster.isolate(old);
        let cut_at = cluster.nodes[&old].environment.now();
        let handle = cluster.nodes[&old].handle.clone();
        let append = |text| handle.append(None, Epoch(0), Bytes::from_static(text));
        let mut lost = Box::pin(append(b"lost"));
        // Its lease is still valid: the entry is in its log, and its fate is known only after the cut is healed.
        assert!(tokio::time::timeout(20 * MS, &mut lost).await.is_err());
        cluster
            .until("a successor", |c| c.leader().is_some_and(|n| n != old))
            .await;
        cluster.run_for(100 * MS).await;
        assert_eq!(append(b"late").await, Err(AppendError::NotLeader(None)));
        cluster.drain();
        let q = cluster.nodes[&old].quorum.unwrap();
        assert!(q.0 == old_term && q.1 <= cut_at, "{q:?} after {cut_at:?}");
        let view = &cluster.nodes[&old].leadership;
        assert_eq!((view.term, view.leader.as_ref()), (old_term, None));
        cluster.heal();
        assert_eq!(lost.await, Err(AppendError::Unknown));
        cluster
            .until("deposed", |c| !c.nodes[&old].leadership.is_leader)
            .await;
        let successor = cluster.leader().unwrap();
        let (index, _) = cluster.append(successor, "kept").await.unwrap();
        handle.wait_applied(index).await.unwrap();
        assert_eq!(cluster.nodes[&old].journal.texts(), ["kept"]);
    });
}

#[test]
fn l3_a_deaf_leader_is_acknowledged_by_nobody() {
    simulate(async {
        let mut cluster = Cluster::formed(6, 3).await;
        let old = cluster.leader().unwrap();
        cluster.run_for(200 * MS).await;
        for other in (1..=3).filter(|&n| n != old) {
            cluster.cut_one_way(other, old);
        }
        let cut_at = cluster.nodes[&old].environment.now();
        // Its heartbeats still arrive; it must fall silent for the others to elect one (rule L6).
        cluster
            .until("a successor", |c| c.leader().is_some_and(|n| n != old))
            .await;
        assert!(cluster.nodes[&old].quorum.unwrap().1 <= cut_at);
    });
}

#[test]
fn l3_quorum_acks_come_with_every_heartbeat_and_name_when_it_was_sent() {
    simulate(async {
        let mut cluster = Cluster::formed(7, 3).await;
        let leader = cluster.leader().unwrap();
        let timing = Timing::lan();
        let mut oldest = Duration::ZERO;
        for _ in 0..400 {
            cluster.run_for(MS).await;
            let now = cluster.nodes[&leader].environment.now();
            oldest = oldest.max(now.since(cluster.nodes[&leader].quorum.unwrap().1));
        }
        // A heartbeat interval, the tick that it waits for, and a round trip.
        let bound = timing.heartbeat + timing.heartbeat * 13 / 64 * 2 + 4 * MS;
        assert!(oldest <= bound, "{oldest:?}");
        assert!(
            oldest >= 2 * MS,
            "it takes 1.4 ms there and back: {oldest:?} is when the answer came"
        );
    });
}

#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn l3_q_is_never_later_than_an_append_that_was_answered() {
    simulate(async {
        let mut cluster = Cluster::formed(21, 3).await;
        let leader = cluster.leader().unwrap();
        cluster.jitter(12 * MS);
        let mut appends = Vec::new();
        let mut seen = 0;
        for step in 0..2_000 {
            let handle = cluster.nodes[&leader].handle.clone();
            appends.push(tokio::spawn(async move {
                handle.append(None, Epoch(0), Bytes::new()).await
            }));
            tokio::time::sleep(MS).await;
            let before = cluster.nodes[&leader].quorum;
            cluster.drain();
            let q = cluster.nodes[&leader].quorum;
            if q != before {
                // With the leader itself, one of the two others is a quorum.
                let answered = cluster.hub.answered.lock().unwrap();
                let from = |(pair, _): &(&(_, _), _)| pair.0 == name(leader);
                let newest = answered
                    .iter()
                    .filter(from)
                    .map(|(_, at)| *at)
                    .max()
                    .unwrap();
                assert!(q.unwrap().1 <= newest, "step {step}: {q:?}, but {newest:?}");
                seen += 1;
            }
        }
        assert!(seen > 100, "{seen}");
        for append in appends {
            append.await.unwrap().unwrap();
        }
    });
}

#[test]
fn an_isolated_follower_knows_no_leader_and_disturbs_nobody_when_it_comes_back() {
    simulate(async {
        let mut cluster = Cluster::formed(22, 3).await;
        let leader = cluster.leader().unwrap();
        let follower = leader % 3 + 1;
        let term = cluster.term(leader);
        cluster
            .until("it knows", |c| {
                c.nodes[&follower].leadership.leader.is_some()
            })
            .await;
        cluster.isolate(follower);
        cluster
            .until("it knows nobody", |c| {
                c.nodes[&follower].leadership.leader.is_none()
            })
            .await;
        cluster.run_for(2_000 * MS).await;
        let (index, _) = cluster.append(leader, "meanwhile").await.unwrap();
        cluster.heal();
        let begun = tokio::time::Instant::now();
        cluster.nodes[&follower]
            .handle
            .wait_applied(index)
            .await
            .unwrap();
        assert!(
            begun.elapsed() < 400 * MS,
            "it caught up after {:?}",
            begun.elapsed()
        );
        cluster.run_for(1_000 * MS).await;
        assert_eq!(cluster.leader(), Some(leader));
        assert_eq!(
            (cluster.term(leader), cluster.term(follower)),
            (term, term),
            "pre-vote"
        );
    });
}

#[test]
fn a_hand_over_to_a_node_that_dies_ends_in_another_election() {
    simulate(async {
        let mut cluster = Cluster::formed(23, 3).await;
        let leader = cluster.leader().unwrap();
        let (to, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.run_for(100 * MS).await;
        // The third lacks an entry that is committed: only the old leader can give it to it.
        cluster.isolate(third);
        cluster.append(leader, "a").await.unwrap();
        cluster.heal();
        let id = cluster.nodes[&to].id.clone();
        cluster.nodes[&leader].handle.transfer_leadership(id);
        cluster.isolate(to);
        let old_term = cluster.term(leader);
        cluster
            .until("another leader", |c| {
                c.leader().is_some_and(|n| n != to && c.term(n) > old_term)
            })
            .await;
        let next = cluster.leader().unwrap();
        cluster.append(next, "b").await.unwrap();
        assert_eq!(cluster.nodes[&next].journal.texts(), ["a", "b"]);
    });
}

#[test]
fn l3_a_sole_voter_acknowledges_itself_until_it_stops() {
    simulate(async {
        let mut cluster = Cluster::formed(8, 1).await;
        cluster.run_for(500 * MS).await;
        let node = &cluster.nodes[&1];
        let age = node.environment.now().since(node.quorum.unwrap().1);
        assert!(age <= 30 * MS, "{age:?}");
        cluster.append(1, "a").await.unwrap();
    });
}

#[test]
fn leadership_is_handed_to_the_node_that_is_named() {
    simulate(async {
        let mut cluster = Cluster::formed(9, 3).await;
        let from = cluster.leader().unwrap();
        let to = from % 3 + 1;
        let term = cluster.term(from);
        let stranger = RaftId {
            node: name(9),
            store: StoreId(9),
        };
        cluster.nodes[&from].handle.transfer_leadership(stranger);
        cluster.run_for(300 * MS).await;
        assert_eq!(cluster.leader(), Some(from), "handed to nobody");
        let begun = tokio::time::Instant::now();
        let id = cluster.nodes[&to].id.clone();
        cluster.nodes[&from].handle.transfer_leadership(id);
        cluster
            .until("handed over", |c| c.nodes[&to].leadership.is_leader)
            .await;
        assert!(begun.elapsed() < 40 * MS, "{:?}", begun.elapsed());
        assert_eq!(cluster.term(to), Term(term.0 + 1));
        cluster.append(to, "after").await.unwrap();
    });
}

// Tokio's own choices follow the seed only with this flag.
#[cfg(tokio_unstable)]
#[test]
fn a_seed_repeats_its_elections_to_the_message() {
    let run = |seed| {
        simulate(async move {
            let mut cluster = Cluster::formed(seed, 5).await;
            for _ in 0..3 {
                let leader = cluster.leader().unwrap();
                cluster.isolate(leader);
                cluster
                    .until("a successor", |c| c.leader().is_some_and(|n| n != leader))
                    .await;
                cluster.heal();
                cluster.run_for(200 * MS).await;
            }
            cluster.hub.trace.lock().unwrap().clone()
        })
    };
    let first = run(19);
    assert!(first.len() > 100);
    assert_eq!(first, run(19));
    assert_ne!(first, run(20));
}

/// Rule L4 relies on this: a leader's `q` is never later than the next leader's election.
#[test]
#[ignore = "a long simulation: .ci/run simulations"]
fn l3_l4_under_random_faults_no_quorum_is_later_than_the_next_election() {
    for seed in 30..36 {
        simulate(random_faults(seed));
    }
}

async fn random_faults(seed: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut cluster = Cluster::formed(seed, 5).await;
    cluster.jitter(8 * MS);
    let begun = tokio::time::Instant::now();
    let mut elected: BTreeMap<Term, Duration> = BTreeMap::new();
    let mut acknowledged = Vec::new();
    let mut appends = Vec::new();
    for step in 0..6_000 {
        let draw = rng.next_u32();
        let (a, b) = (u64::from(draw >> 8) % 5 + 1, u64::from(draw >> 16) % 5 + 1);
        match draw % 1_000 {
            0..3 => cluster.isolate(cluster.leader().unwrap_or(a)),
            3..6 if a != b => cluster.cut_one_way(a, b),
            6..9 => cluster.heal(),
            9 => cluster.nodes[&a]
                .handle
                .transfer_leadership(cluster.nodes[&b].id.clone()),
            10..150 => {
                let handle = cluster.nodes[&a].handle.clone();
                let text = Bytes::from(format!("{step}"));
                let append = async move {
                    handle
                        .append(None, Epoch(0), text.clone())
                        .await
                        .map(|_| text)
                };
                appends.push(tokio::spawn(append));
            }
            _ => {}
        }
        cluster.run_for(MS).await;
        for node in cluster.nodes.values() {
            if node.leadership.is_leader {
                elected
                    .entry(node.leadership.term)
                    .or_insert(begun.elapsed());
            }
            let Some((term, q)) = node.quorum else {
                continue;
            };
            let age = node.environment.now().since(q);
            let next = elected.range(Term(term.0 + 1)..).next();
            if let Some((later, at)) = next {
                assert!(
                    begun.elapsed().saturating_sub(age) <= *at,
                    "seed {seed}: {term} acts after {later}"
                );
            }
        }
    }
    cluster.heal();
    cluster
        .until("a leader at the end", |c| c.leader().is_some())
        .await;
    let leader = cluster.leader().unwrap();
    let (index, _) = cluster.append(leader, "end").await.unwrap();
    for append in appends {
        acknowledged.extend(append.await.unwrap().ok());
    }
    for node in cluster.nodes.values() {
        node.handle.wait_applied(index).await.unwrap();
        let texts = node.journal.texts();
        assert_eq!(texts, cluster.nodes[&leader].journal.texts(), "seed {seed}");
        for text in &acknowledged {
            let text = String::from_utf8_lossy(text);
            assert_eq!(
                texts.iter().filter(|t| **t == text).count(),
                1,
                "seed {seed}: {text}"
            );
        }
    }
    assert!(
        elected.len() > 3 && acknowledged.len() > 20,
        "{elected:?} {}",
        acknowledged.len()
    );
}
