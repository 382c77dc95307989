//! The proxy's settings for shedding load. [`funk_http`] has the mechanism.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use funk::Cluster;
use funk_config::internal::seconds;
use funk_http::internal::proxy::{Limiter, Probe};

use crate::upstream::Upstream;

/// A connection that the program has lost must not count as waiting for ever.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Clone, Debug)]
pub(crate) struct OverloadArgs {
    /// How long a request waits for a program that cannot keep up before it gets 503, in seconds; at most a quarter of --deadline
    /// is used
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = seconds)]
    queue_timeout: Duration,
    /// Send every request to the program at once, even if it cannot keep up
    #[arg(long)]
    no_shedding: bool,
}

impl OverloadArgs {
    pub(crate) fn limiter(
        &self,
        cluster: &Cluster,
        program: Upstream,
        deadline: Duration,
    ) -> Option<Arc<Limiter>> {
        let probe: Probe = Box::new(move || {
            let program = program.clone();
            Box::pin(async move {
                if program.health.can_probe_workers() {
                    let _ = tokio::time::timeout(PROBE_TIMEOUT, program.closes_connection()).await;
                }
            })
        });
        (!self.no_shedding)
            .then(|| Limiter::new(cluster, self.queue_timeout, deadline, Some(probe)))
    }
}
