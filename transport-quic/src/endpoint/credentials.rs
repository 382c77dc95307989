//! Replacing credentials while the endpoint runs, and warnings about their expiry.

use super::*;
use crate::certificates::validity::ValidityPeriod;
use crate::certificates::verifier::End;
use crate::endpoint::connecting::certificates;

/// How long open streams may continue on a connection whose peer is no longer trusted. The node reuses streams for five seconds.
const UNTRUSTED_GRACE_PERIOD: Duration = Duration::from_secs(10);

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

    /// Called after a connection is admitted: it may have been verified with credentials that were replaced meanwhile, and have
    /// missed the recheck of all connections.
    pub(super) fn check_again_if_changed(&self, checked_by: &Arc<Tls>) {
        if !Arc::ptr_eq(checked_by, &self.tls()) {
            self.changed.notify_one();
        }
    }

    /// Redials the connections that this side opened, so that peers see the new certificate, and closes those that are no longer
    /// trusted. Of two connections that one side has dialled, both sides keep the later one; open streams finish on the other.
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
            environment.sleep(UNTRUSTED_GRACE_PERIOD).await;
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

    /// Warnings about expiring certificates, refused connections and the socket.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let (tls, now) = (self.tls(), self.time_of_day());
        let periods = tls.credentials.periods.iter();
        let mut warnings: Vec<_> = periods
            .filter_map(|period| period.warning_at(now))
            .collect();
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
            let warned = |period: &&ValidityPeriod| period.warning_at(now).is_some();
            let pauses = tls.credentials.periods.iter().filter(warned);
            let Some(pause) = pauses.map(|period| period.warning_interval_at(now)).min() else {
                return;
            };
            state.warn_from = now.saturating_add_unsigned(pause.as_secs());
            tls
        };
        for period in &tls.credentials.periods {
            if let Some(warning) = period.warning_at(now) {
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

/// Whether a currently trusted CA issued the peer's certificate. Expiry since the handshake does not close the connection.
fn is_trusted(tls: &Tls, link: &Link) -> bool {
    let chain = certificates(&link.quic);
    let verifier = &tls.credentials.verifier;
    let end = match link.origin.dialed_here {
        true => End::Accepts,
        false => End::Dials,
    };
    let shown = chain
        .first()
        .and_then(|one| ValidityPeriod::of(one, &*verifier.mapping));
    shown.is_some_and(|period| verifier.verify(end, &chain, period.last_moment()).is_ok())
}
