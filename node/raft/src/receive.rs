//! Receiving: checks a peer's message, hands it to Raft, and returns the answer as bytes.
//!
//! Raft trusts what it is given, and stops the node if its log cannot be written. So an append
//! first waits for room in the log, and later appends wait behind it to keep their order. A
//! snapshot arrives in chunks. One is collected at a time, and installed only when it is complete
//! and its checksum is right.
//!
//! Raft also assumes that a leader has every committed entry. That is false after a lost quorum was
//! replaced by a survivor that had less, and Raft would then confirm entries that differ from its
//! own. So nothing is taken from a leader whose log contradicts what is committed here.

use super::machine::Unfit;
use super::node::{BarrierError, RaftNode};
use super::types::{LogId, Snapshot, TypeConfig, Vote, term_of};
use super::wire::{
    AppendReply, Candidacy, ChunkHeader, ChunkReply, DecodeError, RaftMessage, RaftMessageKind,
    ReadIndexReply, decode_chunk, from_bytes, to_bytes,
};
use crate::node::Arriving;
use narad_storage::format::crc;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest};

/// Why a message of a peer got no answer.
#[derive(Debug, thiserror::Error)]
pub enum RaftHandleError {
    /// The bytes are not what their kind says.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// Raft has stopped here: this node has to be restarted.
    #[error("Raft has stopped on this node: {0}")]
    Stopped(String),
    /// The log has no room; Raft has not seen the message.
    #[error("this node's disk has no room for metadata, free some space: {0}")]
    NoRoom(String),
    /// Nothing can be taken from this leader: this node must not go on.
    #[error(transparent)]
    Unfit(#[from] Unfit),
    /// A snapshot arrived damaged.
    #[error(
        "the snapshot arrived damaged (checksum {found:08x}, sent {sent:08x}); it is sent again"
    )]
    DamagedSnapshot {
        /// CRC32C of what arrived.
        found: u32,
        /// CRC32C that the sender named.
        sent: u32,
    },
}

fn stopped(error: impl std::fmt::Display) -> RaftHandleError {
    RaftHandleError::Stopped(error.to_string())
}

impl RaftNode {
    /// Handles one message of a peer and returns the bytes of the answer. Dropping the future drops
    /// the answer only: what Raft was told, it was told.
    pub async fn handle(&self, message: RaftMessage) -> Result<Vec<u8>, RaftHandleError> {
        let RaftMessage { kind, body } = message;
        let raft = self.raft();
        match kind {
            RaftMessageKind::AppendEntries => {
                let request: AppendEntriesRequest<TypeConfig> = from_bytes(&body)?;
                let entries = request.entries.iter().map(|entry| entry.log_id);
                self.check_committed(
                    &request.vote,
                    request.prev_log_id.into_iter().chain(entries),
                )?;

                let guard = self.inner.append_order.lock().await;
                // A heartbeat writes no entries, so it needs no room in the log.
                let room = match request.entries.is_empty() {
                    true => None,
                    false => Some(self.inner.log.admit(body.len()).await),
                };
                let _room = room
                    .transpose()
                    .map_err(|error| RaftHandleError::NoRoom(error.to_string()))?;

                // The next append runs only after this one has entered Raft's queue: nothing waits
                // in between.
                drop(guard);
                let answer = raft.append_entries(request).await.map_err(stopped)?;
                Ok(to_bytes(&AppendReply::from(answer)))
            }
            RaftMessageKind::Vote => {
                let request = self.vote_request(&body)?;
                let answer = raft.vote(request).await.map_err(stopped)?;
                Ok(to_bytes(&answer))
            }
            RaftMessageKind::PreVote => {
                let request = self.vote_request(&body)?;
                let answer = raft.pre_vote(request).await.map_err(stopped)?;
                Ok(to_bytes(&answer))
            }
            RaftMessageKind::TransferLeader => {
                let answer = raft
                    .handle_transfer_leader(from_bytes(&body)?)
                    .await
                    .map_err(stopped)?;
                Ok(to_bytes(&answer))
            }
            RaftMessageKind::SnapshotChunk => {
                let (header, data) = decode_chunk(&body)?;
                Ok(to_bytes(&self.take_chunk(header, data).await?))
            }
            RaftMessageKind::ReadIndex => {
                let reply = match self.leader_read_index().await {
                    Ok(index) => ReadIndexReply::Index(index),
                    Err(BarrierError::NotLeader { leader }) => ReadIndexReply::NotLeader(leader),
                    Err(BarrierError::Unconfirmed(why)) => ReadIndexReply::Unconfirmed(why),
                    Err(error @ (BarrierError::NotApplied { .. } | BarrierError::Stopped(_))) => {
                        return Err(stopped(error));
                    }
                };
                Ok(to_bytes(&reply))
            }
        }
    }

    fn vote_request(&self, body: &[u8]) -> Result<VoteRequest<TypeConfig>, DecodeError> {
        let candidacy: Candidacy = from_bytes(body)?;
        let own_vote = self.raft().metrics().borrow_watched().vote.clone();
        Ok(candidacy.into_request(own_vote))
    }

    /// Refuses positions of a leader's log that contradict what is committed here. Once one was
    /// seen, nothing is taken any more: what could be answered would be wrong.
    fn check_committed(
        &self,
        vote: &Vote,
        leader_log_ids: impl Iterator<Item = LogId>,
    ) -> Result<(), Unfit> {
        if let Some(unfit) = &*self.inner.unfit.borrow() {
            return Err(unfit.clone());
        }

        let (own_vote, committed) = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote.clone(), metrics.local_committed)
        };
        // A former leader's log may hold anything, and Raft refuses it for its vote anyway.
        let Some(committed) = committed.filter(|_| own_vote <= *vote) else {
            return Ok(());
        };

        for id in leader_log_ids.take_while(|id| id.index <= committed.index) {
            let own_id = self.inner.log.log_id_at(id.index);
            // Terms never fall along a log, so this check also covers entries that are purged here.
            let has_later_term = term_of(&id) > term_of(&committed);
            if has_later_term || own_id.is_some_and(|own_id| own_id != id) {
                return Err(self.unfit(Unfit::Diverged(format!(
                    "the leader's log has term {} at index {}, where this node has a committed entry of another term \
                     (it knows entries up to term {}, index {} to be committed)",
                    term_of(&id),
                    id.index,
                    term_of(&committed),
                    committed.index
                ))));
            }
        }
        Ok(())
    }

    fn unfit(&self, unfit: Unfit) -> Unfit {
        let mut slot = self.inner.unfit.borrow_mut();
        if slot.is_none() {
            tracing::error!(
                "failed to follow the leader: {unfit}; the node stops, and deletes nothing"
            );
        }
        slot.get_or_insert(unfit).clone()
    }

    /// Adds a chunk to the arriving snapshot, and installs that once it is whole.
    async fn take_chunk(
        &self,
        header: ChunkHeader,
        data: &[u8],
    ) -> Result<ChunkReply, RaftHandleError> {
        let own_vote = self.raft().metrics().borrow_watched().vote.clone();
        // The sender is a former leader, and learns that from the newer vote.
        if own_vote > header.vote {
            self.arriving().take();
            return Ok(ChunkReply::Done(SnapshotResponse::<TypeConfig>::new(
                own_vote,
            )));
        }

        {
            let mut slot = self.arriving();
            if header.offset == 0 {
                *slot = Some(Arriving {
                    session: header.session,
                    data: Vec::new(),
                });
            }
            let Some(arriving) = slot
                .as_mut()
                .filter(|arriving| arriving.session == header.session)
            else {
                return Ok(ChunkReply::Restart);
            };

            let expected_offset = arriving.data.len() as u64;
            if header.offset > expected_offset {
                return Ok(ChunkReply::Restart);
            }
            // A repeated chunk adds nothing.
            if header.offset == expected_offset {
                arriving.data.extend_from_slice(data);
            }

            let received_bytes = arriving.data.len() as u64;
            if received_bytes < header.total {
                return Ok(ChunkReply::Next(received_bytes));
            }
        }

        let Some(whole) = self.arriving().take() else {
            return Ok(ChunkReply::Restart);
        };
        let found = crc::of(&whole.data);
        if found != header.crc {
            return Err(RaftHandleError::DamagedSnapshot {
                found,
                sent: header.crc,
            });
        }

        self.check_committed(&header.vote, header.meta.last_log_id.into_iter())?;
        let applied = self.raft().metrics().borrow_watched().last_applied;
        let applied = applied.map_or((0, 0), |id| (term_of(&id), id.index));
        let verdict = self.machine().borrow().check_snapshot(&whole.data, applied);
        verdict.map_err(|unfit| self.unfit(unfit))?;

        let snapshot = Snapshot {
            meta: header.meta,
            snapshot: whole.data,
        };
        let response = self
            .raft()
            .install_full_snapshot(header.vote, snapshot)
            .await
            .map_err(stopped)?;
        Ok(ChunkReply::Done(response))
    }
}
