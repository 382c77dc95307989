//! Credentials that change while the endpoint runs, and what is said when they end.

use super::*;
use crate::endpoint::connecting::certificates;
use crate::term::Term;
use crate::verifier::End;

/// What is open on a connection whose peer is no longer trusted has so long to finish. The node reuses streams for five
/// seconds.
const UNTRUSTED_FOR: Duration = Duration::from_secs(10);

impl Endpoint {
    /// Uses other credentials for all connections from now on.
    pub(crate) fn set_credentials(&self, credentials: Credentials) -> Result<(), TransportError> {
        if self.is_closed() {
            return Err(TransportError::Closed);
        }
        credentials.check(self.local.kind, &self.local.instance.node)?;
        let tls = Arc::new(Tls::new(credentials, &self.config)?);
        self.reset_keys.change(&tls.credentials, &self.local);
        let mut state = self.state();
        state.tls = tls;
        state.warn_from = 0;
        drop(state);
        // The rest needs tasks, and the caller may be outside of any runtime.
        self.changed.notify_one();
        Ok(())
    }

    /// What new connections are made with.
    pub(super) fn tls(&self) -> Arc<Tls> {
        self.state().tls.clone()
    }

    /// After a connection was admitted: it may have been checked by credentials that were changed meanwhile, too late to
    /// be among those that were looked through.
    pub(super) fn check_again_if_changed(&self, checked_by: &Arc<Tls>) {
        if !Arc::ptr_eq(checked_by, &self.tls()) {
            self.changed.notify_one();
        }
    }

    /// Makes anew what was dialled here, so that peers see the new certificate, and ends what is no longer trusted. Of two
    /// connections that one side has dialled, both sides keep the later one; the other finishes what is open on it.
    pub(super) fn renew_connections(self: &Arc<Self>) {
        let dialed: Vec<_> = {
            let state = self.state();
            let links = state.connections.iter();
            let dialed =
                links.filter(|link| link.origin.dialed_here && state.connections.is_kept(link));
            let to = |link: &Arc<Link>| PeerAddr {
                node: Some(link.peer.instance.node.clone()),
                addr: link.peer.addr,
            };
            dialed.map(to).collect()
        };
        let now = self.monotonic();
        for to in dialed {
            let joined = self.state().dials.join(&to, now);
            if matches!(joined, Ok((_, true))) {
                self.start_dial(to);
            }
        }
        let environment = self.tasks.environment().clone();
        let endpoint = Arc::downgrade(self);
        self.tasks.spawn(async move {
            environment.sleep(UNTRUSTED_FOR).await;
            if let Some(endpoint) = endpoint.upgrade() {
                endpoint.close_untrusted();
            }
        });
    }

    fn close_untrusted(&self) {
        let (tls, links) = {
            let state = self.state();
            let links = state.connections.iter().chain(&state.clients);
            (state.tls.clone(), links.cloned().collect::<Vec<_>>())
        };
        for link in links {
            if !is_trusted(&tls, &link) {
                let reason = "the authority of the certificate shown here is no longer trusted";
                debug!(peer = %link.peer.instance, addr = %link.peer.addr, reason, "closing");
                link.close(refusal::NOT_TRUSTED, reason);
            }
        }
    }

    /// What is to be said about the ends of certificates, refused connections and the socket.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let (tls, now) = (self.tls(), self.time_of_day());
        let terms = tls.credentials.terms.iter();
        let mut warnings: Vec<_> = terms.filter_map(|term| term.warning_at(now)).collect();
        warnings.extend(self.state().refusals.warnings(self.monotonic()));
        warnings.extend(self.small_mtus.warning());
        warnings.extend(
            self.capped_buffers
                .as_ref()
                .and_then(|buffers| buffers.warning()),
        );
        warnings
    }

    /// Logs the same from time to time.
    pub(super) fn log_warnings(&self) {
        let now = self.time_of_day();
        let tls = {
            let mut state = self.state();
            if now < state.warn_from {
                return;
            }
            let tls = state.tls.clone();
            let warned = |term: &&Term| term.warning_at(now).is_some();
            let pauses = tls.credentials.terms.iter().filter(warned);
            let Some(pause) = pauses.map(|term| term.pause_at(now)).min() else {
                return;
            };
            state.warn_from = now.saturating_add_unsigned(pause.as_secs());
            tls
        };
        for term in &tls.credentials.terms {
            if let Some(warning) = term.warning_at(now) {
                warn!(local = %self.local.instance, "{warning}");
            }
        }
    }

    /// Seconds since 1970.
    fn time_of_day(&self) -> i64 {
        let nanos = self.tasks.environment().wall_nanos();
        i64::try_from(nanos / 1_000_000_000).unwrap_or(i64::MAX)
    }
}

/// Whether the certificate that the peer showed is of an authority that is trusted now. That it has ended since is no reason
/// to end the connection.
fn is_trusted(tls: &Tls, link: &Link) -> bool {
    let chain = certificates(&link.quic);
    let verifier = &tls.credentials.verifier;
    let end = match link.origin.dialed_here {
        true => End::Accepts,
        false => End::Dials,
    };
    let shown = chain
        .first()
        .and_then(|one| Term::of(one, &*verifier.mapping));
    shown.is_some_and(|term| verifier.verify(end, &chain, term.last_moment()).is_ok())
}
