//! Bare raft, which the simulators' speed is compared with. As a unit test it would compile openraft once more.

use std::time::Duration;

use funk_sim_tests::idle_raft::IdleRaft;

#[test]
fn five_nodes_keep_a_leader_and_do_little_else() {
    for tick in [1, 5] {
        let mut raft = IdleRaft::new(1, 5, Duration::from_millis(tick));
        raft.form().unwrap();
        raft.run_for(Duration::from_secs(1)).unwrap();
        let (leader, before) = (raft.leader(), raft.messages());
        raft.run_for(Duration::from_secs(10)).unwrap();
        assert!(leader.is_some());
        assert_eq!(raft.leader(), leader);
        // A heartbeat every 20 ms to each of four, and its answer.
        let messages = (raft.messages() - before) / 10;
        assert!((300..=500).contains(&messages), "{messages} a second");
    }
}
