//! Simulates clusters of your service: their network, clocks and disks, with faults, all from one seed.
//!
//! [`SimCluster`] is the place to start. It runs nodes of your service on simulated hosts, and the nodes run the code that
//! ships. You can cut their power, restart and pause them, cut or slow down the links between them and make their disks fail, or have
//! [faults happen at random](SimCluster::random_faults). [`History`] judges what your service answered. One seed
//! gives one run: the same seed always gives the same [`fingerprint`](SimCluster::fingerprint) over all messages.
//! [`Runner`](runner::Runner) tries many seeds on all cores, and explains the first that fails. `funk_cluster::sim::check_service` uses
//! both, and is the shortest way to a test. [`FencedStore`] is the mock of a database.
//!
//! [`Simulation`] is the layer below: hosts and the network between them, for any software. The nodes talk over one of two
//! transports, see [`Network`]: [`SimTransport`] uses the TCP and UDP of turmoil, and
//! [`QuicTransport`](funk_quic::QuicTransport), which ships, runs over turmoil's UDP.
//!
//! This crate needs tokio's unstable configuration, because only that lets turmoil seed tokio. Within this workspace
//! `.cargo/config.toml` sets it; elsewhere put this into yours:
//!
//! ```toml
//! [build]
//! rustflags = ["--cfg", "tokio_unstable"]
//! rustdocflags = ["--cfg", "tokio_unstable"]
//! ```
//!
//! # What runs inside a node
//!
//! The code of a service must take time, tasks and random numbers from
//! [`Environment::current`](funk::runtime::Environment::current), and do no IO except calls to other nodes. Tokio's timers
//! work, too, but their clock has no error.
//!
//! Do not use `tokio::spawn`, threads, `rand::random`, the system's clocks or the order of a `HashMap`: a seed would not
//! repeat them, or they would go on while their node is paused.
//!
//! # Example: finding a bug in a service
//!
//! This service hands out numbered tickets, and no number may be handed out twice. The last number of each shard is in a
//! store outside the cluster, which all owners write to. When a lease lapses, the library ends the handler, but not the work
//! that the handler has started: here a task, in other services a request to a database. If the process is paused between
//! the task's read and its write, the task still writes when the process goes on, even if another node owns the shard by
//! then. To prevent that, the service passes the guard's fencing token to the store, and the store checks it.
//!
//! ```
//! use std::collections::{BTreeMap, BTreeSet};
//! use std::sync::{Arc, Mutex};
//! use std::time::Duration;
//!
//! use funk::runtime::Environment;
//! use funk::{Epoch, NodeId, Request, Service, ServiceError, ServiceRequest, ShardId};
//! use funk_sim::{Failure, SimCluster, SimulationConfig};
//!
//! const SHARDS: u32 = 4;
//!
//! /// Of each shard the last ticket, and the highest token that was seen.
//! #[derive(Clone, Default)]
//! struct Store(Arc<Mutex<BTreeMap<ShardId, (u64, Epoch)>>>);
//!
//! impl Store {
//!     /// Reads the last ticket, or replaces it. Refuses tokens below the highest one.
//!     fn access(&self, shard: ShardId, token: Epoch, write: Option<u64>) -> Result<u64, ServiceError> {
//!         let mut rows = self.0.lock().unwrap();
//!         let (last, highest) = rows.entry(shard).or_default();
//!         if token < *highest {
//!             return Err("somebody else owns the shard by now".into());
//!         }
//!         *highest = token;
//!         *last = write.unwrap_or(*last);
//!         Ok(*last)
//!     }
//! }
//!
//! struct Tickets {
//!     store: Store,
//!     /// Whether it gives the store its token. It must.
//!     fenced: bool,
//!     one_at_a_time: Arc<tokio::sync::Mutex<()>>,
//! }
//!
//! impl Service for Tickets {
//!     async fn call(&self, request: ServiceRequest) -> Result<bytes::Bytes, ServiceError> {
//!         let shard = request.guard.shard();
//!         let token = if self.fenced { request.guard.epoch() } else { Epoch(0) };
//!         let (store, turn) = (self.store.clone(), self.one_at_a_time.clone());
//!         let work = async move {
//!             let _turn = turn.lock().await;
//!             let last = store.access(shard, token, None)?;
//!             Environment::current().sleep(Duration::from_millis(5)).await; // The way to the store.
//!             store.access(shard, token, Some(last + 1))
//!         };
//!         let ticket = Environment::current().spawn(work).await.expect("it does not panic")?;
//!         Ok(ticket.to_string().into())
//!     }
//! }
//!
//! /// Three nodes, a client, and one pause, longer than a lease. Everything follows from the seed.
//! fn run(seed: u64, fenced: bool) -> funk_sim::Result {
//!     let store = Store::default();
//!     let mut sim = SimCluster::new(&SimulationConfig::new(seed), move |builder, _node| {
//!         let tickets = Tickets { store: store.clone(), fenced, one_at_a_time: Default::default() };
//!         builder.bootstrap_expect(3).shards(SHARDS).storage(funk::Storage::dir("data")).service(tickets)
//!     });
//!     let nodes = sim.start_many(3);
//!
//!     let handed_out = Arc::new(Mutex::new(Vec::new()));
//!     let answers = handed_out.clone();
//!     sim.client(&NodeId::new("client").unwrap(), move |client, _node| {
//!         let answers = answers.clone();
//!         async move {
//!             for shard in (0..SHARDS).cycle().map(ShardId) {
//!                 let request = Request::shard(shard, "").deadline(Duration::from_millis(100));
//!                 if let Ok(answer) = client.call(request).await {
//!                     answers.lock().unwrap().push((shard, answer.body));
//!                 }
//!             }
//!         }
//!     });
//!     let mut seen = BTreeSet::new();
//!     sim.check(move |_| match handed_out.lock().unwrap().drain(..).find(|ticket| !seen.insert(ticket.clone())) {
//!         None => Ok(()),
//!         Some((shard, ticket)) => Err(format!("ticket {ticket:?} of shard {shard} was handed out twice")),
//!     });
//!
//!     assert!(sim.run_until_operational(Duration::from_secs(10))?);
//!     let victim = nodes[seed as usize % 3].clone();
//!     let at = sim.elapsed() + Duration::from_millis(200 + seed);
//!     let paused = victim.clone();
//!     sim.at(at, move |sim| sim.simulation().pause(&paused));
//!     sim.at(at + Duration::from_secs(1), move |sim| sim.simulation().resume(&victim));
//!     sim.run_for(Duration::from_secs(2))
//! }
//!
//! let Failure { seed, reason, .. } = (0..100).find_map(|seed| run(seed, false).err()).expect("it is wrong");
//! println!("seed {seed}: {reason}"); // seed 24: ticket b"7" of shard 0 was handed out twice
//! assert!(reason.contains("handed out twice"));
//! assert_eq!(run(seed, false).unwrap_err().reason, reason, "a seed is the same run every time");
//! for seed in 0..=seed {
//!     run(seed, true)?; // The same pauses, and nothing wrong.
//! }
//! # Ok::<(), Failure>(())
//! ```

#[cfg(not(tokio_unstable))]
compile_error!(
    "funk-sim needs `--cfg tokio_unstable`: without it turmoil cannot seed tokio, and a seed would not repeat. \
     Set `rustflags` and `rustdocflags` to [\"--cfg\", \"tokio_unstable\"] in .cargo/config.toml, and mind that a \
     RUSTFLAGS variable replaces what the file says."
);

mod cluster;
mod failure;
mod fault_list;
mod faults;
mod fenced_store;
mod foreign_panics;
mod frames;
mod hello;
mod history;
mod links;
mod network;
mod ports;
mod profile;
mod program;
mod pump;
mod quic;
mod random;
mod reach;
pub mod runner;
mod runtimes;
mod simulation;
mod transport;
mod udp;
mod verdict;

pub use cluster::{Disk, End, NodeOptions, SimCluster};
pub use failure::{Failure, Result};
pub use fault_list::{Fault, Faults};
pub use fenced_store::{FencedStore, StoreError};
pub use funk::wal::sim_disk::{SimDisk, Unsynced};
pub use funk_history::models;
pub use history::{CallFailure, History};
pub use network::{Names, Network, SimNetwork};
pub use random::Random;
pub use simulation::{Clock, SimNode, Simulation, SimulationConfig, is_killed};
pub use transport::SimTransport;
#[doc(hidden)]
pub use verdict::{CONNECTION_LIFETIME, RECOVERY_TIMEOUT};
