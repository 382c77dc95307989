//! Timeouts that calls share with clients and proposals.

use std::time::Duration;

/// How long a call is retried while the owner has no service of that name. After a restart, a program may register a service
/// slightly after its node starts to serve shards (rule C6).
pub(crate) const SERVICE_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a query for the owner's clock. The query is then retried.
pub(super) const CLOCK_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to keep waiting for a response from a former owner (rule C7). It drained before the shard's epoch changed, so if it
/// is alive, its response is already in flight. The same holds for a node whose address has changed.
pub(crate) const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a call that cannot be repeated waits for an owner that seems dead (rule C7). If the owner has only paused, its rejection
/// lets the call go to the next owner.
pub(super) const SILENT_OWNER_TIMEOUT: Duration = Duration::from_secs(1);

/// How much longer than the last one a response may take, and still arrive before its caller gives up (rule C10).
pub(crate) const RESPONSE_MARGIN: Duration = Duration::from_millis(20);
