//! The suite reports the optional parts that a transport lacks, and lets it pass.

use super::*;
use crate::transport::memory::{MemoryNetwork, MemoryTransport};
use crate::transport::{ClusterGate, TransportCounters};

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    /// It has none of the optional parts, and its fixture makes no clients.
    Minimal,
    DropsSuperseded,
    IgnoresGate,
    ClientsAreNodes,
    NobodyOperates,
    AllOperate,
}

/// The transport in memory, with a flaw.
struct Flawed(Arc<MemoryTransport>, Flaw);

impl Transport for Flawed {
    fn start(&self, mut local: LocalNode) -> Result<mpsc::Receiver<Incoming>, TransportError> {
        if self.1 == Flaw::ClientsAreNodes {
            local.kind = PeerKind::Node;
        }
        let mut incoming = self.0.start(local)?;
        if !matches!(self.1, Flaw::Minimal | Flaw::DropsSuperseded) {
            return Ok(incoming);
        }
        let (sender, filtered) = mpsc::channel(1);
        Environment::current().spawn(async move {
            while let Some(next) = incoming.recv().await {
                if !matches!(next, Incoming::Superseded { .. }) {
                    let _ = sender.send(next).await;
                }
            }
        });
        Ok(filtered)
    }

    fn set_gate(&self, gate: ClusterGate) {
        if !matches!(self.1, Flaw::Minimal | Flaw::IgnoresGate) {
            self.0.set_gate(gate);
        }
    }

    fn may_operate(&self, client: &Peer) -> bool {
        match self.1 {
            Flaw::Minimal | Flaw::NobodyOperates => false,
            Flaw::AllOperate => true,
            _ => client.instance.node == name("olga"),
        }
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn send_datagram(&self, to: &PeerAddr, payload: Bytes) {
        self.0.send_datagram(to, payload);
    }

    fn open_stream<'a>(
        &'a self,
        to: &'a PeerAddr,
    ) -> BoxFuture<'a, Result<(Peer, Stream), TransportError>> {
        self.0.open_stream(to)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.close()
    }

    fn abort(&self) {
        self.0.abort();
    }

    fn counters(&self) -> TransportCounters {
        self.0.counters()
    }
}

struct Network(MemoryNetwork, Flaw);

impl Fixture for Network {
    fn bind<'a>(
        &'a self,
        _: &'a NodeId,
        addr: Option<SocketAddr>,
    ) -> BoxFuture<'a, Arc<dyn Transport>> {
        let bound = match addr {
            Some(addr) => self.0.transport_at(addr).unwrap(),
            None => self.0.transport(),
        };
        Box::pin(async { Arc::new(Flawed(bound, self.1)) as _ })
    }

    fn bind_client<'a>(&'a self, client: &'a NodeId) -> BoxFuture<'a, Option<Arc<dyn Transport>>> {
        Box::pin(async {
            let bound = self.bind(client, None).await;
            (self.1 != Flaw::Minimal).then_some(bound)
        })
    }

    fn bind_operator<'a>(&'a self, name: &'a NodeId) -> BoxFuture<'a, Option<Arc<dyn Transport>>> {
        self.bind_client(name)
    }

    fn vacant_addr(&self) -> SocketAddr {
        ([10, 255, 255, 255], 1).into()
    }
}

#[tokio::test(start_paused = true)]
async fn a_transport_without_any_optional_part_passes() {
    let fixture = Network(MemoryNetwork::new(), Flaw::Minimal);
    let missing = check_all(&fixture).await;
    let parts: Vec<_> = missing.iter().map(|missing| missing.part).collect();
    use Part::*;
    assert_eq!(parts, [Superseded, Gate, Clients, Operators]);
    let message = missing[0].to_string();
    assert!(message.contains("got no `Superseded`"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn each_flaw_fails_the_cases_of_its_part() {
    use Part::*;
    for (flaw, expected) in [
        (Flaw::None, &[][..]),
        (Flaw::DropsSuperseded, &[Superseded]),
        (Flaw::IgnoresGate, &[Gate, Gate]),
        (Flaw::ClientsAreNodes, &[Clients, Clients]),
        (Flaw::NobodyOperates, &[Operators]),
        (Flaw::AllOperate, &[Operators]),
    ] {
        let (fixture, mut failed) = (Network(MemoryNetwork::new(), flaw), Vec::new());
        for case in CASES.iter().filter(|case| case.part().is_some()) {
            failed.extend(case.check(&fixture).await.err());
        }
        let parts: Vec<_> = failed.iter().map(|missing| missing.part).collect();
        assert_eq!(parts, expected, "{failed:#?}");
    }
}
