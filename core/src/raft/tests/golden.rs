//! The bytes of every raft message and record, as all releases so far send and store them.

use std::collections::BTreeSet;

use openraft::raft::{
    AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, Membership};

use super::*;
use crate::raft::log_record::{Head, LogRecord, Origin};
use crate::raft::rpc::{LogStatus, SnapshotChunk};
use crate::raft::snapshot::{self, SnapshotData};
use crate::raft::types::{LogEntry, LogId, SnapshotMeta, StoredMembership, Vote};
use crate::types::versions::VersionRange;

/// One line per value: its name, then its bytes. Lines may be added, but never changed.
const GOLDEN: &str = include_str!("golden.txt");

// Fields of the same type get different values, so that swapping two of them changes the bytes.
fn id(index: u64) -> Option<LogId> {
    Some(LogId::new_term_index(index / 100, index))
}

fn leader() -> Vote {
    Vote::new_committed(9, RaftId::from(1))
}

fn candidate() -> Vote {
    Vote::new(10, RaftId::from(2))
}

/// A joint configuration with a non-voter, which has an IPv6 address.
fn joint() -> Membership<RaftId, MemberAddr> {
    let voters = [[1, 2], [2, 3]].map(|set| BTreeSet::from(set.map(RaftId::from)));
    let members = (1..=3).map(|n| (RaftId::from(n), MemberAddr(addr(n))));
    let non_voter = (RaftId::from(4), MemberAddr("[::1]:7".parse().unwrap()));
    let members: BTreeMap<_, _> = members.chain([non_voter]).collect();
    Membership::new(voters.into(), members).unwrap()
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: id(500),
        last_membership: StoredMembership::new(id(400), joint()),
    }
}

fn entries() -> [LogEntry; 3] {
    let entry = |index, payload| LogEntry {
        log_id: id(index).unwrap(),
        payload,
    };
    [
        entry(301, EntryPayload::Blank),
        entry(302, EntryPayload::Normal(Entry::raw(b"entry"))),
        entry(303, EntryPayload::Membership(joint())),
    ]
}

fn knowledge() -> LogStatus {
    LogStatus {
        vote: leader(),
        committed: id(100),
        last: id(300),
        acknowledged: id(200),
    }
}

fn calls() -> Vec<(&'static str, Call)> {
    let append = AppendEntriesRequest {
        vote: leader(),
        prev_log_id: id(300),
        entries: entries().into(),
        leader_commit: id(200),
    };
    let vote = VoteRequest::new(candidate(), id(300));
    let after_transfer = VoteRequest {
        leadership_transfer_from: Some(leader()),
        ..vote.clone()
    };
    let transfer = TransferLeaderRequest::new(leader(), RaftId::from(3), id(300));
    let chunk = SnapshotChunk {
        vote: leader(),
        meta: meta(),
        offset: 1,
        total: 1_000,
        bytes: Bytes::from_static(b"chunk"),
    };
    let query = rpc::TransferQuery {
        vote: leader(),
        needed: LogIndex(300),
        page: None,
    };
    vec![
        ("append", Call::Append(append)),
        ("vote", Call::Vote(vote.clone())),
        ("vote-after-transfer", Call::Vote(after_transfer)),
        ("pre-vote", Call::PreVote(vote)),
        ("transfer", Call::TransferLeader(transfer)),
        ("snapshot", Call::Snapshot(chunk)),
        ("recall", Call::RollbackCheck(knowledge())),
        ("needs-update", Call::Transfer(query)),
        (
            "update",
            Call::Update(rpc::UpdatePart {
                vote: leader(),
                needed: LogIndex(300),
                request: "rows".into(),
            }),
        ),
    ]
}

fn replies() -> Vec<(&'static str, Reply)> {
    use rpc::AppendReply::{Conflict, HigherVote, PartialSuccess, Success};
    let vote_changed = TransferLeaderError::VoteChanged {
        expected: leader(),
        actual: candidate(),
    };
    let not_flushed = TransferLeaderError::LogNotFlushed {
        expected: id(300),
        actual: id(200),
    };
    let vote = |last, granted| Reply::Vote(VoteResponse::new(candidate(), last, granted));
    let snapshot = Reply::Snapshot {
        vote: leader(),
        held: 1_000,
    };
    vec![
        ("success", Reply::Append(Success)),
        ("partial-success", Reply::Append(PartialSuccess(id(300)))),
        ("conflict", Reply::Append(Conflict)),
        ("higher-vote", Reply::Append(HigherVote(candidate()))),
        ("granted", vote(id(300), true)),
        ("denied", vote(None, false)),
        ("transferred", Reply::TransferLeader(Ok(()))),
        ("vote-changed", Reply::TransferLeader(Err(vote_changed))),
        ("not-flushed", Reply::TransferLeader(Err(not_flushed))),
        ("snapshot", snapshot),
        ("recall", Reply::RollbackCheck(knowledge())),
        (
            "needs-update",
            Reply::Transfer(rpc::TransferReply::Continue(None)),
        ),
        ("up-to-date", Reply::Transfer(rpc::TransferReply::Complete)),
        ("update", Reply::Update("n".into())),
        ("malformed", Reply::Rejected(Rejection::Malformed)),
        ("other-version", Reply::Rejected(Rejection::OtherVersion)),
        ("other-cluster", Reply::Rejected(Rejection::OtherCluster)),
        ("other-store", Reply::Rejected(Rejection::OtherStore)),
        ("other-sender", Reply::Rejected(Rejection::OtherSender)),
        ("out-of-order", Reply::Rejected(Rejection::OutOfOrder)),
        ("too-large", Reply::Rejected(Rejection::TooLarge)),
        ("stopped", Reply::Rejected(Rejection::Stopped)),
        ("busy", Reply::Rejected(Rejection::Busy)),
    ]
}

fn records() -> Vec<(&'static str, LogRecord)> {
    let origin = Origin {
        cluster: CLUSTER,
        own: true,
    };
    let head = Head {
        origin: Some(origin),
        vote: Some(leader()),
        committed: id(200),
        purged: id(100),
        last: id(300),
    };
    let [blank, normal, membership] = entries().map(LogRecord::Entry);
    vec![
        ("checkpoint", LogRecord::Checkpoint(head)),
        ("first-checkpoint", LogRecord::Checkpoint(Head::default())),
        ("vote", LogRecord::Vote(candidate())),
        ("blank", blank),
        ("normal", normal),
        ("membership", membership),
        ("truncate", LogRecord::Truncate(id(300))),
        ("truncate-all", LogRecord::Truncate(None)),
        ("purge", LogRecord::Purge(id(100).unwrap())),
        ("origin", LogRecord::Origin(origin)),
        ("committed", LogRecord::Committed(id(200))),
    ]
}

#[test]
fn golden_bytes_of_every_message_and_record() {
    let mut found = String::new();
    let mut add = |kind: &str, name: &str, bytes: &[u8]| {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        found += &format!("{kind}/{name} {hex}\n");
    };
    for (name, call) in calls() {
        let request = Request {
            cluster: CLUSTER,
            from: RaftId::from(1),
            to: RaftId::from(2),
            call,
        };
        add("request", name, &request.encode());
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    for (name, reply) in replies() {
        add("reply", name, &reply.encode());
        assert_eq!(Reply::decode(&reply.encode()), Ok(reply));
    }
    for (name, record) in records() {
        let bytes = journal::encode(&record).unwrap();
        add("record", name, &bytes);
        let decoded: LogRecord = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(journal::encode(&decoded).unwrap(), bytes, "{name}");
    }
    let description = format::encode_meta(&meta()).unwrap();
    add("snapshot", "description", &description);
    assert_eq!(format::decode_meta(&description), Ok(meta()));
    let head = snapshot::Head {
        cluster: Some(CLUSTER),
        membership: meta().last_membership,
        replicated: Bytes::from_static(b"maps"),
    };
    let data = SnapshotData::new(&head, 1, Vec::new()).unwrap();
    let data = data.whole().unwrap();
    add("snapshot", "head", &data);
    let (decoded, _) = snapshot::decode(&data, VersionRange::SPOKEN).unwrap();
    assert_eq!(decoded.membership, head.membership);

    assert_eq!(
        found.lines().collect::<Vec<_>>(),
        GOLDEN.lines().collect::<Vec<_>>()
    );
}

/// Openraft would panic on the voter's missing address.
#[test]
fn a_membership_with_a_voter_that_is_no_member_is_rejected() {
    let voters = vec![BTreeSet::from([RaftId::from(1)])];
    let describe = |members: &[(RaftId, MemberAddr)]| {
        let no_id = None::<(u64, u64)>;
        postcard::to_stdvec(&(no_id, no_id, &voters, members, "")).unwrap()
    };
    let member = (RaftId::from(1), MemberAddr(addr(1)));
    format::decode_meta(&describe(&[member])).unwrap();
    format::decode_meta(&describe(&[])).unwrap_err();
}

/// Such a configuration has no quorum.
#[test]
fn a_membership_with_an_empty_set_of_voters_is_rejected() {
    let (no_id, nobody) = (None::<(u64, u64)>, Vec::<RaftId>::new());
    let meta = postcard::to_stdvec(&(no_id, no_id, vec![&nobody], &nobody, "")).unwrap();
    format::decode_meta(&meta).unwrap_err();
}
