//! Nodes on real threads and real clocks: what an application that blocks does to them shows nowhere else.

use std::sync::mpsc;
use std::time::Duration;

use crate::common::PATIENCE;
use crate::durable::Temporary;
use funk::transport::memory::MemoryNetwork;
use funk::{Cluster, Storage};

/// Held by tests whose nodes have a real log thread: one of them counts those of the whole process.
pub(crate) static LOG_THREADS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Threads of this process that have such a name.
#[cfg(target_os = "linux")]
fn threads(name: &str) -> usize {
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    // One that ends meanwhile has no name any more.
    let names = threads.map(|thread| std::fs::read_to_string(thread.unwrap().path().join("comm")));
    names
        .filter(|found| found.as_ref().is_ok_and(|found| found.trim() == name))
        .count()
}

#[test]
fn the_log_is_written_while_all_blocking_threads_are_taken() {
    const BLOCKING: usize = 2;
    let _alone = LOG_THREADS.blocking_lock();
    #[cfg(target_os = "linux")]
    while threads("funk-log") > 0 {
        std::thread::yield_now();
    }
    let directory = Temporary::new("blocked");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).max_blocking_threads(BLOCKING);
    let runtime = runtime.enable_time().build().unwrap();
    let gates: Vec<_> = (0..2 * BLOCKING)
        .map(|_| {
            let (gate, closed) = mpsc::channel::<()>();
            runtime.spawn_blocking(move || closed.recv());
            gate
        })
        .collect();
    runtime.block_on(async {
        let node = Cluster::builder("blocked", "n1")
            .transport(MemoryNetwork::new().transport())
            .storage(Storage::dir(directory.of(1)))
            .bootstrap_expect(1);
        let node = node.start().await.unwrap();
        assert!(node.operational(PATIENCE).await);
        node.propose("written").await.unwrap();
        #[cfg(target_os = "linux")]
        assert_eq!(threads("funk-log"), 1);
        node.stop().await;
        drop(node);
        #[cfg(target_os = "linux")]
        while threads("funk-log") > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    drop(gates);
}
