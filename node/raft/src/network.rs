//! Sending: openraft's network, on top of a [`RaftTransport`].
//!
//! openraft waits for a call for as long as it takes, and sends no heartbeat to a peer while the
//! last one is unanswered. So every call has a deadline here, and the wait for a heartbeat ends
//! sooner still. The call itself runs on, because a new connection needs the time, and because a
//! late answer shows how slow the link is.
//!
//! A message has a size limit, so a snapshot goes in chunks. An unreachable peer is tried again
//! after pauses that grow.

mod answers;
mod pipeline;
mod slow_links;

pub(crate) use answers::PeerAnswers;

use super::limits::{
    BACKOFF_FIRST, BACKOFF_MAX, CALL_TIMEOUT_MIN_MS, HEARTBEAT_WAIT_INTERVALS, MAX_MESSAGE_BYTES,
    SNAPSHOT_CHUNK_BYTES,
};
use super::runtime::GlommioRuntime;
use super::types::{RaftNodeId, RaftPeer, Snapshot, TypeConfig, Vote};
use super::wire::{
    Candidacy, ChunkHeader, ChunkReply, RaftMessage, RaftMessageKind, encode_chunk, from_bytes,
    to_bytes,
};
use futures::future::{Either, LocalBoxFuture, select};
use futures::stream::LocalBoxStream;
use futures::{FutureExt, Stream, StreamExt};
use narad_core::backoff::Doubling;
use narad_storage::format::crc;
use openraft::error::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, Config, OptionalSend, RPCTypes};
use rand::Rng;
use serde::de::DeserializeOwned;
use slow_links::SlowLinks;
use std::cell::RefCell;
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

/// What the clients of one node share.
struct Shared {
    node_id: RaftNodeId,
    transport: Rc<dyn RaftTransport>,
    /// The deadline of every call but a snapshot's.
    deadline: Duration,
    /// How long Raft is kept waiting for the answer to a heartbeat.
    heartbeat_wait: Duration,
    answers: Rc<PeerAnswers>,
    slow_links: RefCell<SlowLinks>,
}

/// Makes one [`PeerClient`] a peer and purpose.
pub struct PeerFactory(Rc<Shared>);

impl PeerFactory {
    /// The clients keep `answers` current.
    pub(crate) fn new(
        node_id: RaftNodeId,
        config: &Config,
        transport: Rc<dyn RaftTransport>,
        answers: Rc<PeerAnswers>,
    ) -> PeerFactory {
        let heartbeat_interval = Duration::from_millis(config.heartbeat_interval);
        PeerFactory(Rc::new(Shared {
            node_id,
            transport,
            deadline: Duration::from_millis(config.election_timeout_max.max(CALL_TIMEOUT_MIN_MS)),
            heartbeat_wait: heartbeat_interval * HEARTBEAT_WAIT_INTERVALS,
            answers,
            slow_links: RefCell::new(SlowLinks::new(config)),
        }))
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: RaftNodeId, node: &RaftPeer) -> PeerClient {
        PeerClient {
            target,
            addr: node.addr.clone(),
            wait: None,
            shared: self.0.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: RaftNodeId, node: &RaftPeer) -> PeerClient {
        let client = self.new_client(target, node).await;
        PeerClient {
            wait: Some(self.0.heartbeat_wait),
            ..client
        }
    }
}

/// Calls to one peer.
#[derive(Clone)]
pub struct PeerClient {
    target: RaftNodeId,
    /// Raft makes new clients when a member's address changes.
    addr: String,
    /// How long Raft is kept waiting for an answer. `None`: until the call ends.
    wait: Option<Duration>,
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

        let message = RaftMessage { kind, body };
        let call = self
            .shared
            .transport
            .call(&self.target.0, &self.addr, message, deadline);
        // The timeout is enforced here too, in case the transport does not keep to it.
        let answer = GlommioRuntime::timeout(deadline, call)
            .await
            .unwrap_or(Err(TransportError::Timeout));

        answer.map_err(|error| match error {
            TransportError::Timeout => self.timed_out(action, deadline),
            // A peer that refuses (starting, stopping) is left alone for a while too.
            TransportError::Unreachable(_) | TransportError::Remote(_) => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
        })
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout {
            action,
            id: self.shared.node_id.clone(),
            target: self.target.clone(),
            timeout,
        })
    }

    /// Starts a call, which runs to its end even if nobody waits for it any more.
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

        let client = self.clone();
        async move {
            let outcome = match client.wait {
                Some(wait) => GlommioRuntime::timeout(wait, call)
                    .await
                    .map_err(|_| client.timed_out(action, wait))?,
                None => call.await,
            };
            let answer = outcome.map_err(NetworkError::from_string)??;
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
            crc: crc::of(data),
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

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> LocalBoxFuture<'s, Rpc<LocalBoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        std::future::ready(Ok(pipeline::answers(self, input).boxed_local())).boxed_local()
    }
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let body = to_bytes(&Candidacy::from(rpc));
        self.ask(RaftMessageKind::Vote, body, RPCTypes::Vote).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let body = to_bytes(&Candidacy::from(rpc));
        self.ask(RaftMessageKind::PreVote, body, RPCTypes::Vote)
            .await
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = Vec<u8>;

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
}

impl NetTransferLeader<TypeConfig> for PeerClient {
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
}

impl NetBackoff<TypeConfig> for PeerClient {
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
