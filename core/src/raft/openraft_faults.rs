//! Where openraft 0.10.2 differs from what the protocol needs. Documentation only.
//!
//! # Guarded
//!
//! The tests provoke each of these, mostly in `tests/guards.rs`. A guard can go when its test passes on a newer openraft without it.
//!
//! | behaviour | consequence | guard |
//! | --- | --- | --- |
//! | The reply to a heartbeat waits while a snapshot is saved. | A slow disk expires all leases if the quorum needs that member. | R1, [`acknowledge`](super::acknowledge) |
//! | A success that was in flight when its sender restarted still counts. | A lost entry counts toward a quorum. | R2, [`reversions`](super::reversions) |
//! | A snapshot that ends inside the log is installed. | The application restores its state needlessly. | R3, [`acknowledge`](super::acknowledge) |
//! | Voters change in one step if the old and new quorums intersect. | One of two voters can remove the other alone. | M1, [`change`](super::change) |
//! | A member denies all votes for one lease after its start. | It does not restore a lost vote, and may vote twice in a term. | P6, [`rollback`](super::rollback) |
//! | A vote request after a transfer must carry the old leader's vote, which our format lacks. | The transfer may cost an election timeout. | [`serve`](super::serve) |
//! | The deadline of an election is computed only after a message. | Failover is late if the timeout scale falls. | L8, [`timers`](super::timers) |
//! | The core may report a failed state machine as an ordinary stop. | The node runs on without raft. | `record_fatal` |
//! | A membership with an empty set of voters is accepted. | No quorum exists. | [`format`](mod@super::format) |
//!
//! Rule R5 ([`serve`](super::serve)) guards against a fault that openraft has had: a stream of an earlier term
//! read the commit index of a later one.
//!
//! # Left to openraft
//!
//! Earlier versions broke these, so `tests/guards.rs` checks them too.
//!
//! - A success that was in flight when a conflict showed a log reversion does not count (R2).
//! - A new leader changes no configuration before it has committed an entry (R4).
//! - A leader without a quorum pauses its entries along with its heartbeats (L6).
//! - A denied pre-vote that names the known leader does not end the round.
//! - Timers do not fill the core's queue while a vote is saved.
