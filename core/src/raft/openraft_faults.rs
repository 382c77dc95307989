//! Faults of openraft 0.10.0-alpha.37 that 0.10.2 fixes, and why none of them reaches a node. Documentation only.
//!
//! # Guarded
//!
//! `tests/guards.rs` provokes each of these. A guard can go when its test passes on a newer openraft without it.
//!
//! | fault | consequence | guard |
//! | --- | --- | --- |
//! | The reply to a heartbeat waits for the flush of earlier entries. | One slow fsync on a majority expires all leases. | R1, [`acknowledge`](super::acknowledge) |
//! | A success that was in flight when a log reversion was detected still counts. | A lost entry counts toward a quorum. | R2, [`reversions`](super::reversions) |
//! | A snapshot that is not newer than the commit index is acknowledged at once. | What is not durable counts toward a quorum. | R3, [`acknowledge`](super::acknowledge) |
//! | A snapshot that ends inside the log sets the write progress back, and later entries may be applied before it. | The state goes back. | R3, [`acknowledge`](super::acknowledge) |
//! | A new leader may change the configuration before it has committed an entry. | Two leaders leave a joint configuration for different halves. | R4, [`change`](super::change) |
//! | A stream of an earlier term may read the commit index of a later one. | A follower applies overwritten entries. | R5, [`serve`](super::serve) |
//! | Entries are retried while heartbeats pause for lack of a quorum. | Followers do not replace a leader that cannot hear them. | L6, [`network`](super::network) |
//! | A denied pre-vote that names the known leader ends the round. | A member that has a quorum is not elected. | [`network`](super::network) |
//! | The core sends to its own bounded queue, which ticks fill while a vote is saved. | Deadlock after a disk stall of minutes. | [`timers`](super::timers) |
//!
//! # Without effect here
//!
//! - *A follower forgets the leader's lease when it restarts, and a sole voter ignores it.* Only openraft's lease reads need
//!   that lease. Ours hold however early a vote is granted (rule L4).
//! - *A vote request after any leadership transfer overrides the lease.* Likewise. Also, its term is one above that of the
//!   leader that transferred, so the followers of a later leader reject it.
//! - *A leader whose transfer fails never campaigns.* It stops its heartbeats but not its replication, so another voter can win
//!   (`two_voters_elect_a_leader_after_a_transfer_was_lost`).
//! - *A removed leader steps down although it was added again.* That costs one election.
//! - *Entries are purged while a closed or failed stream still reads them.* The store returns none, and the stream ends
//!   ([`log_store`](super::log_store), [`network`](super::network)).
//! - *The purge policy moves a scheduled purge back, and removing a member does not retry one.* The policy is off, and
//!   [`compaction`](super::compaction) asks again after the next snapshot.
//! - *A client keeps a member's old address.* Ours look the address up for each request.
//! - *Pipelined replies are matched to the wrong sending time, and a transport may poll a finished stream.* Ours sends one
//!   request at a time, in the task of the stream.
//! - *Heartbeats are dropped after one interval.* Ours run outside openraft's timeout.
//! - *An error of an earlier request cancels the current one.* It is sent again, and a snapshot resumes where it was.
//! - *Proposals that a snapshot covers are still pending when later entries are applied.* Those entries queue behind the purge
//!   that answers the proposals, unless the snapshot ends inside the same leader's log, which R3 excludes.
//! - *`initialize` returns before its entry is durable.* Nothing waits for its result, and the first vote is saved after the entry.
//! - *A start with a snapshot older than the purged entries, and a leader restored without an election.* A snapshot is durable
//!   before the purge, and restoring is off.
//! - *A late conflict trips an assertion about a probe.* It is checked in debug builds only, and the probe's own reply ends it.
//! - *Indexes overflow near `u64::MAX`.* No log gets that long.
