//! Sending: openraft's network over a transport of the shell.
//!
//! Keeps true: every call has a deadline; no message passes the bound of the wire; an unreachable
//! peer is tried again with growing pauses, never in a tight loop.

mod answers;
mod pipeline;
mod slow_links;

pub(crate) use answers::PeerAnswers;

use super::limits::{
    BACKOFF_FIRST, BACKOFF_MAX, CALL_TIMEOUT_MIN_MS, MAX_MESSAGE_BYTES, SNAPSHOT_CHUNK_BYTES,
};
use super::runtime::GlommioRuntime;
use super::types::{RaftNodeId, RaftPeer, Snapshot, StoredMembership, TypeConfig, Vote};
use super::wire::{
    ChunkHeader, ChunkReply, RaftMessage, RaftMessageKind, encode_chunk, from_bytes, to_bytes,
};
use futures::future::{Either, LocalBoxFuture, select};
use futures::stream::LocalBoxStream;
use futures::{FutureExt, Stream, StreamExt};
use narad_core::backoff::Doubling;
use openraft::error::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, Config, OptionalSend, RPCTypes};
use pipeline::Append;
use rand::Rng;
use serde::de::DeserializeOwned;
use slow_links::SlowLinks;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Why a call brought no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// There is no connection; the peer did not see the request, or will not answer it.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No answer in time. The peer may have acted.
    #[error("no answer in time")]
    Timeout,
    /// The peer answered with an error.
    #[error("the peer refused: {0}")]
    Remote(String),
}

/// How messages reach a peer; the shell implements it over its RPC. On the other side the shell
/// hands the message to [`super::node::RaftNode::handle`] and returns its answer, or its error as
/// [`TransportError::Remote`].
pub trait RaftTransport: 'static {
    /// Sends `request` to node `target` at `addr` and waits at most `deadline` for its answer.
    /// Dropping the future gives up; the peer may still act. Implementations must not reorder their
    /// own retries behind a caller's back. Calls to one peer should arrive in the order of their
    /// first polls; an append that overtakes another is sent twice.
    fn call<'a>(
        &'a self,
        target: &'a str,
        addr: &'a str,
        request: RaftMessage,
        deadline: Duration,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, TransportError>>;
}

/// Where the members are now. openraft hands a client the address once, when a replication stream
/// starts; a member that moves later is found here.
#[derive(Clone, Default)]
pub struct AddressBook(Rc<RefCell<BTreeMap<RaftNodeId, String>>>);

impl AddressBook {
    /// Replaces all addresses by those of `membership`.
    pub fn replace(&self, membership: &StoredMembership) {
        let now = membership
            .nodes()
            .map(|(id, peer)| (id.clone(), peer.addr.clone()));
        *self.0.borrow_mut() = now.collect();
    }

    fn of(&self, id: &RaftNodeId) -> Option<String> {
        self.0.borrow().get(id).cloned()
    }
}

/// What the clients of one node share.
struct Shared {
    node_id: RaftNodeId,
    transport: Rc<dyn RaftTransport>,
    book: AddressBook,
    /// The deadline of every call but a snapshot's. openraft itself stops waiting for heartbeats
    /// and votes sooner.
    deadline: Duration,
    answers: Rc<PeerAnswers>,
    slow_links: RefCell<SlowLinks>,
}

/// Makes one [`PeerClient`] a peer and purpose.
pub struct PeerFactory(Rc<Shared>);

impl PeerFactory {
    /// `book` is kept current by the caller, and `answers` by the clients.
    pub(crate) fn new(
        node_id: RaftNodeId,
        config: &Config,
        transport: Rc<dyn RaftTransport>,
        book: AddressBook,
        answers: Rc<PeerAnswers>,
    ) -> PeerFactory {
        PeerFactory(Rc::new(Shared {
            node_id,
            transport,
            book,
            deadline: Duration::from_millis(config.election_timeout_max.max(CALL_TIMEOUT_MIN_MS)),
            answers,
            slow_links: RefCell::new(SlowLinks::new(config)),
        }))
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: RaftNodeId, node: &RaftPeer) -> PeerClient {
        // A member that was removed and added again begins with nothing confirmed.
        self.0.answers.forget_log(&target);
        PeerClient {
            target,
            addr: node.addr.clone(),
            shared: self.0.clone(),
        }
    }
}

/// Calls to one peer.
#[derive(Clone)]
pub struct PeerClient {
    target: RaftNodeId,
    /// Where it was when this client was made.
    addr: String,
    shared: Rc<Shared>,
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// The answer to a call that is under way.
type Call<T> = LocalBoxFuture<'static, Rpc<T>>;

impl PeerClient {
    async fn send(
        &self,
        kind: RaftMessageKind,
        body: Vec<u8>,
        action: RPCTypes,
        deadline: Duration,
    ) -> Rpc<Vec<u8>> {
        if body.len() > MAX_MESSAGE_BYTES {
            return Err(NetworkError::from_string(format!(
                "a message of {} bytes is too long to be sent",
                body.len()
            ))
            .into());
        }

        let Shared {
            transport, book, ..
        } = &*self.shared;
        let addr = book.of(&self.target).unwrap_or_else(|| self.addr.clone());
        let call = transport.call(&self.target.0, &addr, RaftMessage { kind, body }, deadline);
        // The timeout is enforced here too, in case the transport does not keep to it.
        let answer = GlommioRuntime::timeout(deadline, call)
            .await
            .unwrap_or(Err(TransportError::Timeout));

        answer.map_err(|error| match error {
            TransportError::Timeout => {
                let id = self.shared.node_id.clone();
                let target = self.target.clone();
                RPCError::Timeout(Timeout {
                    action,
                    id,
                    target,
                    timeout: deadline,
                })
            }
            // A peer that refuses (starting, stopping) is left alone for a while too.
            TransportError::Unreachable(_) | TransportError::Remote(_) => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
        })
    }

    /// Starts a call. It runs on when Raft stops waiting for it, because a late answer shows how
    /// slow the link is.
    fn ask<A: DeserializeOwned>(
        &self,
        kind: RaftMessageKind,
        body: Vec<u8>,
        action: RPCTypes,
    ) -> Call<A> {
        let client = self.clone();
        let call = GlommioRuntime::spawn(async move {
            let sent_at = Instant::now();
            let answer = client
                .send(kind, body, action, client.shared.deadline)
                .await;
            match &answer {
                Ok(_) => client.warn_if_slow(Some(sent_at.elapsed())),
                Err(RPCError::Timeout(_)) => client.warn_if_slow(None),
                Err(_) => {}
            }
            answer
        });

        async move {
            let answer = call.await.map_err(NetworkError::from_string)??;
            from_bytes(&answer).map_err(|error| RPCError::Network(NetworkError::new(&error)))
        }
        .boxed_local()
    }

    fn warn_if_slow(&self, took: Option<Duration>) {
        let mut links = self.shared.slow_links.borrow_mut();
        if let Some(warning) = links.record(&self.target, took, Instant::now()) {
            tracing::warn!("{warning}");
        }
    }

    /// Sends one snapshot from the start. `None`: the peer lost the session.
    async fn send_chunks(
        &self,
        vote: &Vote,
        snapshot: &Snapshot,
        deadline: Duration,
    ) -> Rpc<Option<SnapshotResponse<TypeConfig>>> {
        let data = &snapshot.snapshot;
        let mut header = ChunkHeader {
            vote: vote.clone(),
            meta: snapshot.meta.clone(),
            session: rand::rng().random(),
            offset: 0,
            total: data.len() as u64,
            crc: crc32c::crc32c(data),
        };

        loop {
            let start = header.offset as usize;
            let chunk = &data[start..data.len().min(start + SNAPSHOT_CHUNK_BYTES)];
            let body = encode_chunk(&header, chunk);
            let answer = self
                .send(
                    RaftMessageKind::SnapshotChunk,
                    body,
                    RPCTypes::InstallSnapshot,
                    deadline,
                )
                .await?;

            let reply = from_bytes(&answer)
                .map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
            match reply {
                ChunkReply::Done(response) => return Ok(Some(response)),
                ChunkReply::Next(next_offset)
                    if next_offset > header.offset && next_offset <= header.total =>
                {
                    header.offset = next_offset
                }
                // An offset that does not advance, or lies beyond the end, counts as a lost session
                // too.
                ChunkReply::Next(_) | ChunkReply::Restart => return Ok(None),
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<AppendEntriesResponse<TypeConfig>> {
        Append::send(self, rpc).answer(self).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> LocalBoxFuture<'s, Rpc<LocalBoxStream<'s, Rpc<StreamAppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        std::future::ready(Ok(pipeline::answers(self, input).boxed_local())).boxed_local()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.ask(RaftMessageKind::Vote, to_bytes(&rpc), RPCTypes::Vote)
            .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.ask(RaftMessageKind::PreVote, to_bytes(&rpc), RPCTypes::Vote)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = pin!(self.send_chunks(&vote, &snapshot, option.soft_ttl()));
        match select(sending, pin!(cancel)).await {
            Either::Left((Ok(Some(response)), _)) => Ok(response),
            Either::Left((Ok(None), _)) => {
                Err(NetworkError::from_string("the peer lost the snapshot session").into())
            }
            Either::Left((Err(error), _)) => Err(error.into()),
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        self.ask(
            RaftMessageKind::TransferLeader,
            to_bytes(&req),
            RPCTypes::TransferLeader,
        )
        .await
    }

    fn backoff(&self) -> Option<Backoff> {
        let backoff = Doubling {
            first: BACKOFF_FIRST,
            longest: BACKOFF_MAX,
        };
        let doubling = (1..).map(move |failures| backoff.wait(failures));

        // Three quarters to all of it, so that peers do not come in step.
        Some(Backoff::new(doubling.map(|pause| {
            pause.mul_f64(rand::rng().random_range(0.75..=1.0))
        })))
    }
}
