//! Timeouts that calls share with clients and proposals.

use std::time::Duration;

/// How long an owner that has no service of the call's name is asked again: after a restart its program may register it a little
/// later than its node serves shards (rule C6).
pub(crate) const SERVICE_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an owner may take to say what its clock shows, before it is asked again.
pub(super) const CLOCK_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the answer of a former owner is waited for. It has drained before the shard got another epoch: if it lives, its
/// answer is on its way. The same goes for a node that got another address: what it had sent from the former one is on its way.
pub(crate) const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);
