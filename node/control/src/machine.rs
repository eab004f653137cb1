//! The Raft state machine for the metadata: applies JSON commands and snapshots, and publishes each
//! new version.
//!
//! Invariants: every applied batch is published once, before any of its proposers gets a response;
//! an entry of a newer release is never skipped: the node stops before it.

use narad_base::data_dir::save_oldest_release;
use narad_core::ids::{RaftIndex, RaftTerm};
use narad_core::meta::{Command, MetaState, ProvenanceMismatch, RaftLogPosition, Reply};
use narad_raft::rescue::Contents;
use narad_raft::{Machine, MembershipView, Unfit};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The Raft state machine that holds the cluster's metadata.
pub struct MetadataStateMachine {
    state: MetaState,
    published: watch::Sender<Arc<MetaState>>,
    changed: bool,
    unreadable: Option<String>,
    /// The node's data directory, which a finalisation closes to earlier releases.
    data_dir: Option<PathBuf>,
}

impl MetadataStateMachine {
    /// Creates an empty state machine that publishes to `published`.
    pub fn new(published: watch::Sender<Arc<MetaState>>) -> Self {
        Self {
            state: MetaState::default(),
            published,
            changed: false,
            unreadable: None,
            data_dir: None,
        }
    }

    /// Makes the machine note finalisations in a node's data directory.
    pub(super) fn in_data_dir(self, data_dir: PathBuf) -> Self {
        Self {
            data_dir: Some(data_dir),
            ..self
        }
    }

    /// Must come before finalised metadata is published: shards may then write formats that an
    /// earlier release would misread. This blocks the control core for one small write, which
    /// happens once for each release.
    fn note_finalization(&self) -> Result<(), String> {
        let (Some(dir), Some(oldest)) = (&self.data_dir, self.state.oldest_release) else {
            return Ok(());
        };
        if self.published.borrow().oldest_release == Some(oldest) {
            return Ok(());
        }

        save_oldest_release(dir, oldest).map_err(|error| error.to_string())
    }

    /// The parse error of the log entry at which Raft stopped, if a newer release wrote one.
    pub(super) fn unparsable_entry_error(&self) -> Option<&str> {
        self.unreadable.as_deref()
    }
}

/// Serializes a command for a Raft proposal.
pub fn encode_raft_command(command: &Command) -> Vec<u8> {
    serde_json::to_vec(command).expect("a command is JSON")
}

/// Rebuilds the metadata from a snapshot and the log entries after it, committed or not.
///
/// # Errors
/// For the operator: what was written by a newer release is not understood.
pub fn rebuild_metadata_from_log(contents: &Contents) -> Result<MetaState, String> {
    let mut state = match &contents.snapshot {
        Some(snapshot) => serde_json::from_slice(snapshot).map_err(|error| newer(&error))?,
        None => MetaState::default(),
    };
    for (index, proposal) in &contents.proposals {
        if RaftIndex(*index) > state.applied {
            let command = serde_json::from_slice(proposal).map_err(|error| newer(&error))?;
            state.apply(RaftIndex(*index), &command);
        }
    }
    Ok(state)
}

/// Parses the state machine's reply to a proposal.
pub(super) fn decode_proposal_reply(answer: &[u8]) -> Result<Reply, String> {
    serde_json::from_slice(answer).map_err(|error| error.to_string())
}

impl Machine for MetadataStateMachine {
    fn apply(&mut self, index: u64, _term: u64, proposal: &[u8]) -> Result<Vec<u8>, String> {
        // Proposers encode typed commands, so what does not parse is of a newer release. Other
        // nodes may understand it, so skipping it would make the replicas diverge.
        let command: Command = serde_json::from_slice(proposal).map_err(|error| {
            let why = newer(&error);
            self.unreadable = Some(why.clone());
            why
        })?;
        let reply = self.state.apply(RaftIndex(index), &command);
        if matches!(command, Command::Finalize { .. }) {
            self.note_finalization()?;
        }

        self.changed = true;
        Ok(serde_json::to_vec(&reply).expect("a reply is JSON"))
    }

    fn membership_changed(&mut self, membership: &MembershipView) {
        let ids = |side: &std::collections::BTreeMap<String, narad_raft::RaftPeer>| {
            side.keys().cloned().collect::<Vec<_>>().join(",")
        };
        tracing::info!(
            index = membership.index,
            voters = ids(&membership.voters),
            learners = ids(&membership.learners),
            joint = membership.joint,
            "Raft membership"
        );
    }

    fn applied(&mut self, _index: u64) {
        if std::mem::take(&mut self.changed) {
            self.state.update_index();
            self.published.send_replace(Arc::new(self.state.clone()));
        }
    }

    fn snapshot(&self) -> Vec<u8> {
        serde_json::to_vec(&self.state).expect("the metadata is JSON")
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.state = serde_json::from_slice(snapshot).map_err(|error| newer(&error))?;
        self.note_finalization()?;

        self.changed = true;
        Ok(())
    }

    fn check_snapshot(&self, snapshot: &[u8], (term, index): (u64, u64)) -> Result<(), Unfit> {
        let theirs: MetaState =
            serde_json::from_slice(snapshot).map_err(|error| Unfit::Newer(newer(&error)))?;
        if let (Some(theirs), Some(ours)) = (theirs.cluster, self.state.cluster)
            && theirs != ours
        {
            let stranger = ProvenanceMismatch::OtherCluster {
                theirs: ours,
                ours: theirs,
            };
            return Err(Unfit::Diverged(stranger.to_string()));
        }
        let applied = RaftLogPosition {
            term: RaftTerm(term),
            index: RaftIndex(index),
        };
        if theirs.is_continuation_of_log(self.state.latest_quorum_recovery(), applied) {
            Ok(())
        } else {
            Err(Unfit::Diverged(ProvenanceMismatch::Diverged.to_string()))
        }
    }
}

/// What to tell the operator about metadata that does not parse.
fn newer(error: &serde_json::Error) -> String {
    format!("this log was written by a newer narad; upgrade this node ({error})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_replacement_is_found_in_the_snapshot_and_behind_it() {
        let recovered = |id, index| Command::Recovered {
            recovery: narad_core::meta::QuorumRecovery {
                id: RecoveryId(id),
                kept: RaftLogPosition {
                    term: RaftTerm(1),
                    index: RaftIndex(index),
                },
            },
        };
        let latest_recovery = |contents: &Contents| {
            rebuild_metadata_from_log(contents).map(|state| state.latest_quorum_recovery())
        };

        let mut contents = Contents::default();
        assert_eq!(latest_recovery(&contents), Ok(None));

        let mut state = MetaState::default();
        for (index, id) in [(5, 7), (9, 8)] {
            state.apply(RaftIndex(index), &recovered(id, index - 1));
        }
        contents.snapshot = Some(serde_json::to_vec(&state).unwrap());
        // One that the snapshot knows as well, as logs keep some of what is in it.
        contents
            .proposals
            .push((5, encode_raft_command(&recovered(7, 4))));
        assert_eq!(latest_recovery(&contents), Ok(Some(RecoveryId(8))));

        contents
            .proposals
            .push((21, encode_raft_command(&recovered(9, 20))));
        assert_eq!(latest_recovery(&contents), Ok(Some(RecoveryId(9))));

        contents.proposals.push((22, b"{\"Unheard\":1}".to_vec()));
        assert!(latest_recovery(&contents).is_err());
    }
    use narad_core::ids::{NodeId, NodeIncarnation, RecoveryId};
    use narad_core::meta::QuorumRecovery;

    fn register(id: &str) -> Vec<u8> {
        encode_raft_command(&Command::Register {
            id: NodeId(id.into()),
            addr: "127.0.0.1:1".into(),
            bulk_addr: "127.0.0.1:2".into(),
            http_addr: String::new(),
            incarnation: NodeIncarnation(7),
            disk: 9,
            shards: 1,
            version: "1".into(),
        })
    }

    #[test]
    fn a_batch_is_published_once_and_a_snapshot_gives_the_same_state() {
        let (sender, mut receiver) = watch::channel(Arc::new(MetaState::default()));
        let mut machine = MetadataStateMachine::new(sender);
        let reply = machine.apply(4, 1, &register("a")).unwrap();
        assert_eq!(
            decode_proposal_reply(&reply),
            Ok(Reply::Done {
                index: RaftIndex(4)
            })
        );
        machine.apply(5, 1, &register("b")).unwrap();
        assert!(!receiver.has_changed().unwrap());
        machine.applied(5);
        assert_eq!(receiver.borrow_and_update().members.len(), 2);
        machine.applied(6);
        assert!(!receiver.has_changed().unwrap(), "nothing of ours changed");

        let (other, _keep) = watch::channel(Arc::new(MetaState::default()));
        let mut restored = MetadataStateMachine::new(other);
        restored.restore(&machine.snapshot()).unwrap();
        assert_eq!(restored.state, machine.state);
    }

    #[test]
    fn readers_get_a_current_index_after_a_batch_and_after_a_snapshot() {
        let (sender, receiver) = watch::channel(Arc::new(MetaState::default()));
        let mut machine = MetadataStateMachine::new(sender);
        let create = Command::CreateTopic {
            name: narad_core::ids::TopicName("orders".into()),
            partitions: 3,
            parent: None,
            settings: Default::default(),
        };

        machine.apply(1, 1, &register("a")).unwrap();
        machine.apply(2, 1, &encode_raft_command(&create)).unwrap();
        machine.applied(2);
        assert_eq!(receiver.borrow().topics.len(), 1);
        assert!(receiver.borrow().is_index_current());

        machine.restore(&machine.snapshot()).unwrap();
        machine.applied(2);
        assert!(receiver.borrow().is_index_current());
    }

    #[test]
    fn what_a_newer_release_wrote_stops_the_node_and_changes_nothing() {
        let (sender, _receiver) = watch::channel(Arc::new(MetaState::default()));
        let mut machine = MetadataStateMachine::new(sender);
        machine.apply(2, 1, &register("a")).unwrap();
        let before = machine.state.clone();

        let known = String::from_utf8(register("a")).unwrap();
        let field = known.replacen('{', "{\"of_the_future\":1,", 1);
        for proposal in ["{\"command\":\"of_the_future\"}", &field] {
            let why = machine.apply(3, 1, proposal.as_bytes()).unwrap_err();
            assert!(why.contains("upgrade this node"), "{why}");
            assert_eq!(machine.state, before, "{proposal}");
        }

        assert!(machine.restore(b"not json").is_err());
        let snapshot = String::from_utf8(machine.snapshot()).unwrap();
        assert_eq!(machine.check_snapshot(snapshot.as_bytes(), (1, 2)), Ok(()));
        for name in ["\"applied\"", "\"shards\""] {
            let newer = snapshot.replacen(name, &format!("\"of_the_future\":1,{name}"), 1);
            assert_ne!(newer, snapshot);
            let refused = machine.check_snapshot(newer.as_bytes(), (1, 2));
            assert!(matches!(refused, Err(Unfit::Newer(_))), "{refused:?}");
            assert!(machine.restore(newer.as_bytes()).is_err());
            assert_eq!(machine.state, before);
        }
    }

    #[test]
    fn a_snapshot_that_lost_committed_changes_is_refused() {
        let (sender, _receiver) = watch::channel(Arc::new(MetaState::default()));
        let mut machine = MetadataStateMachine::new(sender);
        machine.apply(2, 1, &register("a")).unwrap();

        let mut theirs = machine.state.clone();
        theirs.apply(
            RaftIndex(9),
            &Command::Recovered {
                recovery: QuorumRecovery {
                    id: RecoveryId(1),
                    kept: RaftLogPosition {
                        term: RaftTerm(1),
                        index: RaftIndex(7),
                    },
                },
            },
        );
        let snapshot = serde_json::to_vec(&theirs).unwrap();

        assert_eq!(machine.check_snapshot(&snapshot, (1, 7)), Ok(()));
        let refused = machine.check_snapshot(&snapshot, (1, 8));
        assert!(matches!(refused, Err(Unfit::Diverged(_))), "{refused:?}");

        machine.restore(&snapshot).unwrap();
        assert_eq!(
            machine.check_snapshot(&snapshot, (2, 90)),
            Ok(()),
            "its own line"
        );
    }
}
