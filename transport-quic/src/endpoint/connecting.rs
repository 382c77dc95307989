//! Connection setup: dialling, accepting, and the checks that admit a peer.

use super::*;

impl Endpoint {
    // Dialling.

    /// The connection to a peer, made if need be.
    pub(super) async fn connect(
        self: &Arc<Self>,
        to: &PeerAddr,
    ) -> Result<Arc<Link>, TransportError> {
        if self.is_closed() {
            return Err(TransportError::Closed);
        }
        if self.is_self(to) {
            return Err(to_error(to, &Failure::Myself));
        }
        let (mut outcome, start) = {
            let mut state = self.state();
            if let Some(link) = state.connections.find(to) {
                return Ok(link.clone());
            }
            state.dials.join(to, self.monotonic())?
        };
        if start {
            self.start_dial(to.clone());
        }
        match outcome.wait_for(Option::is_some).await {
            Ok(outcome) => outcome.clone().unwrap_or(Err(TransportError::Closed)),
            Err(_) => Err(TransportError::Closed),
        }
    }

    pub(super) fn start_dial(self: &Arc<Self>, to: PeerAddr) {
        self.tasks.spawn(self.clone().dial(to));
    }

    async fn dial(self: Arc<Self>, to: PeerAddr) {
        let environment = self.tasks.environment().clone();
        let attempt = environment.timeout(self.config.connect_timeout, self.try_dial(&to));
        let outcome = attempt.await.unwrap_or_else(|| {
            let limit = self.config.connect_timeout;
            let reason = self.small_mtus.reason(canonical(to.addr));
            Err(Failure::Unreachable(
                reason.unwrap_or_else(|| format!("no answer within {limit:?}")),
            ))
        });
        match outcome {
            Ok(link) => {
                let queued = {
                    let mut state = self.state();
                    state.refusals.succeeded(to.addr);
                    state.dials.succeeded(&to, &link)
                };
                self.flush(&link, queued);
            }
            Err(failure) => {
                self.record_failure(to.addr, &failure);
                let chance = environment.next_seed();
                let error = to_error(&to, &failure);
                let now = self.monotonic();
                let dropped = {
                    let mut state = self.state();
                    state.refusals.failed(to.addr, &failure, now);
                    state.dials.failed(&to, error, now, chance)
                };
                self.counters.add_dropped(dropped);
            }
        }
    }

    /// Dials a peer that still sends on a connection of an earlier incarnation.
    pub(super) fn dial_stray(self: &Arc<Self>, addr: SocketAddr) {
        let to = PeerAddr {
            node: None,
            addr: canonical(addr),
        };
        let start = {
            let now = self.monotonic();
            let mut state = self.state();
            // If it has connected since, the peer knows of this incarnation.
            let known = state.connections.find(&to).is_some();
            !known && matches!(state.dials.join(&to, now), Ok((_, true)))
        };
        if start {
            debug!(%addr, "a peer sends on a connection that is not known here");
            self.start_dial(to);
        }
    }

    async fn try_dial(self: &Arc<Self>, to: &PeerAddr) -> Result<Arc<Link>, Failure> {
        let name = tls::server_name(to.node.as_ref());
        let tls = self.tls();
        let connecting = self
            .quic
            .connect_with(tls.client(to.addr), to.addr, &name)
            .map_err(|error| Failure::Unreachable(error.to_string()))?;
        let quic = connecting.await.map_err(|error| Failure::from(&error))?;
        let unfinished = Unfinished(Some(&quic));
        let dial = self.dial_numbers.fetch_add(1, Ordering::Relaxed);
        let refused = |refusal: Refusal| refuse(&quic, refusal);

        let (mut send, mut recv) = quic
            .open_bi()
            .await
            .map_err(|error| Failure::from(&error))?;
        let hello = self.hello(dial).encode();
        // Should this fail, reading tells the reason.
        let _ = send.write_all(&hello).await;
        let _ = send.finish();
        let theirs = Hello::read(&mut recv)
            .await
            .map_err(|error| refused(Refusal::BadHello(error)))?;
        let (kind, version) = self.check(&quic, &theirs, &tls).map_err(refused)?;
        self.check_cluster(&theirs, kind).map_err(refused)?;
        // A certificate may name several nodes.
        if let Some(expected) = &to.node
            && *expected != theirs.instance.node
        {
            return Err(refused(Refusal::Unexpected {
                expected: expected.clone(),
                theirs: theirs.instance,
            }));
        }
        self.check_duplicate_name(&quic, &theirs, kind)
            .await
            .map_err(refused)?;
        let origin = Origin {
            dialed_here: true,
            dial,
        };
        let link = self
            .admit(&quic, theirs.instance, kind, version, origin)
            .map_err(refused);
        self.check_again_if_changed(&tls);
        unfinished.finish();
        link
    }

    // Accepting.

    pub(super) async fn answer(
        self: &Arc<Self>,
        connecting: quinn::Connecting,
        tls: Arc<Tls>,
    ) -> Result<(), Failure> {
        let quic = connecting.await.map_err(|error| Failure::from(&error))?;
        let unfinished = Unfinished(Some(&quic));
        let refused = |refusal: Refusal| refuse(&quic, refusal);

        let (mut send, mut recv) = quic
            .accept_bi()
            .await
            .map_err(|error| Failure::from(&error))?;
        let theirs = Hello::read(&mut recv)
            .await
            .map_err(|error| refused(Refusal::BadHello(error)))?;
        let (kind, version) = self.check(&quic, &theirs, &tls).map_err(refused)?;
        if let Err(refusal) = self.check_cluster(&theirs, kind) {
            // The peer must learn this node's cluster, which may have replaced its own. Closing at once could discard the hello.
            let _ = send.write_all(&self.hello(theirs.dial).encode()).await;
            let _ = send.finish();
            quic.closed().await;
            return Err(refusal.into());
        }
        self.check_duplicate_name(&quic, &theirs, kind)
            .await
            .map_err(refused)?;
        let origin = Origin {
            dialed_here: false,
            dial: theirs.dial,
        };
        let hello = self.hello(theirs.dial).encode();
        self.admit(&quic, theirs.instance, kind, version, origin)
            .map_err(refused)?;
        self.check_again_if_changed(&tls);
        // Only now: the hello tells the peer that it was admitted. If it is lost, so is the connection.
        let _ = send.write_all(&hello).await;
        let _ = send.finish();
        unfinished.finish();
        Ok(())
    }

    // Both.

    fn hello(&self, dial: u64) -> Hello {
        Hello {
            cluster: self.local.cluster.clone(),
            instance: self.local.instance.clone(),
            dial,
            versions: self.local.versions,
            cluster_id: self.gate.cluster(),
            rank: self.gate.rank(),
        }
    }

    /// Rejects a node of another cluster, before it can displace a node of the same name (rule B4).
    fn check_cluster(&self, theirs: &Hello, kind: PeerKind) -> Result<(), Refusal> {
        let cluster = theirs.cluster_id.filter(|_| kind == PeerKind::Node);
        let checked = self
            .gate
            .check_ranked(&theirs.instance.node, cluster, theirs.rank);
        checked.map_err(Refusal::Foreign)
    }

    /// Checks the peer's hello against its certificate and this node. The certificate alone determines whether the peer is a node
    /// or a client. Also returns the negotiated protocol version.
    fn check(
        &self,
        quic: &Connection,
        theirs: &Hello,
        tls: &Tls,
    ) -> Result<(PeerKind, u8), Refusal> {
        let local = &self.local.instance;
        let mapping = &*tls.credentials.verifier.mapping;
        let certificates = certificates(quic);
        let proven = match certificates.first() {
            Some(certificate) => Holder::of(certificate, mapping),
            None => Err("no certificate was presented".to_owned()),
        };
        let kind = match proven {
            Ok(holder) if holder.covers(&theirs.instance.node, mapping) => holder.kind(),
            proven => {
                return Err(Refusal::Name {
                    claimed: theirs.instance.clone(),
                    certificate: proven.map_or_else(|reason| reason, |holder| holder.to_string()),
                });
            }
        };
        let both_nodes = kind == PeerKind::Node && self.local.kind == PeerKind::Node;
        if both_nodes && theirs.instance == *local {
            return Err(Refusal::Myself);
        }
        if theirs.cluster != self.local.cluster {
            return Err(Refusal::Cluster {
                theirs: theirs.instance.clone(),
                their_cluster: theirs.cluster.clone(),
                ours: local.clone(),
                our_cluster: self.local.cluster.clone(),
            });
        }
        let common = self.local.versions.common(theirs.versions);
        let version = common.map_err(|none| Refusal::Version {
            theirs: theirs.instance.clone(),
            ours: local.clone(),
            none,
        })?;
        Ok((kind, version))
    }

    /// Registers a connection, starts serving it, and passes it to all waiters.
    fn admit(
        self: &Arc<Self>,
        quic: &Connection,
        instance: Instance,
        kind: PeerKind,
        version: u8,
        origin: Origin,
    ) -> Result<Arc<Link>, Refusal> {
        let addr = canonical(quic.remote_address());
        let node = instance.node.clone();
        let peer = Peer {
            instance,
            kind,
            version,
            addr,
        };
        let link = Arc::new(Link::new(peer, origin, quic.clone(), self.tasks.clone()));
        if kind == PeerKind::Client {
            return self.admit_client(link);
        }
        self.tasks.promote();
        let at = PeerAddr {
            node: Some(node.clone()),
            addr,
        };
        let (incoming, admitted, kept, queued) = {
            let mut state = self.state();
            let incoming = state.incoming.clone();
            let admitted =
                state
                    .connections
                    .admit(link.clone())
                    .map_err(|known| Refusal::StaleRun {
                        theirs: link.peer.instance.clone(),
                        known,
                    })?;
            let kept = state.connections.find(&at).unwrap_or(&link).clone();
            let queued = state.dials.connected(&node, &at, &kept);
            (incoming, admitted, kept, queued)
        };
        self.duplicate_names.accepted();
        debug!(peer = %link.peer.instance, %addr, dialed = origin.dialed_here, "connected");
        for old in admitted.replaced {
            old.close(
                refusal::REPLACED,
                "a newer incarnation of this node has connected",
            );
        }
        if let Some(spare) = admitted.displaced {
            spare.close(refusal::SPARE, "another connection of this pair is kept");
        }
        if let Some(doubtful) = admitted.doubtful {
            doubtful.probe();
        }
        self.receive(&link, incoming);
        self.flush(&kept, queued);
        Ok(kept)
    }

    /// Registers a client. Nothing is ever opened towards a client, and clients with the same name are independent.
    fn admit_client(self: &Arc<Self>, link: Arc<Link>) -> Result<Arc<Link>, Refusal> {
        let incoming = {
            let mut state = self.state();
            if state.clients.len() >= MAX_CLIENTS {
                return Err(Refusal::TooManyClients);
            }
            state.clients.push(link.clone());
            state.incoming.clone()
        };
        debug!(client = %link.peer.instance, addr = %link.peer.addr, "a client connected");
        self.receive(&link, incoming);
        Ok(link)
    }
}

/// A connection whose hellos are being exchanged. If dropped early, it tells the peer that the attempt was abandoned; quinn's own
/// close frame would look as if the node had stopped.
struct Unfinished<'a>(Option<&'a Connection>);

impl Unfinished<'_> {
    fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some(quic) = self.0 {
            // Without effect if it was closed for another reason.
            let code = VarInt::from_u32(refusal::GIVEN_UP);
            quic.close(code, b"the handshake timed out");
        }
    }
}

/// Closes the connection so that the peer learns the reason.
fn refuse(quic: &Connection, refusal: Refusal) -> Failure {
    quic.close(refusal.code(), refusal.to_string().as_bytes());
    refusal.into()
}

/// The peer's certificate, followed by any intermediate ones.
pub(super) fn certificates(quic: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = quic
        .peer_identity()
        .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
    identity.map_or_else(Vec::new, |chain| *chain)
}
