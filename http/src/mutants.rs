//! This crate's deliberate faults. `core/src/testing/mutants.rs` says how they work, and how to add one.

funk::declare_mutants! {
    /// A held stream continues without a lease (rule S6a).
    HeldStreamFlows = "held-stream-flows",
    /// A stream that is held keeps its guard when the shard is closed (rule S6a).
    HeldStreamKeepsShard = "held-stream-keeps-shard",
    /// A forwarded stream stays open after a takeover (rule C7a).
    StreamOutlivesOwner = "stream-outlives-owner",
    /// A forwarded stream ends after a takeover although its owner's data still arrives (rule C7a).
    TakeoverDropsData = "takeover-drops-data",
    /// The application's response to an upload that broke between two nodes reaches the client (rule C7b).
    LostUploadBlamesClient = "lost-upload-blames-client",
    /// Requests that a later one has overtaken stay in the backlog (rule Q1).
    OvertakenRequestsCount = "overtaken-requests-count",
    /// The window does not grow with time (rule Q2).
    WindowNeverWidens = "window-never-widens",
    /// A rising latency never limits the window (rule Q3).
    QueueUnnoticed = "queue-unnoticed",
    /// Requests wait for an overloaded application without a limit (rule Q4).
    NothingShed = "nothing-shed",
    /// A pause of the owner counts as waiting (rule Q5).
    PauseCountsAsWaiting = "pause-counts-as-waiting",
    /// A request that waits for a lock stays in the backlog (rule Q8).
    LockWaitsCount = "lock-waits-count",
    /// All requests for a busy key go on to its lock (rule Q8).
    KeyWithoutQueue = "key-without-queue",
    /// Requests wait for the window behind all those of a frequent key (rule Q9).
    OneLaneForAllKeys = "one-lane-for-all-keys",
}
