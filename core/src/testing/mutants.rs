//! Deliberate faults, to prove that the checks see. Compiled in under `--cfg funk_mutants` only.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[cfg_attr(not(funk_mutants), allow(dead_code))]
        pub enum Mutant {
            $($(#[$doc])* $name,)*
        }

        #[cfg(funk_mutants)]
        impl Mutant {
            /// All of them, with the name used on command lines.
            pub const ALL: &'static [(Mutant, &'static str)] = &[$((Mutant::$name, $text),)*];
        }
    };
}

mutants! {
    /// The acknowledgement is sent while guards are still in flight (rule S2).
    AckBeforeDrain = "ack-before-drain",
    /// A silent node is excused without waiting for its lease (rules L2, L4).
    CommitWithoutLeaseWait = "commit-without-lease-wait",
    /// Grants go on although no quorum answers (rule L3).
    GrantWithoutQuorum = "grant-without-quorum",
    /// Epochs are computed from the proposal and not from the committed map (rule P2).
    EpochsFromPending = "epochs-in-entry",
    /// Snapshots forget the pending proposal (rule P3).
    SnapshotWithoutPending = "snapshot-without-pending",
    /// A renewal revives guards issued before a lapse (rule S6).
    RenewalRevivesLapsed = "renewal-revives-lapsed",
    /// A drain counts only for the shards lost in the latest step (rule S2).
    EarlierDrainsForgotten = "earlier-drains-forgotten",
    /// What `acquire` returns is served although it was taken away meanwhile (rule S3).
    AcquiredUnchecked = "acquired-unchecked",
    /// A leader serves its shards before it has applied an entry of its term (rule P1).
    ServesBeforeReady = "serves-before-ready",
    /// A commit counts although its proposal is not the latest (rule P2).
    CommitsAnyProposal = "commits-any-proposal",
    /// What a node gains is acquired before its application has what was proposed under the earlier owners (rule S8).
    AcquiresBehind = "acquires-behind",
    /// A grant counts before its map is applied (rule L1).
    GrantCountsAtOnce = "grant-counts-at-once",
    /// A grant of an older term is accepted (rule L1).
    GrantOfOldTerm = "grant-of-old-term",
    /// A new leader keeps what it was granted, in full length (rule L1).
    LeaderKeepsGrants = "leader-keeps-grants",
    /// The leader trusts every clock (rule L2 without its star).
    LapseWithoutStar = "lapse-without-star",
    /// A new leader does not wait for what its predecessor granted (rule L4).
    InheritedLeasesForgotten = "inherited-leases-forgotten",
    /// The holder of a lease goes by the length that it is configured with itself (rule L1).
    OwnLeaseLength = "own-lease-length",
    /// A new leader waits for what it would have promised, not for what its predecessors have (rule L4).
    EarlierSpansForgotten = "earlier-spans-forgotten",
    /// Earlier leaders' promises are taken for run out as soon as there is a new leader (rule L4).
    LapsedAtOnce = "lapsed-at-once",
    /// A new leader waits for `L` only (rule L4).
    InheritedLeasesTooShort = "inherited-leases-too-short",
    /// Grants go on to a node that was excused, before the map without it is in force (rule L5).
    GrantsToTheExcused = "grants-to-the-excused",
    /// A candidate promises itself to a second bootstrap set while it is held by a first.
    BootstrapPromiseIgnored = "bootstrap-promise-ignored",
    /// A node that may form a cluster alone does so at once, whoever knew it before (rule B5).
    FounderLooksForNobody = "founder-looks-for-nobody",
    /// An initiator starts although one promise is missing.
    BootstrapWithoutAllPromises = "bootstrap-without-all-promises",
    /// A vote is answered before it would survive a loss of power.
    VoteNotPersisted = "vote-not-persisted",
    /// An append is acknowledged before it would survive a loss of power.
    FlushAcknowledgedEarly = "flush-acknowledged-early",
    /// What a proposal takes away is served until it is in force (rule S1).
    ServesLostUntilCommit = "serves-lost-until-commit",
    /// What a proposal gives is served before it is in force (rule S3).
    ServesBeforeCommit = "serves-before-commit",
    /// A grant for another run of the node is accepted (rule L1).
    BootIgnoredInGrant = "boot-ignored-in-grant",
    /// A restarted node takes what its former run owned for its own (rule S5).
    OwnerWithoutBoot = "owner-without-boot",
    /// A leader grants before it has applied an entry of its term (rule P1).
    GrantsBeforeReady = "grants-before-ready",
    /// A lease is counted from the arrival of its grant, not from the stamp that it echoes (rule L1).
    LeaseFromReceipt = "lease-from-receipt",
    /// `q` is the time at which a quorum's answers came, not that at which they were asked for (rule L3).
    QuorumWhenAnswered = "quorum-when-answered",
    /// Nodes that gain shards need not acknowledge (rule P2, invariant I4).
    AckSetWithoutGainers = "ack-set-without-gainers",
    /// An acknowledgement counts for whatever is pending (rule P4).
    AnyAckCounts = "any-ack-counts",
    /// A new owner gets the old token.
    EpochNotRaised = "epoch-not-raised",
    /// The tokens of a new cluster begin with its log, whatever earlier ones gave (rule P7).
    EpochsBeginAnew = "epochs-begin-anew",
    /// Tags are never pulled.
    TagPullOff = "tag-pull-off",
    /// A node that others hold for dead does not take a new identity.
    IdentityNotRenewed = "identity-not-renewed",
    /// A member that starts on an older copy of its store does not ask what it has forgotten (rule P6).
    ForgottenEntriesIgnored = "forgotten-entries-ignored",
    /// The only voter of an old copy of a store leads at once, whoever has joined its cluster since (rule P6a).
    OnlyVoterLooksForNobody = "only-voter-looks-for-nobody",
    /// A leader does not send again what a follower has acknowledged and lost (rule P6).
    LostEntriesNotResent = "lost-entries-not-resent",
    /// The reply to a heartbeat waits for the flush of earlier entries (rule R1).
    HeartbeatWaitsForDisk = "heartbeat-waits-for-disk",
    /// A heartbeat is acknowledged before the entry that it follows is durable (rule R1).
    HeartbeatAcknowledgesUnflushed = "heartbeat-acknowledges-unflushed",
    /// An acknowledgement counts although its sender may have lost entries since (rule R2).
    StaleSuccessCounted = "stale-success-counted",
    /// A snapshot is acknowledged before it is durable (rule R3).
    SnapshotAcknowledgedEarly = "snapshot-acknowledged-early",
    /// A snapshot is installed although the same leader's entries cover it (rule R3).
    OvertakenSnapshotInstalled = "overtaken-snapshot-installed",
    /// A leader changes the configuration before it has committed an entry of its term (rule R4).
    VotersChangedBeforeFirstCommit = "voters-changed-before-first-commit",
    /// A follower accepts a commit index from a later term than that of its leader (rule R5).
    CommitOfLaterTermAccepted = "commit-of-later-term-accepted",
    /// A leader without a quorum retries entries while its heartbeats pause (rule L6).
    RetriesWithoutQuorum = "retries-without-quorum",
    /// A denial that names the known leader ends a round of pre-votes.
    DenialEndsPreVote = "denial-ends-pre-vote",
    /// Raft's ticks go on while its core waits for a vote to be saved.
    TicksWhileSavingVote = "ticks-while-saving-vote",
    /// A new owner of a `FencedDir` file leaves the pending operations of earlier owners in place.
    PendingWritesNotRevoked = "pending-writes-not-revoked",
    /// Every store has the same id: a node that lost its log votes as the one that had it (rule M0).
    StoreIdIgnored = "store-id-ignored",
    /// Members are removed and replaced whoever is left (rule M2).
    RemovalBelowQuorum = "removal-below-quorum",
    /// Nodes that all leave are let go before they have put their shards down (rule M13).
    GoesWithItsShards = "goes-with-its-shards",
    /// The raft group shrinks to the last of those that all leave (rule M5).
    ShrinksToTheLast = "shrinks-to-the-last",
    /// What a file layer reads is taken as it is.
    ChecksumIgnored = "checksum-ignored",
    /// The directory is not synchronised after a file was created, renamed or removed.
    DirectoryNotSynced = "directory-not-synced",
    /// A snapshot forgets the raft configuration.
    SnapshotWithoutMembership = "snapshot-without-membership",
    /// A leader raises the version of the cluster before all members speak it.
    VersionRaisedEarly = "version-raised-early",
    /// Leases go by a clock that stands still while the machine sleeps (rule L0).
    ClockStopsInSleep = "clock-stops-in-sleep",
    /// An entry of a guard is applied whoever owns the shard by then.
    StaleProposalsApplied = "stale-proposals-applied",
    /// Guards are handed out without a look at the lease (rule S4).
    LeaseUnchecked = "lease-unchecked",
    /// An owner executes a copy of a call that has ended (rule C2).
    EndedCallsExecuted = "ended-calls-executed",
    /// An owner forgets a call when the end has passed that its first copy named (rule C2).
    RecordsEndWithTheCopy = "records-end-with-the-copy",
    /// A copy of a call is executed under whatever epoch its shard has by then (rule C3).
    CallsForAnyEpoch = "calls-for-any-epoch",
    /// A call is begun although its caller has given up (rule C4).
    CallsWithoutEnd = "calls-without-end",
    /// A request is served although an earlier one left a write whose fate is open (rule C5).
    OpenWritesForgotten = "open-writes-forgotten",
    /// Grants that wait for their map outlast what ends the lease under them (rules L0, L1).
    WaitingGrantsKept = "waiting-grants-kept",
    /// A run counts as alive although a newer one of the same node has answered (rule L5).
    OlderRunAlive = "older-run-alive",
    /// A leader grants longer leases before the log says so (rule L7).
    LongerLeasesUnsaid = "longer-leases-unsaid",
    /// Earlier leaders' promises are over when any leader says so, whatever was promised since (rule L4).
    LapsedByAnyTerm = "lapsed-by-any-term",
    /// A service's future goes on when the lease under it has lapsed (rule S6).
    FutureOutlivesLease = "future-outlives-lease",
    /// Shards are moved for the sake of the balance although an operator has frozen them (rule M14).
    FrozenShardsMove = "frozen-shards-move",
    /// Shards move for every difference that is measured (rule M16).
    EveryLoadMovesShards = "every-load-moves-shards",
    /// A non-voter that gets a vote has its next heartbeat only when its pause is over (rule L8).
    NewVoterWaitsForHeartbeat = "new-voter-waits-for-heartbeat",
    /// A slow answer counts until gossip happens to probe that node again (rule L7).
    SlowAnswersKept = "slow-answers-kept",
    /// A proposal names only the members that change although some node cannot read that (rule V1).
    ShortDeltaTooEarly = "short-delta-too-early",
    /// A call is given up as soon as its owner has said goodbye, although the answer is on its way (rule C7).
    GoodbyeEndsCalls = "goodbye-ends-calls",
    /// A client leaves no time for the way to a distant node and back (rule C7).
    RoundTripIgnored = "round-trip-ignored",
    /// A fence that fails at once doubles the wait for the next one, as if the leader were slow (rule C5).
    RefusalsLengthenFenceWait = "refusals-lengthen-fence-wait",
    /// The answer to a fence is waited for although its term has ended (rule C5).
    FenceWaitsForFormerLeader = "fence-waits-for-former-leader",
    /// A call is sent although its owner has gone while the connection was made (rule C7).
    SentToFormerOwner = "sent-to-former-owner",
    /// A voter is replaced after `replace_after` although it still counts as live (rule M2).
    LiveVotersReplaced = "live-voters-replaced",
    /// A voter loses its vote whenever it leaves (rule M5).
    RestartCostsVote = "restart-costs-vote",
    /// A voter is dismissed with its vote although those that stay are no quorum (rule M5).
    DismissedWithoutQuorum = "dismissed-without-quorum",
    /// A newcomer takes a free place beside a dead voter (rule M3).
    FreePlaceBeforeDeadVoter = "free-place-before-dead-voter",
    /// Absent voters keep their votes although that raises the quorum (rule M3a).
    AbsentVotersKept = "absent-voters-kept",
    /// A cluster is settled whatever its fault tolerance (rule M17).
    SettledWithoutTolerance = "settled-without-tolerance",
    /// Transports compare node names without comparing clusters first (rule B4).
    NamesBeforeClusters = "names-before-clusters",
    /// A cluster keeps serving after it has met its recovered successor (rule B4a).
    SuccessorIgnored = "successor-ignored",
    /// A call to an owner that this node cannot reach is not relayed (rule C8).
    NeverRelays = "never-relays",
    /// A request that was sent and not answered is taken for one that was not sent.
    LostTakenForNotSent = "lost-taken-for-not-sent",
}

#[cfg(not(funk_mutants))]
#[inline(always)]
pub(crate) const fn mutated(_mutant: Mutant) -> bool {
    false
}

#[cfg(funk_mutants)]
mod switch {
    use crate::testing::mutants::Mutant;
    use std::cell::Cell;

    thread_local! {
        static ACTIVE: Cell<Option<Mutant>> = Cell::new(named());
    }

    /// The one that `FUNK_MUTANT` names: so any test can be run with a fault.
    fn named() -> Option<Mutant> {
        let name = std::env::var("FUNK_MUTANT").ok()?;
        let named = Mutant::ALL.iter().find(|(_, known)| *known == name);
        Some(named.expect("FUNK_MUTANT names no deliberate fault").0)
    }

    /// Switches one fault on (or all off) for this thread.
    pub fn set_mutant(mutant: Option<Mutant>) {
        ACTIVE.with(|active| active.set(mutant));
    }

    pub(crate) fn mutated(mutant: Mutant) -> bool {
        ACTIVE.with(|active| active.get() == Some(mutant))
    }
}

#[cfg(funk_mutants)]
pub(crate) use switch::mutated;
#[cfg(funk_mutants)]
pub use switch::set_mutant;
