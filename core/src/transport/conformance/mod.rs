//! Tests that every implementation of [`Transport`] must pass.
//!
//! Implement [`Fixture`] for the transport and await [`run_all`] in a test, inside the runtime (or the simulated
//! host) that the transport needs. Each case starts nodes of its own, so their order does not matter, and one
//! that fails panics with its name. No case depends on the wall clock; [`HANG`] only ends a case that hangs.
//!
//! The suite also tests these parts of the contract:
//!
//! - A peer may learn of a stream only with its first byte.
//! - A datagram may be lost, so cases resend until one arrives.
//! - A refused connection is distinguishable from an unreachable address.
//! - Contact from a newer incarnation of a node resets the streams with its older one.
//!
//! # Optional parts
//!
//! A transport passes without the optional [`Part`]s: [`run_all`] names those that are missing on standard error. To require them,
//! assert that [`check_all`] returns none. The manual has a guide to writing a transport, `docs/building/transports.md`.

use std::fmt;
use std::future::Future;
use std::io::Write;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::{BoxFuture, Incoming, LocalNode, Peer, PeerKind, Stream, Transport, TransportError};
use crate::runtime::Environment;
use crate::types::ids::{BootId, ClusterName, Instance, NodeId, PeerAddr};
use crate::types::versions::VersionRange;

mod clients;
mod datagrams;
mod endings;
mod gate;
mod identity;
mod parts;
mod streams;
mod superseded;
#[cfg(test)]
mod tests;
mod versions;

pub use parts::{Missing, Part};

/// How long a case may take, by the node's clock, before it counts as hung. Generous, because a loaded machine is not a
/// bug.
pub const HANG: Duration = Duration::from_secs(120);
/// How long a case waits to confirm that nothing arrives. Long enough for a message on loopback.
const SILENCE: Duration = Duration::from_millis(400);
/// Interval at which a datagram that may be lost is resent.
const RESEND: Duration = Duration::from_millis(50);
/// How often a case provokes a notification, and waits [`SILENCE`] for it, before it counts as missing.
const ROUNDS: usize = 10;
const CLUSTER: &str = "conformance";

/// Creates the transports under test. Implement this to run the suite.
pub trait Fixture: Send + Sync {
    /// Creates a transport that is not started yet, with credentials for `node`. Other transports of this fixture must
    /// be able to reach it.
    ///
    /// It listens at `addr` if one is given: the address of an earlier transport that was closed or aborted (wait
    /// for it to come free if need be), otherwise at any free one. [`Transport::local_addr`] must be an address
    /// that peers can send to.
    fn bind<'a>(
        &'a self,
        node: &'a NodeId,
        addr: Option<SocketAddr>,
    ) -> BoxFuture<'a, Arc<dyn Transport>>;

    /// An address at which no transport listens.
    fn vacant_addr(&self) -> SocketAddr;

    /// Creates a transport that is not started yet, with the credentials of a client that is no operator. `None` by default, so that
    /// [`Part::Clients`] counts as missing.
    fn bind_client<'a>(&'a self, _client: &'a NodeId) -> BoxFuture<'a, Option<Arc<dyn Transport>>> {
        Box::pin(async { None })
    }

    /// The same for a client that [may operate](Transport::may_operate). `None` by default, so that [`Part::Operators`] counts as
    /// missing.
    fn bind_operator<'a>(
        &'a self,
        _client: &'a NodeId,
    ) -> BoxFuture<'a, Option<Arc<dyn Transport>>> {
        Box::pin(async { None })
    }
}

/// Why an optional part is missing. Its cases avoid panics, which would fail a simulation.
type Checked = Result<(), String>;
type Run = for<'a> fn(&'a dyn Fixture) -> BoxFuture<'a, Checked>;

/// One case of the suite.
#[derive(Clone, Copy)]
pub struct Case {
    /// Name of the case, which says what it tests, in snake case.
    pub name: &'static str,
    part: Option<Part>,
    run: Run,
}

impl fmt::Debug for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Case {
    /// The optional part that the case tests; `None` if every transport must pass it.
    pub fn part(&self) -> Option<Part> {
        self.part
    }

    /// Runs the case. If it tests an optional part and fails, this prints a warning to standard error.
    ///
    /// # Panics
    ///
    /// As [`check`](Self::check).
    pub async fn run(&self, fixture: &dyn Fixture) {
        self.check(fixture).await.err().iter().for_each(report);
    }

    /// Runs the case.
    ///
    /// # Errors
    ///
    /// If it tests an optional part, and the transport fails it.
    ///
    /// # Panics
    ///
    /// With the case's name, if the transport fails any other case or takes longer than [`HANG`] for it.
    pub async fn check(&self, fixture: &dyn Fixture) -> Result<(), Missing> {
        let run = AssertUnwindSafe((self.run)(fixture)).catch_unwind();
        let reason = match Environment::current().timeout(HANG, run).await {
            Some(Ok(Ok(()))) => return Ok(()),
            Some(Ok(Err(reason))) => reason,
            Some(Err(panic)) => panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("see above")
                .to_owned(),
            None => "hung".to_owned(),
        };
        let case = self.name;
        match self.part {
            Some(part) => Err(Missing { part, case, reason }),
            None => panic!("transport conformance, {case}: {reason}"),
        }
    }
}

fn report(missing: &Missing) {
    // The test harness would hide `eprintln!` in a test that passes.
    let _ = writeln!(std::io::stderr(), "{missing}");
}

macro_rules! cases {
    ($($module:ident::$case:ident,)* ; $($part:ident => $of:ident::$optional:ident,)*) => {
        /// Every case, those of optional parts last.
        pub const CASES: &[Case] = &[
            $(Case {
                name: stringify!($case),
                part: None,
                run: |fixture| Box::pin($module::$case(fixture).map(Ok)),
            },)*
            $(Case {
                name: stringify!($optional),
                part: Some(Part::$part),
                run: |fixture| Box::pin($of::$optional(fixture)),
            },)*
        ];
    };
}

cases! {
    datagrams::datagrams_arrive_whole_and_say_who_sent_them,
    datagrams::a_sender_can_be_answered,
    datagrams::too_large_a_datagram_is_dropped_and_counted,
    datagrams::a_full_queue_drops_datagrams_and_counts_them,
    streams::streams_carry_bytes_both_ways_and_say_who_is_there,
    streams::each_direction_ends_on_its_own,
    streams::eight_mebibytes_pass_both_ways_at_once,
    streams::what_was_shut_down_arrives_although_the_stream_is_dropped,
    streams::a_dropped_sender_is_no_clean_end,
    streams::a_dropped_receiver_stops_the_sender,
    streams::many_streams_at_once_do_not_mix,
    streams::streams_wait_for_a_busy_acceptor,
    streams::a_stalled_stream_does_not_hold_up_others,
    identity::a_seed_address_says_who_answers,
    identity::a_named_peer_that_is_somebody_else_is_refused,
    identity::a_name_is_checked_on_a_connection_that_exists,
    identity::another_cluster_is_refused,
    versions::the_highest_version_in_common_is_spoken,
    versions::without_a_version_in_common_both_are_told_which_the_other_speaks,
    identity::nobody_there_is_unreachable,
    identity::simultaneous_dials_both_succeed,
    identity::a_newer_run_replaces_an_older_one,
    identity::a_restarted_node_is_reached_at_its_old_address,
    endings::the_local_address_is_known_before_the_start,
    endings::a_close_is_noticed,
    endings::a_closed_transport_says_so,
    endings::an_abort_is_silent,
    endings::an_aborted_node_neither_sends_nor_hears,
    ;
    Superseded => superseded::an_older_run_is_refused_and_told_so,
    Gate => gate::a_node_without_a_cluster_id_is_admitted,
    Gate => gate::another_cluster_id_is_refused_before_it_supersedes_anybody,
    Gate => gate::both_gates_learn_the_other_cluster_and_its_rank,
    Clients => clients::a_client_calls_a_node_and_is_known_as_a_client,
    Clients => clients::clients_share_names_with_each_other_and_with_nodes,
    Clients => clients::a_client_of_another_cluster_is_refused,
    Operators => clients::only_an_operator_may_operate,
}

/// Runs the cases one after the other, and names the optional parts that are missing on standard error.
///
/// # Panics
///
/// At the first required case that fails: see [`Case::check`].
pub async fn run_all(fixture: &dyn Fixture) {
    check_all(fixture).await.iter().for_each(report);
}

/// Runs the cases one after the other, and returns the optional parts that are missing, each with its first case that failed.
///
/// # Panics
///
/// At the first required case that fails: see [`Case::check`].
pub async fn check_all(fixture: &dyn Fixture) -> Vec<Missing> {
    let mut missing: Vec<Missing> = Vec::new();
    for case in CASES {
        if !missing.iter().any(|known| case.part == Some(known.part)) {
            missing.extend(case.check(fixture).await.err());
        }
    }
    missing
}

/// A node of a case.
struct Node {
    transport: Arc<dyn Transport>,
    instance: Instance,
    incoming: mpsc::Receiver<Incoming>,
}

fn name(name: &str) -> NodeId {
    NodeId::new(name).expect("a name of the suite")
}

/// An incarnation of a node of [`CLUSTER`].
fn local(node: &str, boot: u64) -> LocalNode {
    LocalNode {
        versions: VersionRange::SPOKEN,
        kind: PeerKind::Node,
        cluster: ClusterName::new(CLUSTER).expect("a name of the suite"),
        instance: Instance {
            node: name(node),
            boot: BootId(boot),
        },
    }
}

impl Node {
    /// The first incarnation of a node of [`CLUSTER`], at any address.
    async fn start(fixture: &dyn Fixture, node: &str) -> Self {
        Self::start_local(fixture, local(node, 1), None).await
    }

    async fn start_as(
        fixture: &dyn Fixture,
        node: &str,
        boot: u64,
        cluster: &str,
        addr: Option<SocketAddr>,
    ) -> Self {
        let local = LocalNode {
            cluster: ClusterName::new(cluster).expect("a name of the suite"),
            ..local(node, boot)
        };
        Self::start_local(fixture, local, addr).await
    }

    /// One that speaks these versions of the protocol.
    async fn start_speaking(fixture: &dyn Fixture, node: &str, oldest: u8, newest: u8) -> Self {
        let local = LocalNode {
            versions: VersionRange { oldest, newest },
            ..local(node, 1)
        };
        Self::start_local(fixture, local, None).await
    }

    async fn start_local(
        fixture: &dyn Fixture,
        local: LocalNode,
        addr: Option<SocketAddr>,
    ) -> Self {
        let transport = fixture.bind(&local.instance.node, addr).await;
        Self::start_on(transport, local)
    }

    fn start_on(transport: Arc<dyn Transport>, local: LocalNode) -> Self {
        let instance = local.instance.clone();
        let incoming = transport.start(local).expect("the transport starts");
        Self {
            transport,
            instance,
            incoming,
        }
    }

    /// Where others reach this node, by name.
    fn addr(&self) -> PeerAddr {
        PeerAddr {
            node: Some(self.instance.node.clone()),
            ..self.seed()
        }
    }

    /// Where others reach this node, without knowing who it is.
    fn seed(&self) -> PeerAddr {
        PeerAddr {
            node: None,
            addr: self.transport.local_addr(),
        }
    }

    fn as_peer(&self) -> Peer {
        Peer {
            version: crate::types::versions::NEWEST,
            instance: self.instance.clone(),
            kind: PeerKind::Node,
            addr: self.transport.local_addr(),
        }
    }

    fn send(&self, to: &PeerAddr, payload: &Bytes) {
        self.transport.send_datagram(to, payload.clone());
    }

    async fn open(&self, to: &PeerAddr) -> (Peer, Stream) {
        let opened = self.transport.open_stream(to).await;
        opened.unwrap_or_else(|error| panic!("{} opens a stream: {error}", self.instance))
    }

    async fn next(&mut self) -> Incoming {
        let next = self.incoming.recv().await;
        next.unwrap_or_else(|| panic!("{} hears no more", self.instance))
    }

    /// The next datagram; streams are not expected.
    async fn datagram(&mut self) -> (Peer, Bytes) {
        match self.next().await {
            Incoming::Datagram { from, payload } => (from, payload),
            Incoming::Stream { from, .. } => panic!("{} opened a stream", from.instance),
            Incoming::Superseded { by } => panic!("superseded by {by:?}"),
        }
    }

    /// The next stream; datagrams that were sent more than once may lie before it.
    async fn stream(&mut self) -> (Peer, Stream) {
        loop {
            if let Incoming::Stream { from, stream } = self.next().await {
                return (from, stream);
            }
        }
    }

    /// Echoes every stream until the node stops.
    async fn echo(&mut self) {
        while let Some(incoming) = self.incoming.recv().await {
            if let Incoming::Stream { mut stream, .. } = incoming {
                Environment::current().spawn(async move {
                    let bytes = read_all(&mut stream).await?;
                    write_all(&mut stream, &bytes).await
                });
            }
        }
    }
}

/// Repeats a datagram until it arrives; others that arrive meanwhile must be repetitions of earlier ones.
async fn send_until_received(from: &Node, to: &mut Node, payload: &Bytes) -> Peer {
    let target = to.addr();
    loop {
        from.send(&target, payload);
        let receive = async {
            loop {
                let (peer, received) = to.datagram().await;
                if received == *payload {
                    return peer;
                }
            }
        };
        if let Some(peer) = Environment::current().timeout(RESEND, receive).await {
            return peer;
        }
    }
}

/// Sends bytes and ends the direction.
async fn write_all(stream: &mut Stream, bytes: &[u8]) -> std::io::Result<()> {
    stream.send.write_all(bytes).await?;
    stream.send.shutdown().await
}

/// Reads to the clean end.
async fn read_all(stream: &mut Stream) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.recv.read_to_end(&mut bytes).await?;
    Ok(bytes)
}

/// Sends bytes on a new stream to a node that echoes, and checks what comes back.
async fn exchange(from: &dyn Transport, to: &PeerAddr, bytes: &[u8]) -> Peer {
    let (peer, mut stream) = from.open_stream(to).await.expect("a stream opens");
    write_all(&mut stream, bytes).await.expect("bytes leave");
    let echoed = read_all(&mut stream).await.expect("an answer comes");
    assert!(echoed == bytes, "the answer is of {} bytes", echoed.len());
    peer
}

fn ensure(holds: bool, otherwise: &str) -> Checked {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

/// Checks that a stream from `from` is refused.
async fn refusal(from: &Node, to: &PeerAddr) -> Checked {
    match from.transport.open_stream(to).await {
        Err(TransportError::Refused { .. }) => Ok(()),
        Err(error) => Err(format!("{} was not refused, but {error}", from.instance)),
        Ok((peer, _)) => Err(format!("{} admitted {}", peer.instance, from.instance)),
    }
}

/// Checks that a new stream from `from` reaches `to`.
async fn is_served(from: &Node, to: &mut Node) -> Checked {
    let opened = from.transport.open_stream(&to.addr()).await;
    let (_, mut ours) = opened.map_err(|error| format!("{}: {error}", from.instance))?;
    let delivered = async {
        write_all(&mut ours, b"hello").await?;
        let (peer, mut theirs) = to.stream().await;
        std::io::Result::Ok((peer, read_all(&mut theirs).await?))
    };
    let delivered = delivered.await.map_err(|error| error.to_string())?;
    let expected = (from.as_peer(), b"hello".to_vec());
    ensure(
        delivered == expected,
        "a stream has the wrong peer or bytes",
    )
}

/// Whether the future is still pending after a while in which it could have finished.
async fn stays_silent<F: Future>(future: F) -> bool {
    let finished = Environment::current().timeout(SILENCE, future).await;
    finished.is_none()
}

/// Bytes in which a swap, a gap or a repetition shows.
fn pattern(len: usize, seed: u8) -> Vec<u8> {
    let byte = |at: usize| (at as u8) ^ ((at >> 8) as u8).wrapping_mul(7) ^ seed;
    (0..len).map(byte).collect()
}
