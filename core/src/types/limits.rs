//! Limits on names, messages, queues and state, with their reasons.
//!
//! A limit that concerns one feature is defined beside it.

use std::time::Duration;

/// Maximum length of a node or cluster name, in bytes. Names are DNS labels because they appear in certificates.
pub const MAX_NAME_BYTES: usize = 63;
/// Maximum size of a gossip datagram, in bytes. QUIC guarantees little more than a kilobyte on any path.
pub const MAX_GOSSIP_BYTES: usize = 1_100;
/// Maximum size of any datagram that the library sends, in bytes.
pub const MAX_DATAGRAM_BYTES: usize = 1_150;
/// Maximum number of shards in a cluster (20 bits). A shard map of this size still fits one raft entry.
pub const MAX_SHARDS: u32 = 1 << 20;
/// Maximum number of nodes in a shard map. Worker ids have 16 bits, and 0 means none.
pub const MAX_WORKERS: usize = u16::MAX as usize;
/// Maximum number of nodes that gossip tracks, dead ones included. Further nodes are rejected until some are forgotten.
pub const MAX_KNOWN: usize = 4_096;
/// Maximum capacity of a node, relative to the others. That is enough to express any ratio that matters.
pub const MAX_CAPACITY: u32 = 1 << 16;
/// Maximum weight of a shard, relative to the others. Weights for [`MAX_SHARDS`] shards still fit one raft entry.
pub const MAX_WEIGHT: u32 = 1 << 20;
/// Maximum number of tags of a node.
pub const MAX_TAGS: usize = 64;
/// Maximum length of a tag's name, in bytes.
pub const MAX_TAG_NAME_BYTES: usize = 128;
/// Maximum length of a tag's value, in bytes.
pub const MAX_TAG_VALUE_BYTES: usize = 1 << 10;
/// Maximum length of all names and values of a node's tags together, in bytes.
pub const MAX_TAGS_BYTES: usize = 8 << 10;
/// Maximum size of the body of a request or response, in bytes.
pub const MAX_REQUEST_BYTES: usize = 8 << 20;
/// Maximum length of all names and values of a request's metadata together, in bytes.
pub const MAX_METADATA_BYTES: usize = 8 << 10;
/// Maximum size of an entry that an application proposes, in bytes.
pub const MAX_APP_ENTRY_BYTES: usize = 1 << 20;
/// Maximum size of an encoded log entry, in bytes. A shard map of [`MAX_SHARDS`] fits, and so does the largest entry of
/// an application.
pub const MAX_LOG_MESSAGE_BYTES: usize = 8 << 20;
/// Maximum size of a frame on a stream, in bytes, without its header.
pub const MAX_FRAME_BYTES: usize = MAX_REQUEST_BYTES + (64 << 10);
/// How long a new stream may take to send its header, a request to arrive, and a response to leave. A peer that stalls
/// occupies a task and a stream for no longer. Generous, for 8 MiB on a slow path.
pub const STREAM_DEADLINE: Duration = Duration::from_secs(30);
/// Maximum number of events that wait for one subscriber. Beyond it the oldest are dropped and counted.
pub const EVENT_BUFFER: usize = 1_024;
/// Maximum number of proposals in flight from one node. Beyond it `propose` fails with
/// [`Overloaded`](crate::ProposeError::Overloaded).
pub const MAX_PROPOSALS_IN_FLIGHT: usize = 4_096;
/// Maximum number of calls of one node that wait for a leader or for a shard that is being handed over. Beyond it
/// `call` fails with [`Overloaded`](crate::CallError::Overloaded).
pub const MAX_WAITING_CALLS: usize = 16_384;
/// Maximum number of calls and proposals in flight from a node or client to one peer; further ones wait. It is below
/// the number of streams that a peer may open by default, so that raft and other control traffic always find a free one.
pub const MAX_CALLS_TO_PEER: usize = 3_072;
/// Maximum number of calls among those for any one service, and of proposals among them. A service that hangs thus
/// leaves capacity for the others.
pub const MAX_CALLS_TO_SERVICE: usize = 2_048;
/// Maximum number of byte streams that a node has open to one peer, such as those of forwarded WebSockets and HTTP bodies. They
/// do not count as calls.
pub const MAX_STREAMS_TO_PEER: usize = 20_480;
/// Maximum number of calls that a node remembers in order to detect duplicates: one for each call that its callers
/// recently had in flight at once. Beyond it calls are rejected as [`Overloaded`](crate::CallError::Overloaded).
pub const MAX_REMEMBERED_CALLS: usize = 1 << 18;
/// Maximum size of the responses that a node remembers with those calls, in bytes. Beyond it a response is sent but not
/// kept: if it is lost, its call is [`Ambiguous`](crate::CallError::Ambiguous).
pub const MAX_REMEMBERED_ANSWER_BYTES: usize = 64 << 20;
/// Maximum number of received datagrams that wait to be handled. Beyond it they are dropped and counted, which the
/// protocol tolerates.
pub const DATAGRAM_QUEUE: usize = 4_096;
/// Maximum size of a snapshot of the application's state, in bytes. With the shard maps it stays below the 1 GiB that a
/// node accepts from another.
pub const MAX_STATE_BYTES: usize = 960 << 20;
/// Size of the log, in bytes, at which the leader stops accepting application entries. The log is kept in memory.
/// Normally it is compacted long before that, but not while no snapshot can be taken.
pub const MAX_LOG_BYTES: usize = 1 << 30;
/// Size of the entries that a node's application has yet to apply, in bytes, at which the node stops accepting entries
/// from its leader.
pub const MAX_UNAPPLIED_BYTES: usize = 256 << 20;
/// Maximum number of shards for which a node remembers why they could not be acquired. Of others it only knows that
/// they could not.
pub const MAX_UNACQUIRED: usize = 4_096;
/// Maximum length of such a reason, in bytes; the rest is cut off.
pub const MAX_REASON_BYTES: usize = 512;
/// Maximum number of shards that a node prepares for one change of the map, or hands to one peer with their state. Further shards
/// move without that.
pub const MAX_PREPARED_SHARDS: usize = 1 << 16;
/// Maximum size of one service's exported state of one shard, in bytes. Larger state is not transferred.
pub const MAX_EXPORT_BYTES: usize = 256 << 20;
/// Maximum size of the [mark](crate::moves::Exported::with_mark) of an export, in bytes. A larger mark is ignored.
pub const MAX_MARK_BYTES: usize = 1 << 20;
/// Maximum size of the transferred state that a node has received and holds for its services' hooks, in bytes. Further state is
/// rejected.
pub const MAX_TRANSFER_BYTES: usize = 1 << 30;
