//! What a program's default subscriber shows.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;

use crate::common::{simulate, three};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut self.0.lock().unwrap())).unwrap()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn an_idle_cluster_logs_nothing_and_an_election_still_does() {
    // While a process has only one subscriber, another test's thread can decide that a log statement is disabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::fmt().with_writer(io::sink).finish());
    let (log, subscriber) = (Log::default(), tracing_subscriber::fmt());
    let writer = log.clone();
    let subscriber = subscriber.with_writer(move || writer.clone()).finish();
    let _default = tracing::subscriber::set_default(subscriber);
    simulate(async {
        let world = three(1).await;
        sleep(Duration::from_secs(5)).await;
        log.take();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(log.take(), "");
        world.nodes[&world.leader()].cluster.step_down();
        sleep(Duration::from_secs(1)).await;
        assert!(log.take().contains("openraft::core::raft_core"));
    });
}
