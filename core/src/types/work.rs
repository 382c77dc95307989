//! The outcome of work under a shard guard.

/// How a future that ran under a shard guard ended.
#[derive(Debug)]
pub enum Worked<T> {
    /// It completed.
    Done(T),
    /// It panicked.
    Panicked,
    /// It never started: the shard's open writes were not settled in time.
    NotBegun,
    /// It was cancelled at its deadline.
    TimeUp,
    /// It was cancelled because its guard expired or the shard's drain timed out.
    ShardLost,
}
