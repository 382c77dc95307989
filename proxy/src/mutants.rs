//! This crate's deliberate faults. `core/src/testing/mutants.rs` says how they work, and how to add one.

funk::declare_mutants! {
    /// The owner serves a request although the receiving proxy has found another kind for it (rule E21).
    KindUnconfirmed = "kind-unconfirmed",
    /// A success commits although further changes are due (rule E22).
    PendingChangesIgnored = "pending-changes-ignored",
    /// A value of an earlier version replaces one of a later version (rule E23).
    ValueVersionFalls = "value-version-falls",
    /// A transaction outside a request reads what is not durable yet (rule E30).
    SaveReadsUnsaved = "save-reads-unsaved",
    /// The handler of a pipelined message is told of its commit before that is durable (rule E38).
    OutcomePrecedesCommit = "outcome-precedes-commit",
    /// A proxy that stops does not wait for the saves of its WebSockets (rule E31).
    LeavesBeforeSaves = "leaves-before-saves",
    /// The changes of a try that has failed are committed (rule W13).
    FailedTryCommits = "failed-try-commits",
    /// A try commits changes although what it has read is outdated (rule W13).
    OutdatedTryCommits = "outdated-try-commits",
    /// A job writes back what it has read, although that has changed since (rule W25).
    JobOverwritesChange = "job-overwrites-change",
    /// Timers, messages and jobs may take all workers of the program (rule Q6).
    BackgroundTakesAllWorkers = "background-takes-all-workers",
    /// A probe that waits behind requests fails (rule Q7).
    BusyProgramUnready = "busy-program-unready",
}
