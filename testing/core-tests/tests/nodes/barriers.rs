//! Rule R7: after a barrier, a node has applied all that was committed before it.

use std::time::Duration;

use funk::Storage;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::bad_link::BadLink;
use crate::common::{simulate, three};

#[test]
fn r7_barriers_share_only_a_request_that_begins_after_them() {
    simulate(async {
        let mut world = three(1).await;
        let link = BadLink::new(world.network.transport(), Duration::ZERO);
        world
            .start_with(4, Storage::memory(), |builder| {
                builder.transport(link.clone())
            })
            .await;
        world.settled().await;
        let (reader, leader) = (world.node(4), &world.nodes[&world.leader()].cluster);
        reader.environment.pace_state(|| Duration::from_millis(100));
        link.set_delay(Duration::from_millis(30));
        let later = async {
            sleep(Duration::from_millis(10)).await;
            leader.propose("k").await.unwrap();
            try_join_all((0..100).map(|_| reader.cluster.barrier()))
                .await
                .unwrap();
            assert_eq!(reader.counters.value(b"k"), 1);
        };
        tokio::join!(reader.cluster.barrier(), later).0.unwrap();
        assert_eq!(reader.cluster.counters()["barriers confirmed"], 2);
    });
}

#[test]
fn r7_a_barrier_outlasts_its_leader() {
    simulate(async {
        let world = three(2).await;
        let (reader, leader) = (
            &world.nodes[&world.followers()[0]],
            &world.nodes[&world.leader()],
        );
        reader.cluster.barrier().await.unwrap();
        leader.cluster.propose("k").await.unwrap();
        leader.environment.pause();
        reader.cluster.barrier().await.unwrap();
        assert_eq!(reader.counters.value(b"k"), 1);
    });
}
