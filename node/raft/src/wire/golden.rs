//! Pins the bytes of every Raft message, as nodes of the last release write and read them.
//!
//! Most of these forms are derived from openraft's types, so a new version of it could change them
//! unnoticed. Never adapt a text here: give the message a type of its own instead. Entries, votes
//! and a snapshot's `meta` are stored in the same forms.

use super::*;
use crate::types::{Entry, Proposal, RaftNodeId, RaftPeer, StoredMembership};
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteResponse,
};
use openraft::{EntryPayload, Membership};
use std::collections::{BTreeMap, BTreeSet};

/// Checks that `message` is written as `golden`, and that nothing is lost in reading that.
#[track_caller]
fn pin<T: Serialize + DeserializeOwned>(message: T, golden: &str) {
    let text_of = |message: &T| String::from_utf8(to_bytes(message)).unwrap();
    assert_eq!(text_of(&message), golden);

    let read: T = from_bytes(golden.as_bytes()).unwrap();
    assert_eq!(text_of(&read), golden);
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(2, index)
}

fn leader() -> Vote {
    Vote::new_committed(2, "a".into())
}

fn candidate() -> Vote {
    Vote::new(3, "b".into())
}

/// The vote goes from `a` to `b`, and `c` is a learner.
fn joint_membership() -> Membership<RaftNodeId, RaftPeer> {
    let voters = ["a", "b"].map(|id| BTreeSet::from([RaftNodeId::from(id)]));
    let nodes = ["a", "b", "c"].map(|id| {
        let addr = format!("{id}:1");
        (RaftNodeId::from(id), RaftPeer { addr })
    });
    Membership::new(voters.into(), BTreeMap::from(nodes)).unwrap()
}

#[test]
fn an_append_keeps_its_bytes() {
    let proposal = EntryPayload::Normal(Proposal(b"text".to_vec()));
    let append = AppendEntriesRequest::<TypeConfig> {
        vote: leader(),
        prev_log_id: Some(log_id(4)),
        entries: vec![
            Entry::new_blank(log_id(5)),
            Entry::new(log_id(6), proposal),
            Entry::new_membership(log_id(7), joint_membership()),
        ],
        leader_commit: Some(log_id(3)),
    };
    pin(
        append,
        concat!(
            r#"{"vote":{"leader_id":{"term":2,"voted_for":"a"},"committed":true},"#,
            r#""prev_log_id":{"leader_id":2,"index":4},"entries":[{"log_id":{"leader_id":2,"#,
            r#""index":5},"payload":"Blank"},{"log_id":{"leader_id":2,"index":6},"#,
            r#""payload":{"Normal":"ttext"}},{"log_id":{"leader_id":2,"index":7},"#,
            r#""payload":{"Membership":{"configs":[["a"],["b"]],"nodes":{"a":{"addr":"a:1"},"#,
            r#""b":{"addr":"b:1"},"c":{"addr":"c:1"}}}}}],"leader_commit":{"leader_id":2,"#,
            r#""index":3}}"#
        ),
    );
}

#[test]
fn a_heartbeat_keeps_its_bytes() {
    let heartbeat = AppendEntriesRequest::<TypeConfig> {
        vote: leader(),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    pin(
        heartbeat,
        concat!(
            r#"{"vote":{"leader_id":{"term":2,"voted_for":"a"},"committed":true},"#,
            r#""prev_log_id":null,"entries":[],"leader_commit":null}"#
        ),
    );
}

#[test]
fn the_replies_to_an_append_keep_their_bytes() {
    let conflict = AppendError::Conflict {
        log_id: log_id(4),
        hint: None,
    };
    let higher_vote = AppendError::HigherVote(candidate());

    pin(AppendReply::from(Ok(Some(log_id(7)))), r#""Success""#);
    pin(AppendReply::from(Err(conflict)), r#""Conflict""#);
    pin(
        AppendReply::from(Err(higher_vote)),
        r#"{"HigherVote":{"leader_id":{"term":3,"voted_for":"b"},"committed":false}}"#,
    );
}

#[test]
fn a_vote_and_its_reply_keep_their_bytes() {
    let election = VoteRequest::new(candidate(), None);
    let transfer = VoteRequest {
        vote: candidate(),
        last_log_id: Some(log_id(7)),
        leadership_transfer_from: Some(leader()),
    };
    let granted = VoteResponse::<TypeConfig>::new(candidate(), Some(log_id(7)), true);

    pin(
        Candidacy::from(election),
        concat!(
            r#"{"vote":{"leader_id":{"term":3,"voted_for":"b"},"committed":false},"#,
            r#""last_log_id":null,"leadership_transfer":false}"#
        ),
    );
    pin(
        Candidacy::from(transfer),
        concat!(
            r#"{"vote":{"leader_id":{"term":3,"voted_for":"b"},"committed":false},"#,
            r#""last_log_id":{"leader_id":2,"index":7},"leadership_transfer":true}"#
        ),
    );
    pin(
        granted,
        concat!(
            r#"{"vote":{"leader_id":{"term":3,"voted_for":"b"},"committed":false},"#,
            r#""vote_granted":true,"last_log_id":{"leader_id":2,"index":7}}"#
        ),
    );
}

#[test]
fn a_transfer_and_its_replies_keep_their_bytes() {
    type Reply = TransferLeaderResponse<TypeConfig>;
    let transfer = TransferLeaderRequest::<TypeConfig>::new(leader(), "b".into(), Some(log_id(7)));
    let vote_changed = TransferLeaderError::VoteChanged {
        expected: leader(),
        actual: candidate(),
    };
    let not_flushed = TransferLeaderError::LogNotFlushed {
        expected: Some(log_id(7)),
        actual: None,
    };

    pin(
        transfer,
        concat!(
            r#"{"from_leader":{"leader_id":{"term":2,"voted_for":"a"},"committed":true},"#,
            r#""to_node_id":"b","last_log_id":{"leader_id":2,"index":7}}"#
        ),
    );
    pin(Reply::Ok(()), r#"{"Ok":null}"#);
    pin(
        Reply::Err(vote_changed),
        concat!(
            r#"{"Err":{"VoteChanged":{"expected":{"leader_id":{"term":2,"voted_for":"a"},"#,
            r#""committed":true},"actual":{"leader_id":{"term":3,"voted_for":"b"},"#,
            r#""committed":false}}}}"#
        ),
    );
    pin(
        Reply::Err(not_flushed),
        r#"{"Err":{"LogNotFlushed":{"expected":{"leader_id":2,"index":7},"actual":null}}}"#,
    );
}

#[test]
fn a_snapshot_chunk_keeps_its_bytes() {
    let header = ChunkHeader {
        vote: leader(),
        meta: SnapshotMeta {
            last_log_id: Some(log_id(7)),
            last_membership: StoredMembership::new(Some(log_id(7)), joint_membership()),
        },
        session: 9,
        offset: 2,
        total: 5,
        crc: 8,
    };
    let golden = concat!(
        r#"{"vote":{"leader_id":{"term":2,"voted_for":"a"},"committed":true},"#,
        r#""meta":{"last_log_id":{"leader_id":2,"index":7},"#,
        r#""last_membership":{"log_id":{"leader_id":2,"index":7},"#,
        r#""membership":{"configs":[["a"],["b"]],"nodes":{"a":{"addr":"a:1"},"#,
        r#""b":{"addr":"b:1"},"c":{"addr":"c:1"}}}},"snapshot_id":""},"session":9,"#,
        r#""offset":2,"total":5,"crc":8}"#
    );

    let chunk = [b"\x4e\x01\x00\x00", golden.as_bytes(), b"abc"].concat();
    assert_eq!(encode_chunk(&header, b"abc"), chunk);
    pin(header, golden);
}

#[test]
fn the_meta_of_an_empty_snapshot_keeps_its_bytes() {
    pin(
        SnapshotMeta::default(),
        concat!(
            r#"{"last_log_id":null,"last_membership":{"log_id":null,"membership":{"configs":[],"#,
            r#""nodes":{}}},"snapshot_id":""}"#
        ),
    );
}

#[test]
fn the_replies_to_a_chunk_keep_their_bytes() {
    pin(ChunkReply::Next(5), r#"{"Next":5}"#);
    pin(
        ChunkReply::Done(SnapshotResponse::new(leader())),
        r#"{"Done":{"vote":{"leader_id":{"term":2,"voted_for":"a"},"committed":true}}}"#,
    );
    pin(ChunkReply::Restart, r#""Restart""#);
}

#[test]
fn the_replies_to_a_read_index_request_keep_their_bytes() {
    let leader = Some(("a".to_owned(), "a:1".to_owned()));

    pin(ReadIndexReply::Index(7), r#"{"Index":7}"#);
    pin(
        ReadIndexReply::NotLeader(leader),
        r#"{"NotLeader":["a","a:1"]}"#,
    );
    pin(
        ReadIndexReply::Unconfirmed("why".to_owned()),
        r#"{"Unconfirmed":"why"}"#,
    );
}
