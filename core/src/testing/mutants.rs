//! Deliberate faults, which show that the tests and simulators detect real errors.
//!
//! Each fault breaks one rule of `docs/internals/`. The code asks `mutated(Mutant::..)` where the fault applies. That is the constant
//! `false` unless the crate is built with `--cfg funk_mutants`. In such a build at most one fault is active on a thread, chosen by
//! `set_mutant` or by its name in the environment variable `FUNK_MUTANT`.
//!
//! `.ci/mutants.txt` names the seed, scenario or test that catches each fault. `.ci/tool mutants` verifies that this check passes
//! without the fault and fails with it. To add a fault:
//!
//! 1. Describe it in the `mutants.rs` of its crate, with the rule that it breaks.
//! 2. Write it as an override beside the real code, so that the rule still reads straight through.
//! 3. Add its line to `.ci/mutants.txt`. `sim mutants --only FAULT` searches for a check that catches it.

/// Declares the faults of one crate: its `Mutant`, and its `mutated`.
#[doc(hidden)]
#[macro_export]
macro_rules! declare_mutants {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[cfg_attr(not(funk_mutants), allow(dead_code))]
        pub enum Mutant {
            $($(#[$doc])* $name,)*
        }

        #[cfg(funk_mutants)]
        impl Mutant {
            /// The names of all faults, as command lines have them.
            pub const NAMES: &'static [&'static str] = &[$($text,)*];

            /// The name of this fault.
            pub fn name(self) -> &'static str {
                Self::NAMES[self as usize]
            }
        }

        /// Whether this fault is switched on.
        #[cfg(funk_mutants)]
        pub fn mutated(mutant: Mutant) -> bool {
            $crate::mutants::is_active(mutant.name())
        }

        /// Whether this fault is switched on: never, in this build.
        #[cfg(not(funk_mutants))]
        #[inline(always)]
        pub const fn mutated(_mutant: Mutant) -> bool {
            false
        }
    };
}

declare_mutants! {
    /// A node acknowledges a proposal while guards are still in flight (rule S2).
    AckBeforeDrain = "ack-before-drain",
    /// The leader excuses a silent node without waiting for its lease to expire (rules L2, L4).
    CommitWithoutLeaseWait = "commit-without-lease-wait",
    /// The leader keeps granting leases although no quorum responds (rule L3).
    GrantWithoutQuorum = "grant-without-quorum",
    /// A newer term in a pong stops the leader, although raft may never elect another (rule L6a).
    PongDeposesLeader = "pong-deposes-leader",
    /// Epochs are computed from the pending proposal instead of the committed map (rule P2).
    EpochsFromPending = "epochs-in-entry",
    /// Snapshots omit the pending proposal (rule P3).
    SnapshotWithoutPending = "snapshot-without-pending",
    /// Renewing an expired lease revives the guards issued before the expiry (rule S6).
    RenewalRevivesLapsed = "renewal-revives-lapsed",
    /// A node acknowledges once the shards lost in the latest step have drained, ignoring earlier ones (rule S2).
    EarlierDrainsForgotten = "earlier-drains-forgotten",
    /// A node serves a shard that it lost while the `acquire` hook was running (rule S3).
    AcquiredUnchecked = "acquired-unchecked",
    /// A leader serves its shards before it has applied an entry of its term (rule P1).
    ServesBeforeReady = "serves-before-ready",
    /// A commit takes effect although its proposal is not the latest (rule P2).
    CommitsAnyProposal = "commits-any-proposal",
    /// A node acquires a shard before its application has applied what earlier owners proposed (rule S8).
    AcquiresBehind = "acquires-behind",
    /// A grant takes effect before its map is applied (rule L1).
    GrantCountsAtOnce = "grant-counts-at-once",
    /// A node accepts a grant from an older term (rule L1).
    GrantOfOldTerm = "grant-of-old-term",
    /// A new leader does not cap the lease that it holds (rule L1).
    LeaderKeepsGrants = "leader-keeps-grants",
    /// The leader makes no allowance for clock drift when it waits for a lease to expire (rule L2).
    LapseWithoutStar = "lapse-without-star",
    /// A new leader does not wait for the leases that its predecessor granted (rule L4).
    InheritedLeasesForgotten = "inherited-leases-forgotten",
    /// A node uses its own configured lease duration instead of the one in the grant (rule L1).
    OwnLeaseLength = "own-lease-length",
    /// A new leader waits for its own lease durations instead of its predecessors' (rule L4).
    EarlierSpansForgotten = "earlier-spans-forgotten",
    /// A new leader declares its predecessors' leases expired without waiting (rule L4).
    LapsedAtOnce = "lapsed-at-once",
    /// A new leader waits only for `L` (rule L4).
    InheritedLeasesTooShort = "inherited-leases-too-short",
    /// The leader grants to an excused node before the map without that node is committed (rule L5).
    GrantsToTheExcused = "grants-to-the-excused",
    /// A candidate promises itself to a second bootstrap set while it is bound to the first.
    BootstrapPromiseIgnored = "bootstrap-promise-ignored",
    /// A node that may bootstrap alone does not wait for peers that knew its earlier incarnation (rule B5).
    FounderLooksForNobody = "founder-looks-for-nobody",
    /// An initiator starts although one promise is missing.
    BootstrapWithoutAllPromises = "bootstrap-without-all-promises",
    /// A member responds to a vote request before the vote is durable.
    VoteNotPersisted = "vote-not-persisted",
    /// A member acknowledges an append before it is durable.
    FlushAcknowledgedEarly = "flush-acknowledged-early",
    /// A node serves the shards that it loses in a proposal until that is committed (rule S1).
    ServesLostUntilCommit = "serves-lost-until-commit",
    /// A node serves the shards that it gains in a proposal before that is committed (rule S3).
    ServesBeforeCommit = "serves-before-commit",
    /// A node accepts a grant for another of its incarnations (rule L1).
    BootIgnoredInGrant = "boot-ignored-in-grant",
    /// A restarted node treats the shards of its previous incarnation as its own (rule S5).
    OwnerWithoutBoot = "owner-without-boot",
    /// A leader grants before it has applied an entry of its term (rule P1).
    GrantsBeforeReady = "grants-before-ready",
    /// A lease runs from the arrival of its grant instead of the stamp that the grant echoes (rule L1).
    LeaseFromReceipt = "lease-from-receipt",
    /// `q` is the time at which a quorum's responses arrived instead of when the heartbeats were sent (rule L3).
    QuorumWhenAnswered = "quorum-when-answered",
    /// Nodes that gain shards need not acknowledge (rule P2, invariant I4).
    AckSetWithoutGainers = "ack-set-without-gainers",
    /// An acknowledgement of any proposal counts for the pending one (rule P4).
    AnyAckCounts = "any-ack-counts",
    /// A new owner gets the previous owner's epoch.
    EpochNotRaised = "epoch-not-raised",
    /// A new cluster's epochs start with its log, regardless of those that earlier clusters issued (rule P7).
    EpochsBeginAnew = "epochs-begin-anew",
    /// A leader's task begins before its node has applied the entries of earlier terms (rule P9).
    LeaderReadsStaleCopy = "leader-reads-stale-copy",
    /// A leader's token is its term, which begins again in a new cluster (rule P9).
    LeaderTokenBeginsAnew = "leader-token-begins-anew",
    /// The proposal of a leader's task goes to the next leader (rule P9).
    DeposedLeaderProposes = "deposed-leader-proposes",
    /// A `release` hook takes its shards for this node's after the lease has expired (rule S9).
    LateReleaseIsExclusive = "late-release-is-exclusive",
    /// A voter with a slow disk keeps its vote while nothing is written (rule M26).
    IdleSlowDiskVotes = "idle-slow-disk-votes",
    /// The disk of a node is judged only once it has owned shards (rule M26).
    RestartHidesSlowDisk = "restart-hides-slow-disk",
    /// A node that has given up its shards for its pauses still lengthens all leases (rule L7a).
    StarvedNodeLengthensLeases = "starved-node-lengthens-leases",
    /// Tags are never pulled.
    TagPullOff = "tag-pull-off",
    /// A node that was declared dead does not renew its identity.
    IdentityNotRenewed = "identity-not-renewed",
    /// A member that starts on a rolled-back store does not ask its peers which entries it has lost (rule P6).
    ForgottenEntriesIgnored = "forgotten-entries-ignored",
    /// The sole voter of a rolled-back store leads without looking for nodes that have joined since (rule P6a).
    OnlyVoterLooksForNobody = "only-voter-looks-for-nobody",
    /// A leader does not resend entries that a follower has acknowledged and lost (rule P6).
    LostEntriesNotResent = "lost-entries-not-resent",
    /// The response to a heartbeat waits for the flush of earlier entries (rule R1).
    HeartbeatWaitsForDisk = "heartbeat-waits-for-disk",
    /// A heartbeat is acknowledged before the entry that it follows is durable (rule R1).
    HeartbeatAcknowledgesUnflushed = "heartbeat-acknowledges-unflushed",
    /// An acknowledgement counts although its sender may have lost entries since (rule R2).
    StaleSuccessCounted = "stale-success-counted",
    /// A snapshot is acknowledged before it is durable (rule R3).
    SnapshotAcknowledgedEarly = "snapshot-acknowledged-early",
    /// A snapshot is installed although the same leader's entries cover it (rule R3).
    OvertakenSnapshotInstalled = "overtaken-snapshot-installed",
    /// Entities are served in a cluster whose version their node does not speak (rule V3).
    ClaimsBeforeUpgrade = "claims-before-upgrade",
    /// A node opens old data although nodes that are too old for it still run (rule V4).
    StartsBesideOldNode = "starts-beside-old-node",
    /// A follower accepts a commit index from a later term than that of its leader (rule R5).
    CommitOfLaterTermAccepted = "commit-of-later-term-accepted",
    /// Voters change without a joint configuration if the old and new quorums intersect (rule M1).
    JointStepSkipped = "joint-step-skipped",
    /// A lost vote is not restored while raft's lease of the last leader lasts (rule P6).
    VoteWaitsForLease = "vote-waits-for-lease",
    /// The deadline of an election stays although the timeout scale falls (rule L8).
    ElectionIgnoresRescaling = "election-ignores-rescaling",
    /// The standby takes over without polling the tasks that were woken at home.
    StandbyTakesOverSilently = "standby-takes-over-silently",
    /// The standby drops a wake-up that was in its queue when it handed the task back.
    StandbyDropsWakeUp = "standby-drops-wake-up",
    /// The standby dequeues a task without synchronising with the threads that found it queued.
    StandbyDequeuesUnordered = "standby-dequeues-unordered",
    /// A new owner of a `FencedDir` file leaves the pending operations of earlier owners in place.
    PendingWritesNotRevoked = "pending-writes-not-revoked",
    /// All stores have the same id, so a node that lost its log votes as its former self (rule M0).
    StoreIdIgnored = "store-id-ignored",
    /// Members are removed and replaced even if no quorum of live voters remains (rule M2).
    RemovalBelowQuorum = "removal-below-quorum",
    /// In a whole-cluster shutdown, nodes are dismissed before they have released their shards (rule M13).
    GoesWithItsShards = "goes-with-its-shards",
    /// In a whole-cluster shutdown, the raft group shrinks to the last node (rule M5).
    ShrinksToTheLast = "shrinks-to-the-last",
    /// The store does not verify the checksums of what it reads.
    ChecksumIgnored = "checksum-ignored",
    /// The directory is not synchronised after a file was created, renamed or removed.
    DirectoryNotSynced = "directory-not-synced",
    /// Snapshots omit the raft configuration.
    SnapshotWithoutMembership = "snapshot-without-membership",
    /// A leader raises the cluster's version before all members support it.
    VersionRaisedEarly = "version-raised-early",
    /// Leases use a clock that stops while the machine is suspended (rule L0).
    ClockStopsInSleep = "clock-stops-in-sleep",
    /// An entry proposed through a guard is applied even if its epoch is stale.
    StaleProposalsApplied = "stale-proposals-applied",
    /// Guards are issued without checking the lease (rule S4).
    LeaseUnchecked = "lease-unchecked",
    /// An owner executes a late duplicate of a call that has ended (rule C2).
    EndedCallsExecuted = "ended-calls-executed",
    /// An owner forgets a call at the deadline of its first attempt (rule C2).
    RecordsEndWithTheCopy = "records-end-with-the-copy",
    /// An attempt is executed under the shard's current epoch, even if it was sent for another (rule C3).
    CallsForAnyEpoch = "calls-for-any-epoch",
    /// An owner starts or continues a call after its deadline (rule C4).
    CallsWithoutEnd = "calls-without-end",
    /// A call fails as soon as its owner rejects an attempt as late, although its deadline has not passed (rule C4).
    LateAttemptEndsCall = "late-attempt-ends-call",
    /// A request is served while an earlier request's write has an unknown outcome (rule C5).
    OpenWritesForgotten = "open-writes-forgotten",
    /// Grants that wait for their map survive when the lease is capped or dropped (rules L0, L1).
    WaitingGrantsKept = "waiting-grants-kept",
    /// An incarnation counts as alive although a newer one of the same node has responded (rule L5).
    OlderRunAlive = "older-run-alive",
    /// A leader grants longer leases before it has recorded their duration in the log (rule L7).
    LongerLeasesUnsaid = "longer-leases-unsaid",
    /// `EarlierLeasesLapsed` takes effect even if it was decided in another term, ignoring later grants (rule L4).
    LapsedByAnyTerm = "lapsed-by-any-term",
    /// A service's future keeps running after its lease has expired (rule S6).
    FutureOutlivesLease = "future-outlives-lease",
    /// A node that has never been ready gets shards when no other node is ready (rule M10a).
    ShardsBeforeFirstReady = "shards-before-first-ready",
    /// Shards are rebalanced although an operator has frozen them (rule M14).
    FrozenShardsMove = "frozen-shards-move",
    /// Shards move for every measured difference in load (rule M16).
    EveryLoadMovesShards = "every-load-moves-shards",
    /// A promoted non-voter gets its next heartbeat only after a non-voter's longer interval (rule L8).
    NewVoterWaitsForHeartbeat = "new-voter-waits-for-heartbeat",
    /// The slowest disk decides the timeout scale, although a majority is fast (rule L7).
    SlowestDiskDecides = "slowest-disk-decides",
    /// Pauses do not lengthen the timeouts (rule L7a).
    PausesIgnored = "pauses-ignored",
    /// The leader proposes to remove a silent owner although its lease is still valid (rule L5a).
    RemovedBeforeLeaseExpiry = "removed-before-lease-expiry",
    /// A slow round trip counts until gossip happens to probe that node again (rule L7).
    SlowAnswersKept = "slow-answers-kept",
    /// A call is aborted as soon as its owner announces that it has left, although the response is in flight (rule C7).
    GoodbyeEndsCalls = "goodbye-ends-calls",
    /// The same for a proposal, and the former leader that has appended it (rule C7).
    LeaveEndsProposals = "leave-ends-proposals",
    /// A client allows no time for the round trip to a distant node (rule C7).
    RoundTripIgnored = "round-trip-ignored",
    /// An owner keeps a call waiting for its shard until the call's deadline (rule C10).
    RejectionComesLate = "rejection-comes-late",
    /// A rejected call is sent again although no response can arrive before its deadline (rule C10).
    LastAttemptUnanswered = "last-attempt-unanswered",
    /// A fence that fails immediately doubles the next one's timeout, as if the leader were slow (rule C5).
    RefusalsLengthenFenceWait = "refusals-lengthen-fence-wait",
    /// A node waits for the response to a fence although its term has ended (rule C5).
    FenceWaitsForFormerLeader = "fence-waits-for-former-leader",
    /// A call is sent although its owner went away while the connection was being established (rule C7).
    SentToFormerOwner = "sent-to-former-owner",
    /// A call that is not idempotent gives up as soon as its owner seems dead (rule C7).
    SilenceEndsCalls = "silence-ends-calls",
    /// A voter is replaced after `replace_after` although it still counts as live (rule M2).
    LiveVotersReplaced = "live-voters-replaced",
    /// A voter loses its vote whenever it leaves (rule M5).
    RestartCostsVote = "restart-costs-vote",
    /// A voter is dismissed with its vote although the remaining voters are no quorum (rule M5).
    DismissedWithoutQuorum = "dismissed-without-quorum",
    /// A newcomer fills a vacancy instead of replacing a dead voter (rule M3).
    FreePlaceBeforeDeadVoter = "free-place-before-dead-voter",
    /// While the log is short, a member that has acknowledged nothing counts as caught up (rule M3).
    PromotedBeforeFirstAck = "promoted-before-first-ack",
    /// Absent voters keep their votes although that raises the quorum (rule M3a).
    AbsentVotersKept = "absent-voters-kept",
    /// A cluster counts as settled regardless of its fault tolerance (rule M17).
    SettledWithoutTolerance = "settled-without-tolerance",
    /// A cluster counts as settled although its new voters are not committed (rule M17).
    SettledBeforeCommit = "settled-before-commit",
    /// Gossip keeps its pace although responses are late (rule M18).
    GossipWithoutBackoff = "gossip-without-backoff",
    /// Transports compare node names without comparing clusters first (rule B4).
    NamesBeforeClusters = "names-before-clusters",
    /// A call that its caller would repeat waits for an owner that seems dead (rule C7).
    RepeatableCallWaits = "repeatable-call-waits",
    /// So does a call that was not sent (rule C7).
    UnsentCallWaits = "unsent-call-waits",
    /// A commit of entities waits for a deposed leader until gossip suspects it (rule C7).
    CommitWaitsForFormerLeader = "commit-waits-for-former-leader",
    /// So does any other proposal (rule C7).
    ProposalWaitsForFormerLeader = "proposal-waits-for-former-leader",
    /// A leader answers a barrier without asking a quorum (rule R7).
    DeposedLeaderAnswersBarrier = "deposed-leader-answers-barrier",
    /// A barrier takes the result of a request that began before it (rule R7).
    BarrierSharesEarlierRequest = "barrier-shares-earlier-request",
    /// The leader holds back entries for which a barrier waits (rule R7).
    AwaitedEntriesHeld = "awaited-entries-held",
    /// Leadership moves after a single measurement (rule M23).
    LeaderMovesAtOnce = "leader-moves-at-once",
    /// Leadership moves to a voter that cannot reach another one (rule M23).
    LeaderMovesToCutLink = "leader-moves-to-cut-link",
    /// A starting node keeps running after it has met its recovered successor (rule B4a).
    SuccessorIgnored = "successor-ignored",
    /// A cluster that serves gives way to one that was recovered from a copy of it (rule B4a).
    CopyStopsOriginal = "copy-stops-original",
    /// A recovered node starts although it has met its original, which serves (rule B4a).
    CopyIgnoresOriginal = "copy-ignores-original",
    /// A new node that was given no address joins the cluster that finds it (rule B5).
    StrangerJoins = "stranger-joins",
    /// The log acknowledges writes after its files were deleted (rule 12 of the store).
    DeletedLogAcknowledged = "deleted-log-acknowledged",
    /// A call to an owner that this node cannot reach is not relayed (rule C8).
    NeverRelays = "never-relays",
    /// Any client may export and import entities (rule C9).
    AnyClientOperates = "any-client-operates",
    /// A client may send HTTP requests as if a node had forwarded them (rule C9).
    ClientsCallExtensions = "clients-call-extensions",
    /// A request that was sent and got no response is treated as never sent.
    LostTakenForNotSent = "lost-taken-for-not-sent",
    /// The leader proposes planned moves without waiting for their preparation (rule T1).
    MovesUnprepared = "moves-unprepared",
    /// The leader waits for a preparation for ever (rule T1).
    PreparationWithoutTimeout = "preparation-without-timeout",
    /// A service is not told that a prepared move is called off (rule T1).
    PreparationNeverCancelled = "preparation-never-cancelled",
    /// The shards of a dead owner wait for the preparation of other moves (rule T2).
    UrgentMovesWait = "urgent-moves-wait",
    /// A slow final transfer continues although a dead owner's shards wait for it (rule T2).
    TransferDelaysFailover = "transfer-delays-failover",
    /// State counts as current although its sender was not the preceding owner (rule T3).
    StateOfAnyOwner = "state-of-any-owner",
    /// State counts as current although a later proposal gave the shard back to its sender (rule T3).
    StateOfVoidProposal = "state-of-void-proposal",
    /// Changes are exported against a bulk from before the shard was released and acquired again (rule T3).
    ChangesAcrossRelease = "changes-across-release",
    /// T3: the owner sends the bulk without pauses.
    BulkUnpaced = "bulk-unpaced",
    /// Shards are placed without regard to the application's versions (rule T4).
    RolloutIgnored = "rollout-ignored",
    /// The nodes of the incoming version get any number of shards (rule T4).
    RolloutWithoutBound = "rollout-without-bound",
    /// Rebalancing waits for as long as versions differ (rule T5).
    RolloutWithoutTimeout = "rollout-without-timeout",
    /// A leaving node that prepares releases its shards as soon as its lease expires (rule S7).
    BriefExpiryDropsState = "brief-expiry-drops-state",
    /// A node keeps its shards whatever its conditions are (rule M19).
    ConditionsKeepShards = "conditions-keep-shards",
    /// Shards move to whichever node notices a common outage last, or its end first (rule M12).
    OutageMovesShards = "outage-moves-shards",
    /// A write of the log may take any time (rule M20).
    HungDiskUnnoticed = "hung-disk-unnoticed",
    /// The umask decides who can read a data directory.
    FilesFollowUmask = "files-follow-umask",
    /// A log that has failed stops the node only when raft next writes to it.
    FailedLogUnnoticed = "failed-log-unnoticed",
    /// An idle log is never synced (rule M20).
    IdleDiskUnprobed = "idle-disk-unprobed",
    /// A leader whose disk hangs keeps leading (rule M20).
    HungLeaderStays = "hung-leader-stays",
    /// A node that can acquire no shard stays eligible (rule M21).
    FailingHookKeepsShards = "failing-hook-keeps-shards",
    /// A node reports the cluster as settled before it serves its shards (rule M21).
    SettledBeforeAcquire = "settled-before-acquire",
    /// The first node of a new version gets no shard (rule T4).
    RolloutWithoutTrial = "rollout-without-trial",
    /// Work under a resumable guard is polled while the lease is out (rule S6b).
    HeldWorkRuns = "held-work-runs",
    /// A resumable guard takes the next lease although its shard is closed (rule S6b).
    ResumesClosedShard = "resumes-closed-shard",
    /// No guard is resumable, so each expiry cancels all work (rule S6b).
    LapseCancelsWork = "lapse-cancels-work",
    /// A guard that a handler has taken becomes valid again (rule S6b).
    LentGuardResumes = "lent-guard-resumes",
    /// A failed hook does not stall a rollout (rule M22).
    FailedHookIgnored = "failed-hook-ignored",
    /// A node counts as idle although it is used (rule L9).
    IdleDespiteUse = "idle-despite-use",
    /// An idle leader lengthens the timeouts although a follower is used (rule L9).
    IdleLeaderDecidesAlone = "idle-leader-decides-alone",
    /// A call waits for a shard map although its node has left (rule M5).
    LeftNodeAwaitsMap = "left-node-awaits-map",
    /// A zone keeps half of the votes although one voter fewer would survive its loss (rule M3b).
    ZoneKeepsHalf = "zone-keeps-half",
    /// A cluster stays ready beside a higher-ranked one of its name (rule B4b).
    RivalIgnored = "rival-ignored",
    /// A node does not tell its members of a rival cluster (rule B4b).
    RivalNotRelayed = "rival-not-relayed",
    /// A node that cannot serve announces its cluster's rank (rule B4b).
    StalledRivalCounts = "stalled-rival-counts",
    /// A snapshot holds an extension that has applied no entry (rule V2).
    UnusedExtensionSaved = "unused-extension-saved",
    /// The log store opens while a member without it is restarting (rule V2).
    AbsentMemberIgnored = "absent-member-ignored",
    /// A snapshot is synchronised only at its end (rule 9 of the store).
    SnapshotSyncedAtOnce = "snapshot-synced-at-once",
    /// A removed file is freed by the thread that closes it (rule 10 of the store).
    FilesFreedInline = "files-freed-inline",
    /// A founder that leaves before its election waits for a leader to dismiss it (rule M5).
    FounderWaitsForDismissal = "founder-waits-for-dismissal",
    /// A log stops being provisional when its node is elected, although nothing is committed yet (rule B3).
    ElectedFounderKeepsLog = "elected-founder-keeps-log",
    /// A log with entries of the application or with maps counts as provisional until they are known to be committed (rule B3).
    AnyLogIsProvisional = "any-log-is-provisional",
    /// A node with an empty log keeps its store for another cluster than the one whose leader it has followed (rule B3).
    FollowerKeepsEmptyLog = "follower-keeps-empty-log",
    /// The members of a set ask not to be waited for although a quorum of it is present (rule B3).
    PresentSetNotAwaited = "present-set-not-awaited",
    /// A snapshot is saved before the entities that it refers to are durable (rule D1).
    SnapshotBeforeCheckpoint = "snapshot-before-checkpoint",
    /// A member that has the needed entities only in memory reports a transfer as complete (rule D3).
    TransferAcknowledgedFromMemory = "transfer-acknowledged-from-memory",
    /// A checkpoint is written before the log has its entries durably (rule D4).
    CheckpointBeforeLog = "checkpoint-before-log",
    /// A new member discards the entities that it has received when it restarts (rule D13).
    RestartDiscardsUpdate = "restart-discards-update",
    /// A leader keeps no log for a member that has not answered it (rule D14).
    FormerLeaderNotAwaited = "former-leader-not-awaited",
    /// The log grows to its usual size on a nearly full disk (rule D16).
    LogIgnoresFreeSpace = "log-ignores-free-space",
    /// A compaction leaves the old entries in the log (rule D18).
    ErasureKeepsLog = "erasure-keeps-log",
    /// The notice of a commit is held back although a proposer waits for it (rule R6).
    UrgentCommitHeld = "urgent-commit-held",
    /// Deferred entries are held back from voters, too (rule R6).
    VotersEntriesHeld = "voters-entries-held",
    /// Zeros are written beyond the size at which a segment is sealed (rule 11 of the store).
    SealedSegmentPadded = "sealed-segment-padded",
    /// The transfer of a snapshot or of the entities is cancelled whenever its leader lacks a quorum (rule R8).
    TransferEndsWithQuorum = "transfer-ends-with-quorum",
    /// Large requests of raft time out on links below 1 MiB/s (rule R8).
    SlowLinkTimesOut = "slow-link-times-out",
    /// A purge waits for the appends to a member that lags (rule R10).
    SlowMemberPinsLog = "slow-member-pins-log",
    /// The appends that search for the end of a member's log have the full size (rule R11).
    ProbesFillLink = "probes-fill-link",
    /// A leader grants pre-votes while a large request is in flight (rule R12).
    ElectionDiscardsRequest = "election-discards-request",
    /// A large message that has begun holds up all small ones (rule R9).
    LargeMessageBlocksSmall = "large-message-blocks-small",
    /// A connection fills the queue of a slow link (rule R9).
    BulkFillsQueue = "bulk-fills-queue",
    /// Other nodes count a voter that the leader reports as lagging towards the fault tolerance (rule M24).
    ReportedLagIgnored = "reported-lag-ignored",
    /// A voter is dismissed although the quorum then needs one that lags (rule M24).
    DismissedBesideLag = "dismissed-beside-lag",
    /// Leadership is transferred to a voter that lags (rule M24).
    LaggingVoterLeads = "lagging-voter-leads",
    /// A member that lags gains shards (rule M24).
    LaggingMemberGainsShards = "lagging-member-gains-shards",
    /// A non-member polls only one member (rule M25).
    GatewayFollowsOne = "gateway-follows-one",
    /// A non-member keeps the map of an earlier cluster if its index is higher (rule M25).
    GatewayKeepsOldMap = "gateway-keeps-old-map",
    /// A non-member is ready although the shards of a dead owner do not move (rule M25).
    GatewayReadyBesideStall = "gateway-ready-beside-stall",
    /// A non-member accepts the nodes of other clusters while its own has a leader (rule M25).
    GatewayMixesClusters = "gateway-mixes-clusters",
    /// A node whose commits or loads stall keeps its shards (rule M26).
    SlowNodeKeepsShards = "slow-node-keeps-shards",
    /// A stalled node gives up its shards although its peers are stalled too (rule M26).
    CommonStallMovesShards = "common-stall-moves-shards",
    /// A slow node gets shards again after the first probe that it passes (rule M26).
    SlowNodeReturnsAtOnce = "slow-node-returns-at-once",
    /// The leader waits for a slow node to drain (rule L5).
    SlowNodeAwaited = "slow-node-awaited",
    /// A voter that lags for good keeps its vote (rule M27).
    LaggingVoterKeepsVote = "lagging-voter-keeps-vote",
    /// A leader whose link stalls all commits keeps leading (rule M27).
    SlowLeaderStays = "slow-leader-stays",
    /// A member whose log is behind routes by the last map that it has applied (rule M28).
    RoutesByOldMap = "routes-by-old-map",
    /// A connection takes the jitter of its path for a queue (rule R9).
    JitterShrinksWindow = "jitter-shrinks-window",
    /// A typed message or reply is accepted whatever form its sender has given (rule J7).
    IgnoresForm = "ignores-form",
}

/// Whether the engines assert their invariants: in builds with debug assertions.
#[cfg(not(funk_mutants))]
#[inline(always)]
pub const fn checks_invariants() -> bool {
    cfg!(debug_assertions)
}

#[cfg(funk_mutants)]
mod switch {
    use std::cell::Cell;
    use std::sync::LazyLock;

    /// The fault that `FUNK_MUTANT` names, so that any test can run with one.
    static NAMED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("FUNK_MUTANT").ok());

    thread_local! {
        static ACTIVE: Cell<Option<&'static str>> = Cell::new(NAMED.as_deref());
    }

    /// Switches the fault with this name on (or all off) for this thread.
    pub fn set_mutant(name: Option<&'static str>) {
        ACTIVE.set(name);
    }

    /// Whether the fault with this name is switched on.
    pub fn is_active(name: &str) -> bool {
        ACTIVE.get() == Some(name)
    }

    /// Whether the engines assert their invariants. They do not while a fault is switched on, because the fault must reach the
    /// test or simulator that it is meant to check.
    pub fn checks_invariants() -> bool {
        cfg!(debug_assertions) && ACTIVE.with(|active| active.get().is_none())
    }
}

#[cfg(funk_mutants)]
pub use switch::{checks_invariants, is_active, set_mutant};
