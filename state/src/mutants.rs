//! This crate's deliberate faults. `core/src/testing/mutants.rs` says how they work, and how to add one.

funk::declare_mutants! {
    /// A state is stored although it reads back as another value (rule J1).
    StoresAlteredState = "stores-altered-state",
    /// A write drops the stored fields that the program does not know (rule J4).
    DropsUnknownFields = "drops-unknown-fields",
    /// An optional field that was renamed reads as empty (rule J3).
    RenamedFieldIsEmpty = "renamed-field-is-empty",
    /// A row is written without the fields that its type does not know (rule J4).
    RowLosesFields = "row-loses-fields",
    /// A durable message is handled without the fields that its type does not know (rule J5).
    MessageLosesField = "message-loses-field",
    /// A value is stored in the current version although it has `revert` (rule J6).
    NeverReverts = "never-reverts",
    /// An entity's replies and receipts have no form (rule J7).
    ReplyWithoutForm = "reply-without-form",
    /// Each request has a lock of its own for an entity (rule E1).
    EntityUnlocked = "entity-unlocked",
    /// An entity is evicted before its last change is durable (rule E1).
    EvictsUnsaved = "evicts-unsaved",
    /// A change of an entity is acknowledged before its commit (rule E2).
    RespondsBeforeCommit = "responds-before-commit",
    /// A read of an entity reveals a change that is not durable yet (rule E2).
    ReadsUncommitted = "reads-uncommitted",
    /// The changes of a handler that reported failure are committed (rule E3).
    FailureCommits = "failure-commits",
    /// The store of entities applies a batch whatever its fence (rule E4).
    StoreIgnoresFence = "store-ignores-fence",
    /// A claim after a failed commit does not fence that commit (rule E5).
    ReclaimsWithSameFence = "reclaims-with-same-fence",
    /// A repeated call to an entity runs again (rule E6).
    ReceiptsIgnored = "receipts-ignored",
    /// A new owner does not look for the timers of its shards (rule E7).
    TimersLostInTakeover = "timers-lost-in-takeover",
    /// A timer is not removed in the commit of its effect (rule E7).
    FiredTimerStays = "fired-timer-stays",
    /// Entities that call each other wait until their deadline (rule E8).
    CyclesUndetected = "cycles-undetected",
    /// An entity moves to the next owner although its last change is not durable (rule E9).
    TransfersUnsaved = "transfers-unsaved",
    /// A request gets its entity before a timer that was due when it arrived (rule E10).
    RequestOvertakesTimer = "request-overtakes-timer",
    /// Timers that hang keep others from starting (rule E11).
    SlowTimersBlockOthers = "slow-timers-block-others",
    /// A reply that exceeds the budget is dropped together with its receipt (rule E12).
    BudgetDropsReceipt = "budget-drops-receipt",
    /// A request that has failed and changed nothing gets a receipt (rule E12).
    FailureGetsReceipt = "failure-gets-receipt",
    /// A new owner does not read the oldest period of receipts (rule E34).
    PeriodSkipped = "period-skipped",
    /// A receipt is looked for only in periods (rule E34).
    SingleReceiptMissed = "single-receipt-missed",
    /// A period is deleted when its first receipt expires (rule E35).
    PeriodDeletedEarly = "period-deleted-early",
    /// A backup lacks the receipts that are in periods (rule E36).
    BackupOmitsPeriods = "backup-omits-periods",
    /// A recorded response is replayed to a caller with other credentials (rule E13).
    ReplaysToAnyCaller = "replays-to-any-caller",
    /// A read of rows misses changes that are not durable yet (rule E14).
    RowsMissUnsaved = "rows-miss-unsaved",
    /// A former owner reads its successor's rows (rule E14).
    RowsUnfenced = "rows-unfenced",
    /// A collection that was cleared gets the same id again (rule E14).
    CollectionIdReused = "collection-id-reused",
    /// An entity is served after it has expired (rule E15).
    ServesExpired = "serves-expired",
    /// Snapshots and subscribers see changes that are not durable (rule E16).
    SnapshotSeesUnsaved = "snapshot-sees-unsaved",
    /// The store delivers the messages of a batch that it rejects (rule E17).
    SendsUnfenced = "sends-unfenced",
    /// A new owner's messages may overtake those of the former owner (rule E17).
    MessagesIgnoreEpoch = "messages-ignore-epoch",
    /// A message whose handler fails is dropped (rule E17).
    DropsFailedMessage = "drops-failed-message",
    /// The limit on a backlog also holds for the handlers of the fullest inbox (rule E17).
    FullInboxesDeadlock = "full-inboxes-deadlock",
    /// A new owner does not tell subscribers to read again (rule E18).
    SubscribersMissTakeover = "subscribers-miss-takeover",
    /// A job can commit after it was cancelled or restarted (rule E19).
    StaleJobCommits = "stale-job-commits",
    /// A node serves entities from another store than the cluster's (rule O1).
    StoreNotRemembered = "store-not-remembered",
    /// A node joins with a copy of the cluster's database (rule O1).
    CopyOfStoreAccepted = "copy-of-store-accepted",
    /// A cluster takes a store over while another holds a lease in it (rule O2).
    StoreLeaseIgnored = "store-lease-ignored",
    /// Any cluster takes a database over once its leases have ended (rule O2).
    TakeoverWithoutOrder = "takeover-without-order",
    /// A recovered copy takes the database of an original that it has seen running (rule O2).
    RecoveredCopyTakesOver = "recovered-copy-takes-over",
    /// A cluster takes a store over without rising above its fences (rule O2).
    TakeoverKeepsEpochs = "takeover-keeps-epochs",
    /// Nodes keep their caches when the store has gone back (rule O3).
    StoreRollbackUnnoticed = "store-rollback-unnoticed",
    /// An operation on the store does not wait for the owners of all shards (rule O4).
    OwnersNotAwaited = "owners-not-awaited",
    /// Each page of a backup is read from the store as it is then (rule O5).
    BackupWithoutSnapshot = "backup-without-snapshot",
    /// Entities are served during a restore (rule O6).
    ServesPartialRestore = "serves-partial-restore",
    /// Timers fire during an import (rule O7).
    TimersIgnorePause = "timers-ignore-pause",
    /// A full store rejects every row and message, whatever its transaction frees (rule E26).
    FullStoreIgnoresFreed = "full-store-ignores-freed",
    /// An import adds its messages to those that wait (rule O8).
    ImportKeepsMessages = "import-keeps-messages",
    /// A running job continues on its imported entity (rule O8).
    ImportKeepsJobs = "import-keeps-jobs",
    /// An import with messages does not wait for other imports (rule O8).
    ImportsOverlap = "imports-overlap",
    /// The owner imports a line although its entity has another revision (rule O8a).
    ImportIgnoresRevision = "import-ignores-revision",
    /// A batch whose commit has failed is not sent again (rule E5a).
    DoubtNotSettled = "doubt-not-settled",
    /// A batch counts as applied because its second copy is rejected (rule E5a).
    RejectedCopyCounts = "rejected-copy-counts",
    /// A request with an idempotency key fails when its change is discarded (rule E6a).
    LostChangeFails = "lost-change-fails",
    /// An expiry takes the lock away from a program (rule E15a).
    ExpiryInterruptsProgram = "expiry-interrupts-program",
    /// An event stream continues after its entity was deleted (rule E24).
    GrantOutlivesEntity = "grant-outlives-entity",
    /// A reader that was authorised for an empty key gets the log of whoever creates it (rule E24).
    VacantGrantCoversEntity = "vacant-grant-covers-entity",
    /// A handler that has found its key empty authorises the entity that is created before it responds (rule E24).
    EmptyReadCoversEntity = "empty-read-covers-entity",
    /// A tail yields its first entry without a recheck, although the program has checked an earlier entity (rule E24).
    TailTrustsEarlierCheck = "tail-trusts-earlier-check",
    /// A subscription continues with its key's next entity (rule E24).
    SubscriptionOutlivesEntity = "subscription-outlives-entity",
    /// A stream or a tail lasts for ever unless the program limits it (rule E24a).
    ReaderNeverRechecked = "reader-never-rechecked",
    /// A restore keeps the ids of logs (rule E25).
    RestoreKeepsPositions = "restore-keeps-positions",
    /// Entities follow the node's own wall clock, whatever the others show (rule E20).
    OwnClockTrusted = "own-clock-trusted",
    /// A change leaves the terms that its entity had before (rule X1).
    IndexKeepsOldTerm = "index-keeps-old-term",
    /// A deleted entity keeps its terms (rule X1).
    IndexSurvivesDeletion = "index-survives-deletion",
    /// A query reads a copy of the store that may lag behind (rule X2).
    QuerySkipsBarrier = "query-skips-barrier",
    /// A query returns entities that have expired (rule X2).
    QueryFindsExpired = "query-finds-expired",
    /// A query uses an index that is still being built (rule X3).
    IncompleteIndexAnswers = "incomplete-index-answers",
    /// A build that is interrupted skips entities when it resumes (rule X3).
    BuildSkipsEntities = "build-skips-entities",
    /// A program that does not know an index changes an entity, and the index stays complete (rule X4).
    StaleIndexUnnoticed = "stale-index-unnoticed",
    /// An attempt ignores the stored results of its steps (rule W1).
    StepRunsAgain = "step-runs-again",
    /// Each attempt gives a step another id (rule W1).
    StepIdChanges = "step-id-changes",
    /// A job that waits before its first step derives the ids of its steps from a later id (rule W1).
    WaitingJobGetsNewSeed = "waiting-job-gets-new-seed",
    /// A signal is dropped unless its job is waiting for it (rule W2).
    EarlySignalLost = "early-signal-lost",
    /// A signal does not make its job due (rule W2).
    SignalLeavesJobAsleep = "signal-leaves-job-asleep",
    /// A signal is accepted after its wait has timed out (rule W2).
    LateSignalAccepted = "late-signal-accepted",
    /// A move of its shard uses up an attempt of a job (rule W3).
    MoveIsAnAttempt = "move-is-an-attempt",
    /// An attempt is counted only when it reports its failure (rule W3).
    CrashIsNoAttempt = "crash-is-no-attempt",
    /// A job fails for good, and its entity is not told (rule W4).
    FailureUnreported = "failure-unreported",
    /// The steps of a job stay when it ends (rule W5).
    StepsOutliveJob = "steps-outlive-job",
    /// A job continues after the error of a step, which is not stored (rule W6).
    CaughtErrorForgotten = "caught-error-forgotten",
    /// A step that its job has dropped runs again in a later attempt (rule W6).
    CutOffStepRunsAgain = "cut-off-step-runs-again",
    /// A stored error that ends an attempt stays, so its step is never retried (rule W6).
    UnhandledErrorKept = "unhandled-error-kept",
    /// A step runs again although its job has acted on its error (rule W6).
    HandledErrorRunsAgain = "handled-error-runs-again",
    /// Resuming a job runs a step again although the job has acted on its error (rule W6).
    ResumptionRepeatsHandledStep = "resumption-repeats-handled-step",
    /// A step counts as acting on an error although it was called before that (rule W6).
    SiblingHandlesError = "sibling-handles-error",
    /// A step stores its outcome after another has won its race (rule W8).
    LoserCommits = "loser-commits",
    /// A replay gets its outcomes in the order of its calls (rule W30).
    ReplayIgnoresOrder = "replay-ignores-order",
    /// A job stops at a new step, although its program cannot report a higher version (rule W26).
    UnreportedVersionStops = "unreported-version-stops",
    /// After an inserted step, the rest of a job's old path reads the present entity (rule W26).
    NewStepLosesReads = "new-step-loses-reads",
    /// Older code continues a wait for an event that newer code has left (rule W26).
    OlderWaitTakesEvents = "older-wait-takes-events",
    /// A merge takes the job's side of a field that both have changed (rule W25).
    MergeHidesConflict = "merge-hides-conflict",
    /// A step whose result cannot be stored runs again (rule W6).
    UnstorableResultRetried = "unstorable-result-retried",
    /// The result of a step does not reset the job's attempts (rule W7).
    FailuresAddUp = "failures-add-up",
    /// A step is retried before its backoff has ended (rule W7).
    StepIgnoresBackoff = "step-ignores-backoff",
    /// Each attempt chooses the winner of a race anew (rule W8).
    RaceDecidedAgain = "race-decided-again",
    /// A wait ends the attempt while a step runs (rule W8).
    WaitCutsStepsOff = "wait-cuts-steps-off",
    /// A job begins to wait although its signal has just arrived (rule W8).
    SuspensionMissesSignal = "suspension-misses-signal",
    /// A job that starts itself anew does not get its unread signals (rule W9).
    ContinuedJobLosesSignals = "continued-job-loses-signals",
    /// A signal stays in the job's mailbox when it is consumed (rule W9).
    ConsumedSignalStays = "consumed-signal-stays",
    /// A step runs without a record that it has begun (rule W10).
    BegunStepUnmarked = "begun-step-unmarked",
    /// A job that is started again keeps the outcome of its predecessor (rule W10).
    OutcomeOutlivesRestart = "outcome-outlives-restart",
    /// A page has the result of a step that must yield its stored errors first (rule W11).
    ReplaySkipsErrors = "replay-skips-errors",
    /// An attempt takes the rows that it has not read for missing (rule W12).
    UnreadStepsMissing = "unread-steps-missing",
    /// A start replaces a job that compensates for its failure (rule W14).
    StartDropsCompensation = "start-drops-compensation",
    /// A job whose policy has run out ends without being kept (rule W14).
    ExhaustedJobVanishes = "exhausted-job-vanishes",
    /// A job that has given up is kept, although it may have undone steps (rule W14).
    GivenUpJobKept = "given-up-job-kept",
    /// The steps of a resumed job get new ids (rule W14).
    ResumedJobGetsNewSeed = "resumed-job-gets-new-seed",
    /// A resumed job gets the error that has ended it again (rule W14).
    FinalErrorStays = "final-error-stays",
    /// A resumed job tries a step again although it has gone on after its error (rule W14).
    HandledErrorForgotten = "handled-error-forgotten",
    /// Nobody learns that a job has left signals unread (rule W15).
    UnreadSignalUnreported = "unread-signal-unreported",
    /// A job ends although an event has come with `ensure_job` after its last wait (rule W15).
    LateEventStranded = "late-event-stranded",
    /// `start_job` and `ensure_job` discard the steps of a kept job (rule W14).
    StartDiscardsKeptJob = "start-discards-kept-job",
    /// A start that was queued during a compensation replaces a job that is to be kept (rule W14).
    SuccessorDiscardsKeptJob = "successor-discards-kept-job",
    /// A second start replaces a job without its compensation (rule W14).
    ReplacedJobUncompensated = "replaced-job-uncompensated",
    /// A job is kept although the handler of its failure has undone its steps (rule W14).
    CompensatedJobKept = "compensated-job-kept",
    /// Kept jobs do not count towards the jobs of their entity (rule W14).
    KeptJobsUncounted = "kept-jobs-uncounted",
    /// Only the unread signals of strict kinds raise the condition (rule W15).
    OnlyStrictKindsReport = "only-strict-kinds-report",
    /// An expiry erases kept jobs, compensations and unread signals (rule W27).
    ExpiryErasesJobs = "expiry-erases-jobs",
    /// An expiry also stops the jobs that were started or resumed after its time (rule W27).
    ExpiryStopsLaterJobs = "expiry-stops-later-jobs",
    /// A job runs although an import has not written all its rows (rule W28).
    HalfImportedJobRuns = "half-imported-job-runs",
    /// The import of a single line starts a job without its steps (rule W28).
    LineStartsJobEarly = "line-starts-job-early",
    /// A signal wakes a job only if its earlier code has waited for it (rule W16).
    NewSignalWakesNobody = "new-signal-wakes-nobody",
    /// The version under which a job began is not stored (rule W16).
    JobVersionForgotten = "job-version-forgotten",
    /// A planned move does not wait for running steps (rule W17).
    MoveCutsStepsOff = "move-cuts-steps-off",
    /// The handler of a failure is not told of steps that have run without a mark (rule W18).
    UnmarkedStepUnknown = "unmarked-step-unknown",
    /// A try that a move has cut off runs again under its old ticket (rule W19).
    TicketUsedTwice = "ticket-used-twice",
    /// A step that fails or is cut off keeps its place until its attempt ends (rule W19).
    EndedStepKeepsPlace = "ended-step-keeps-place",
    /// A step that takes its ticket after it has lost its race keeps that (rule W19).
    LoserKeepsPlace = "loser-keeps-place",
    /// An attempt that fails or crashes keeps its places until the next one (rule W19).
    FailedAttemptKeepsPlace = "failed-attempt-keeps-place",
    /// A job is suspended although its step has just been admitted (rule W19).
    SuspensionMissesAdmission = "suspension-misses-admission",
    /// A wait for a limit starts the job's attempts again (rule W19).
    QueueRenewsAttempts = "queue-renews-attempts",
    /// A job keeps its place while a newer program runs other steps first (rule W19).
    UnclaimedTicketStays = "unclaimed-ticket-stays",
    /// A try begins although it was admitted under higher numbers than its own (rule W19).
    OldNumbersAdmit = "old-numbers-admit",
    /// The owners of tickets are called before their grants are durable (rule W20).
    AdmitsBeforeCommit = "admits-before-commit",
    /// A round ignores the grants in the record (rule W20).
    GrantForgotten = "grant-forgotten",
    /// Each round begins with the same key (rule W20).
    KeysTakeNoTurns = "keys-take-no-turns",
    /// The period of a rate begins with the grant, and not with the try (rule W21).
    RateCountsFromGrant = "rate-counts-from-grant",
    /// A batch leaves out the deletion of an inbox that the store has (rule E37).
    StoredInboxStays = "stored-inbox-stays",
    /// An entity is left out of an index without a row that records the omission (rule X5).
    SkippedEntityUnreported = "skipped-entity-unreported",
    /// An index answers although it leaves an entity out (rule X5).
    PartialIndexAnswers = "partial-index-answers",
    /// The function of an index changes without a new version, and nothing notices (rule X7).
    ChangedFunctionUnnoticed = "changed-function-unnoticed",
    /// The version of an index falls while a program still has the newer one (rule X6).
    IndexVersionFallsEarly = "index-version-falls-early",
    /// A repeating timer fires once for each time that it has missed (rule E27).
    MissedTimesAllFire = "missed-times-all-fire",
    /// A repeating timer is removed when it fires (rule E27).
    RepeatingTimerEnds = "repeating-timer-ends",
    /// Setting a repeating timer to the rule that it has starts it anew (rule E27).
    SameRulePostpones = "same-rule-postpones",
    /// A repeating timer that fails after `keep_changes` is not retried (rule E27).
    FailedTimeSkipped = "failed-time-skipped",
    /// A time of day fires again on a node whose time zones place it later (rule E27).
    ChangedZoneFiresTwice = "changed-zone-fires-twice",
    /// Entries that the file of the entities already includes are applied again (rule D2).
    CheckpointedEntriesReapplied = "checkpointed-entries-reapplied",
    /// A checkpoint that began before a transfer replaces the received entities (rule D3).
    OvertakenCheckpointAdopted = "overtaken-checkpoint-adopted",
    /// A file of entities that is ahead of its log is accepted (rule D4).
    EntitiesAheadOfLogAccepted = "entities-ahead-of-log-accepted",
    /// Pages of the entities are read without checking them (rule D5).
    PagesUnverified = "pages-unverified",
    /// An archiver continues after its own segment although another's was stored (rule A1).
    ArchiveConflictIgnored = "archive-conflict-ignored",
    /// The times in an archive follow clocks that are set back (rule A2).
    ArchiveTimesFall = "archive-times-fall",
    /// A restore omits the commits during the scan of its base (rule A3).
    BaseSkipsReplay = "base-skips-replay",
    /// A base serves the times from the start of its scan on (rule A3).
    BaseValidEarly = "base-valid-early",
    /// A time in a gap gives the last state before it (rule A4).
    ArchiveHidesGap = "archive-hides-gap",
    /// Pruning keeps only the newest base (rule A5).
    PrunesNeededBase = "prunes-needed-base",
    /// Pruning trusts the clocks alone (rule A5).
    PrunesAfterClockStep = "prunes-after-clock-step",
    /// The archiver of another cluster continues an archive (rule A6).
    CopyTakesArchive = "copy-takes-archive",
    /// A cluster with an old copy of the store continues an archive (rule A6).
    StaleStoreKeepsArchive = "stale-store-keeps-archive",
    /// A new cluster on a dump of the database continues the archive (rule A6).
    DumpTakesArchive = "dump-takes-archive",
    /// A cluster continues its archive although it has changed to an empty store (rule A6).
    EmptyStoreKeepsArchive = "empty-store-keeps-archive",
    /// A chain continues after the clock has gone back (rule A8).
    ClockSetBackUnnoticed = "clock-set-back-unnoticed",
    /// A chain continues after the clock has jumped ahead (rule A8).
    ClockJumpUnnoticed = "clock-jump-unnoticed",
    /// A time that the clock has shown twice is restored from any window that has it (rule A8).
    RepeatedTimeGuessed = "repeated-time-guessed",
    /// A request to a bucket that is throttling fails at once (rule A9).
    BucketNotRetried = "bucket-not-retried",
    /// An entity counts as unchanged although its rows differ (rule A10).
    SelectionIgnoresRows = "selection-ignores-rows",
    /// A restore that should end in a suspension opens the store (rule A7).
    RestoreIgnoresSuspension = "restore-ignores-suspension",
    /// A backup replaces that of another cluster (rule A11).
    BackupReplacesAny = "backup-replaces-any",
    /// A restore of another cluster's data ends running (rule A12).
    CopyRuns = "copy-runs",
    /// A restore with the same arguments runs again if they now name other data (rule A13).
    RepeatKnownOnlyByData = "repeat-known-only-by-data",
    /// A copy of the entities that was made during a checkpoint is trusted (rule D6).
    TornCopyTrusted = "torn-copy-trusted",
    /// A checkpoint is synchronised only at its end (rule D8).
    CheckpointSyncedAtOnce = "checkpoint-synced-at-once",
    /// Owners accept growth although another member's disk is nearly full (rule D9).
    FullMemberIgnored = "full-member-ignored",
    /// A node keeps its tag after its disk has room again (rule D9).
    FullForever = "full-forever",
    /// A table is read while it is partial (rule D12).
    PartialTableRead = "partial-table-read",
    /// A rejected batch is recorded in the feed (rule H1).
    FeedRecordsRejected = "feed-records-rejected",
    /// PostgreSQL publishes only the records after the last published serial number (rule H2).
    FeedFollowsSerial = "feed-follows-serial",
    /// A node reads the feed from its copy of the log as that is (rule H3).
    FeedReadWithoutBarrier = "feed-read-without-barrier",
    /// A timeline begins before all owners record (rule H4).
    TimelineBeginsEarly = "timeline-begins-early",
    /// A timeline continues through a restore (rule H5).
    TimelineKept = "timeline-kept",
    /// A reader continues with the next record that exists (rule H5).
    FeedSkipsGap = "feed-skips-gap",
    /// The feed counts against the limit of the log store (rule H6).
    FeedFillsStore = "feed-fills-store",
    /// The notes omit dropped collections (rule H7).
    FeedOmitsClear = "feed-omits-clear",
    /// The notes omit entries that their own batch trims (rule H7).
    FeedOmitsTrimmedEntries = "feed-omits-trimmed-entries",
    /// After the present state, a reader continues from the end of the scan (rule H8).
    ScanSkipsItsChanges = "scan-skips-its-changes",
    /// A handler's position advances although it has failed (rule H9).
    FailedPageSkipped = "failed-page-skipped",
    /// Handlers continue from positions that have gone back with the database (rule H10).
    HandlerMissesRollback = "handler-misses-rollback",
    /// A sequence that is behind the feed's records is not repaired (rule H11).
    FeedTrustsSequence = "feed-trusts-sequence",
    /// Each search for unpublished records begins at the start of the index (rule H12).
    FeedHasNoFloor = "feed-has-no-floor",
    /// The floor passes a commit that is in flight (rule H12).
    FloorPassesOpenCommit = "floor-passes-open-commit",
    /// The floor stays although the records have new numbers (rule H12).
    FloorOutlivesRecords = "floor-outlives-records",
    /// A handler that gains a kind gets only its later changes (rule H13).
    GainedKindNotScanned = "gained-kind-not-scanned",
    /// A handler that regains a kind keeps the entities that were deleted meanwhile (rule H13).
    RegainedKindNotReset = "regained-kind-not-reset",
    /// Stored readers are not reported while the feed is off (rule H14).
    FeedEndsSilently = "feed-ends-silently",
    /// A handler that begins again no longer counts as late (rule H14).
    RepeatedGapsUnreported = "repeated-gaps-unreported",
    /// A partial table that no log has vouched for is kept when entries arrive (rule D12).
    ForeignRowsKept = "foreign-rows-kept",
    /// An update omits the rows that change after they were compared (rule D13).
    UpdateMissesChanges = "update-misses-changes",
    /// An update continues although the member has applied entries meanwhile (rule D13).
    UpdateIgnoresEntries = "update-ignores-entries",
    /// Writes that outrun an update are not slowed down (rule D13).
    WritesOutrunUpdate = "writes-outrun-update",
    /// The writes speed up again before the updated member has joined (rule D13).
    LimitEndsBeforeJoin = "limit-ends-before-join",
    /// Free blocks stay in the file (rule D15).
    FreeBlocksKept = "free-blocks-kept",
    /// A block is returned to the file system although it was written after the list of free blocks (rule D15).
    ReusedBlockReleased = "reused-block-released",
    /// Checkpoints are sized by their bytes alone (rule D16).
    CheckpointIgnoresFreeSpace = "checkpoint-ignores-free-space",
    /// A restore checks the room of only one node (rule D17).
    RestoreChecksOneDisk = "restore-checks-one-disk",
    /// A compaction ends although a backup still holds the old blocks (rule D18).
    ErasureIgnoresReaders = "erasure-ignores-readers",
    /// A compaction omits the nodes that have been removed from the raft group (rule D18).
    ErasureSkipsFormerMembers = "erasure-skips-former-members",
    /// A compaction does not report the changes that the feed holds (rule D18).
    ErasureIgnoresFeed = "erasure-ignores-feed",
    /// Blocks that a file frees count as free on a file system that pins extents (rule D15).
    PinnedBlocksCountAsFree = "pinned-blocks-count-as-free",
    /// A node that replays the log acts on a restore or a suspension that has ended (rule O9).
    ActsOnReplayedRecord = "acts-on-replayed-record",
    /// A load does not wait for a commit of its row that this node has yet to apply (rule D10).
    LoadMissesOwnCommit = "load-misses-own-commit",
    /// The same for a scan (rule D10).
    ScanMissesOwnCommit = "scan-misses-own-commit",
    /// An async thread applies an entry for which it must read the file (rule D11).
    InlineApplyReadsDisk = "inline-apply-reads-disk",
    /// An owner that applies a message from the log leaves it to the next scan (rule E17).
    AppliedMessageUnnoticed = "applied-message-unnoticed",
    /// A handler that runs again gives its calls new identities (rule E28).
    RerunCallsAgain = "rerun-calls-again",
    /// The receipt of a call expires although its timer, message or step can run again (rule E42).
    ReceiptExpiresBeforeCause = "receipt-expires-before-cause",
    /// The receipt of a call stays after its cause has ended (rule E42).
    ReceiptOutlivesCause = "receipt-outlives-cause",
    /// The steps of a kept job count as ended (rule E42).
    KeptJobLosesReceipts = "kept-job-loses-receipts",
    /// A call that differs from that of an earlier run takes effect too (rule E43).
    DifferingCallRuns = "differing-call-runs",
    /// A call is refused although its run has only changed the order of its calls (rule E43).
    ReorderedCallRefused = "reordered-call-refused",
    /// A request without a key is no cause of its calls (rule E28).
    RouteCallsAgain = "route-calls-again",
    /// The reply of a request's call is replayed for another caller's request (rule E28).
    CallReplaysToAnyCaller = "call-replays-to-any-caller",
    /// A recorded response is bound only to three well-known headers (rule E13).
    ReplayIgnoresOtherHeaders = "replay-ignores-other-headers",
    /// A long body is known by its length alone (rule E13).
    ReplayIgnoresLongBody = "replay-ignores-long-body",
    /// Behind the proxy, a PUT or a DELETE gets no receipt (rule E6b).
    PutRunsAgain = "put-runs-again",
    /// A gRPC-Web call that fails in its body is committed (rule E3).
    WebFailureCommits = "web-failure-commits",
    /// Equal calls of one run share an idempotency key (rule E28).
    EqualCallsMerged = "equal-calls-merged",
    /// A timer's firing is known only by the time at which it is due (rule E28).
    FiringUnnamed = "firing-unnamed",
    /// A message's handler calls before the message's position is durable (rule E28).
    CauseNotDurable = "cause-not-durable",
    /// A rejected message is consumed without being kept (rule E29).
    RejectedMessageLost = "rejected-message-lost",
    /// A rejection that its sender was not told of raises no condition (rule E29).
    RejectionUnreported = "rejection-unreported",
    /// Such a rejection is erased to make room for another (rule E29).
    UnhandledRejectionErased = "unhandled-rejection-erased",
    /// Background work runs at full speed while it slows requests (rule E32).
    BurstsUnpaced = "bursts-unpaced",
    /// Only the handlers that have just begun are limited (rule E32).
    SlowHandlersPileUp = "slow-handlers-pile-up",
    /// Handlers that requests overtake get no further places (rule E32).
    WaitingCountsAsWork = "waiting-counts-as-work",
    /// A request lets no further handler start (rule E32).
    RequestsStarveBackground = "requests-starve-background",
    /// In an `App`, background work does not wait for the window of the requests (rule Q10).
    BurstHidesQueue = "burst-hides-queue",
    /// A node with a backlog scans only for its oldest records (rule E39).
    BacklogHidesRecentWork = "backlog-hides-recent-work",
    /// Recent work waits in the same lane as the backlog (rule E39).
    OneLaneForAllWork = "one-lane-for-all-work",
    /// Recent work queues for a worker or a limit without a timeout (rule E39).
    BurstStaysRecent = "burst-stays-recent",
    /// A survey sees only the oldest records, whatever their type (rule E40).
    BurstHidesLateWork = "burst-hides-late-work",
    /// The warning about a handler of changes quotes its error (rule E41).
    WarningQuotesError = "warning-quotes-error",
    /// A wait for a move into an inbox does not have it committed (rule E37).
    DeferredMoveStays = "deferred-move-stays",
    /// An operator's repair changes a job that has moved on since it was listed (rule W22).
    RepairIgnoresRevision = "repair-ignores-revision",
    /// A job that has finished further steps keeps its revision (rule W22).
    RevisionOmitsSteps = "revision-omits-steps",
    /// The first attempt gets the original error of a step, and later ones the stored copy (rule W6).
    FirstErrorDiffers = "first-error-differs",
    /// A replay commits the changes that precede a stored step or wait (rule W23).
    ReplayedChangeRepeats = "replayed-change-repeats",
    /// A replay repeats an explicit commit (rule W23).
    ReplayedCommitRepeats = "replayed-commit-repeats",
    /// An explicit commit after the job's last step or wait is repeated (rule W23).
    LastCommitRepeats = "last-commit-repeats",
    /// The commits of a job that continues from saved progress are taken for repeats (rule W23).
    SavedProgressDiscarded = "saved-progress-discarded",
    /// An explicit commit before the job's first step or wait is repeated (rule W23).
    FirstCommitRepeats = "first-commit-repeats",
    /// A replay reads the present entity (rule W23).
    ReplayReadsPresent = "replay-reads-present",
    /// A replay continues although reads that were too large to record have changed (rule W23).
    UnrecordedReadUnchecked = "unrecorded-read-unchecked",
    /// A job ends although it has not reached its position (rule W26).
    EarlyEndUnnoticed = "early-end-unnoticed",
    /// The calls outside steps get other keys after each wait (rule W24).
    ReplayedCallRepeats = "replayed-call-repeats",
    /// A job begins a new step or wait although it has not reached its last stored step (rule W26).
    RenamedStepRunsAgain = "renamed-step-runs-again",
    /// A new step begins while other branches have yet to reach their stored steps (rule W31).
    EarlyStepRuns = "early-step-runs",
    /// A job continues although it has made another number of changes before its position (rule W32).
    MovedChangeUnnoticed = "moved-change-unnoticed",
    /// A replay makes a call that no earlier attempt has made (rule W32).
    NewCallUnnoticed = "new-call-unnoticed",
    /// A replay commits the changes again that were made beside a pending step or wait (rule W33).
    FlushedChangeRepeats = "flushed-change-repeats",
    /// A new version lets a new wait take the events of later rounds (rule W26).
    NewWaitTakesEvents = "new-wait-takes-events",
    /// A full table of activity drops keys whatever their figures (rule E33).
    TopForgetsBusyKeys = "top-forgets-busy-keys",
    /// A suspended job takes only the signals of the wait that ends first (rule W8).
    SuspensionForgetsOtherWaits = "suspension-forgets-other-waits",
    /// The repeat of a request starts its run again (rule W34).
    RetriedRunStartsAgain = "retried-run-starts-again",
    /// A run that is cancelled has an empty result (rule W34).
    CancelledRunSucceeds = "cancelled-run-succeeds",
    /// Children get no more places of an entity than their parents (rule W34).
    ParentsTakeAllPlaces = "parents-take-all-places",
    /// Each attempt starts the children again that it finds open (rule W35).
    ChildStartsAgain = "child-starts-again",
    /// A child that starts again after a restore has other ids for its steps (rule W35).
    RestoredChildGetsNewSeed = "restored-child-gets-new-seed",
    /// A job is suspended for a child that has just ended (rule W35).
    SuspensionMissesChild = "suspension-misses-child",
    /// The children of a job that has ended or failed go on (rule W35).
    ChildOutlivesParent = "child-outlives-parent",
    /// A child goes on after its parent has handled the error that has decided their race (rule W35).
    ChildOutlivesFailedRace = "child-outlives-failed-race",
    /// A kept child stays as it is when it is aborted (rule W35).
    KeptChildIgnoresAbort = "kept-child-ignores-abort",
    /// A child that has lost its race is not aborted (rule W35).
    LostChildGoesOn = "lost-child-goes-on",
    /// The deletion of an entity tells neither the parents nor the children of its jobs (rule W35).
    DeletionLeavesFamily = "deletion-leaves-family",
    /// The end of a job does not wake those that wait for it (rule W36).
    EndWakesNoWatcher = "end-wakes-no-watcher",
    /// Work that sets itself again renews the age of its trace (rule E44).
    TraceNeverEnds = "trace-never-ends",
}
