use funk_cluster::sim::models::{Counter, CounterOperation::Increment};
use funk_cluster::sim::{self, FencedStore, History, TestCluster};

use super::*;

async fn next(cluster: &TestCluster, customer: &'static str) -> Result<(u64, u64), BoxError> {
    Ok(cluster.service_client().ask(customer, Next).await??)
}

pub(super) async fn test(cluster: &TestCluster, store: &FencedStore) -> Result<(), BoxError> {
    let history = History::default();
    let order = async |customer| {
        let mut latest = 0;
        while !cluster.is_healed() {
            let call = next(cluster, customer);
            let reply = history.record(customer, call, |reply| Increment(reply.map(|it| it.1)));
            if let Ok((period, _)) = reply.await {
                assert!(period >= latest, "the period of {customer} goes back");
                latest = period;
            }
        }
    };
    tokio::join!(order("ann"), order("ann"), order("bob"), order("eve"));
    history.check(&Counter)?;

    for customer in ["ann", "bob", "eve"] {
        let numbers = store.values(customer).into_iter().map(|it| parse(&it));
        assert!(numbers.is_sorted(), "{customer}'s stored number goes back");
    }

    let (before, _) = next(cluster, "ann").await?;
    cluster.sleep(10 * PERIOD).await;
    let passed = next(cluster, "ann").await?.0 - before;
    assert!((5..=12).contains(&passed), "{passed} periods, not 10");
    Ok(())
}

#[test]
fn each_number_is_given_once() {
    let describe = |builder, store: &FencedStore| node(builder, store.clone());
    sim::check_service(0..8, FencedStore::default, describe, test);
}
