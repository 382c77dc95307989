//! The limits of entities. A record with the largest state, timers and receipts fits one entry of the log.

use std::time::Duration;

/// Longest deadline of a call, and so of the life of its receipt. A longer one is shortened.
pub const MAX_DEADLINE: Duration = Duration::from_secs(3_600);
/// Longest time for which an event stream or a tail lasts by default before its reader is authorised again.
pub const MAX_READER_AGE: Duration = Duration::from_secs(55);
/// Maximum length of the name of a kind, in bytes.
pub const MAX_KIND_BYTES: usize = 64;
/// Maximum length of an entity's key, in bytes. PostgreSQL cannot index much more.
pub const MAX_KEY_BYTES: usize = 1 << 10;
/// Maximum size of an entity's state as it is stored, in bytes.
pub const MAX_STATE_BYTES: usize = 512 << 10;
/// Maximum number of timers of one entity.
pub const MAX_TIMERS: usize = 256;
/// Maximum length of a timer's name, in bytes.
pub const MAX_TIMER_NAME_BYTES: usize = 128;
/// Maximum number of timers of one entity that repeat. They also count against [`MAX_TIMERS`].
pub const MAX_REPEATING_TIMERS: usize = 32;
/// Shortest interval of a repeating timer.
pub const MIN_TIMER_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum length of a cron expression, in bytes.
pub const MAX_CRON_BYTES: usize = 256;
/// A cron expression must match within so many years. 29 February falls on each weekday within 40.
pub const MAX_CRON_YEARS: u16 = 40;
/// Maximum length of an idempotency key, in bytes.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// Maximum number of requests that wait for one entity's lock.
pub const MAX_WAITING: usize = 1_024;
/// Maximum number of unexpired receipts of one entity: one for each call in flight at once, for each caller.
pub const MAX_RECEIPTS: usize = 2_048;
/// Maximum size of a reply that is recorded, in bytes. A longer one is sent, but cannot be sent again.
pub const MAX_REPLY_BYTES: usize = 64 << 10;
/// Maximum size of the replies in an entity's own record, in bytes. Beyond it the oldest are dropped.
pub const MAX_REPLIES_BYTES: usize = 192 << 10;
/// Maximum number of entities that are locked by one chain of nested calls.
pub const MAX_CALL_DEPTH: usize = 16;
/// Maximum size of the keys and values in one [`commit`](crate::store::Store::commit), in bytes.
pub const MAX_COMMIT_BYTES: usize = 1_000 << 10;
/// The default limit of the log store on a node with a data directory, in bytes.
pub const DEFAULT_LOG_LIMIT_BYTES: u64 = 64 << 30;
/// Highest limit of the log store on a node without a data directory, in bytes. It leaves room in a snapshot for the program's own state.
pub const MAX_LOG_LIMIT_BYTES: usize = 768 << 20;
/// How much of a request's body is read before its entity is locked, in bytes. By default, axum's extractors accept no more.
pub const MAX_READ_AHEAD_BYTES: usize = 2 << 20;
/// The same for all requests on one node together, in bytes.
pub const MAX_READ_AHEAD_NODE_BYTES: usize = 128 << 20;
/// After a pause of this length, a body without `Content-Length` counts as a two-way stream and is no longer read ahead.
pub const READ_AHEAD_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the value of a map's row, of a log's entry and of a durable message, in bytes.
pub const MAX_ROW_BYTES: usize = 512 << 10;
/// Maximum length of the key of a map's row, in bytes.
pub const MAX_ITEM_BYTES: usize = 1 << 10;
/// Maximum number of maps and logs of one entity, together.
pub const MAX_COLLECTIONS: usize = 128;
/// Maximum length of the name of a map, a log or a job, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// A read of a map or a log returns no further rows once it has this size, in bytes.
pub const MAX_READ_BYTES: usize = 4 << 20;
/// Maximum length of the name of an index, in bytes.
pub const MAX_INDEX_NAME_BYTES: usize = 64;
/// Maximum length of a term, in bytes.
pub const MAX_TERM_BYTES: usize = 256;
/// Maximum number of terms of one entity, in all its indexes together.
pub const MAX_TERMS: usize = 128;
/// Maximum number of indexes of one kind, and of one entity.
pub const MAX_INDEXES: usize = 16;
/// Maximum number of declared indexes and listings of one cluster.
pub const MAX_DECLARED_INDEXES: usize = 256;
/// Maximum length of the key of an index's row in a [store](crate::store::Store::has_indexes), in bytes.
pub const MAX_INDEX_KEY_BYTES: usize = 1_700;
/// Maximum number of entries in a page of a query.
pub const MAX_PAGE_KEYS: usize = 1_000;
/// Maximum number of changes in a page of the feed.
pub const MAX_PAGE_CHANGES: usize = 1_000;
/// How long a handler of changes may take for one page.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of readers of the feed that have a stored position.
pub const MAX_READERS: usize = 64;
/// Maximum length of the name of such a reader, in bytes.
pub const MAX_READER_NAME_BYTES: usize = 64;
/// Highest retention of the feed in a log store without a data directory, in bytes. It must fit a snapshot beside the entities.
pub const MAX_MEMORY_FEED_BYTES: u64 = 64 << 20;
/// The highest limit up to which a query can count.
pub const MAX_COUNT: usize = 100_000;
/// Maximum number of jobs of one entity. It also keeps so many failed jobs, and discards the oldest.
pub const MAX_JOBS: usize = 64;
/// Maximum number of runs of one entity at once. Further ones wait. Children have some more places, so that their parents cannot lock them out.
pub const MAX_RUNS: usize = 32;
/// Maximum size of the argument of a run, and of its result, in bytes.
pub const MAX_RUN_VALUE_BYTES: usize = 256 << 10;
/// How long the outcome of a run stays after its end. It stays longer while the handler or step that has started it can run again.
pub const RUN_OUTCOME_RETENTION: Duration = Duration::from_secs(86_400);
/// Maximum number of steps, waits and consumed signals of one job, together. Their names have at most [`MAX_NAME_BYTES`], and their values at most
/// [`MAX_ROW_BYTES`].
pub const MAX_STEPS: usize = 10_000;
/// So much of what a job reads between two steps, waits or commits is recorded, in bytes. A replay fails if the rest has changed.
pub const MAX_RECORDED_READ_BYTES: usize = 256 << 10;
/// Maximum size of all recorded reads of one job, in bytes. Each counts with its difference from the last read of the same thing.
pub const MAX_RECORDED_JOB_BYTES: usize = 64 << 20;
/// Maximum number of signals and events that wait for one job.
pub const MAX_UNREAD_SIGNALS: usize = 10_000;
/// Maximum number of signals, events and steps in one race.
pub const MAX_RACE_SOURCES: usize = 64;
/// An entity keeps the results and failures of so many jobs, and deletes the oldest.
pub const MAX_JOB_OUTCOMES: usize = 128;
/// Maximum size of the stored error of a step, in bytes.
pub const MAX_STEP_ERROR_BYTES: usize = 16 << 10;
/// The reason why a job has failed is cut at this length, in bytes.
pub const MAX_FAILURE_BYTES: usize = 1 << 10;
/// Maximum number of jobs that run on one node. Further ones wait.
pub const MAX_RUNNING_JOBS: usize = 1_024;
/// Maximum length of the name of a [`Limit`](crate::Limit), in bytes.
pub const MAX_LIMIT_NAME_BYTES: usize = 64;
/// Maximum length of a limit's key, in bytes.
pub const MAX_LIMIT_KEY_BYTES: usize = 128;
/// The most tries that a limit lets run at once, even if it has no concurrency.
pub const MAX_LIMIT_CONCURRENCY: u32 = 10_000;
/// The most tries in the period of a limit's rate.
pub const MAX_RATE_COUNT: u32 = 1_000_000;
/// The shortest period of a limit's rate.
pub const MIN_RATE_PERIOD: Duration = Duration::from_millis(10);
/// The longest period of a limit's rate.
pub const MAX_RATE_PERIOD: Duration = Duration::from_secs(31 * 86_400);
/// So many steps of an entity queue or run under limits, and further ones wait for them. Each job may always have one.
pub const MAX_LIMITED_STEPS: usize = 64;
/// So many different calls of one run of a handler or step get a derived idempotency key. Further ones may take effect again in a rerun.
pub const MAX_DERIVED_CALLS: usize = 65_536;
/// An entity keeps so many rejected messages. It then deletes the oldest that its sender has got back, or else its inbox is blocked.
pub const MAX_REJECTED_MESSAGES: usize = 1_000;
/// Maximum size of a message whose sender is told of its rejection, in bytes. That commit holds it twice.
pub const MAX_RETURNED_MESSAGE_BYTES: usize = 256 << 10;
/// Maximum number of entities that [`top`](crate::EntityClient::top) reports for each measure.
pub const MAX_TOP_KEYS: usize = 20;
