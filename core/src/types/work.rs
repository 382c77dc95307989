//! The outcome of work under a shard guard.

/// How work under a guard ended.
#[derive(Debug)]
pub enum Worked<T> {
    /// It was done.
    Done(T),
    /// It panicked.
    Panicked,
    /// Nothing was begun: the shard's earlier writes were not settled in time.
    NotBegun,
    /// It was broken off at its deadline.
    TimeUp,
    /// It was broken off because the guard lapsed, or a hand-over had waited for long.
    ShardLost,
}
