//! A panic in an essential task ends the node visibly. On real clocks: a simulation collects panics instead.

use std::fmt::Write;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use funk::transport::memory::MemoryNetwork;
use funk::{Applied, Cluster, ReplicatedState, RestoreError, Storage};
use tracing::Subscriber;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::common::PATIENCE;
use crate::durable::Temporary;

/// Gives the target and the fields of each event to a function.
struct OnEvent<F>(F);

impl<S: Subscriber, F: Fn(&str, String) + 'static> Layer<S> for OnEvent<F> {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(
            &mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
                write!(text, "{field}={value:?} ").unwrap();
            },
        );
        self.0(event.metadata().target(), text);
    }
}

/// Sets the subscriber of this thread.
pub(crate) fn on_event(act: impl Fn(&str, String) + Send + Sync + 'static) -> DefaultGuard {
    tracing::subscriber::set_default(tracing_subscriber::registry().with(OnEvent(act)))
}

async fn start(storage: Storage) -> Cluster {
    let node = Cluster::builder("panics", "n1").transport(MemoryNetwork::new().transport());
    let node = node.storage(storage).start().await.unwrap();
    assert!(node.operational(PATIENCE).await);
    node
}

async fn assert_fails(node: &Cluster, reason: &str) {
    let ended = tokio::time::timeout(PATIENCE, node.ended()).await;
    ended.expect("the node stops");
    let failure = node.failure().expect("a failure");
    assert!(failure.contains(reason), "{failure}");
    let health = node.health();
    assert!(health.live.is_err() && health.ready.is_err(), "{health:?}");
}

#[tokio::test]
async fn a_subscriber_that_panics_stops_the_node_and_frees_its_directory() {
    let _alone = crate::threads::LOG_THREADS.lock().await;
    // The driver, a task of raft, and everything at once, which includes the cleanup.
    for victim in ["funk::node::driver", "openraft::core", ""] {
        let directory = Temporary::new("panics");
        let armed = Arc::new(Mutex::new(None));
        let target_to_fail = armed.clone();
        let _subscriber = on_event(move |target, _| {
            let victim: Option<&str> = *target_to_fail.lock().unwrap();
            if victim.is_some_and(|victim| target.starts_with(victim)) {
                panic!("the log is broken");
            }
        });
        let node = start(Storage::dir(directory.of(1))).await;
        *armed.lock().unwrap() = Some(victim);
        assert_fails(&node, "the log is broken").await;
        *armed.lock().unwrap() = None;
        start(Storage::dir(directory.of(1))).await.stop().await;
    }
}

#[tokio::test]
async fn a_supervised_task_that_panics_stops_the_node() {
    let node = start(Storage::memory()).await;
    node.spawn_supervised("the server", async { panic!("no route") });
    assert_fails(&node, "the server panicked: no route").await;
}

#[tokio::test]
async fn a_state_that_panics_on_its_thread_stops_the_node() {
    struct Fragile;
    impl ReplicatedState for Fragile {
        fn apply(&mut self, _: Applied<'_>) -> Bytes {
            panic!("it cannot apply")
        }
        fn snapshot(&self) -> Bytes {
            Bytes::new()
        }
        fn restore(&mut self, _: Bytes) -> Result<(), RestoreError> {
            Ok(())
        }
    }
    let node = Cluster::builder("panics", "n1").transport(MemoryNetwork::new().transport());
    let node = node
        .state(Fragile)
        .storage(funk::Storage::memory())
        .start()
        .await
        .unwrap();
    assert!(node.operational(PATIENCE).await);
    let _ = node.propose("entry").await;
    assert_fails(&node, "panicked").await;
}
