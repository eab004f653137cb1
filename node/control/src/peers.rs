//! Calls to other nodes' control cores.
//!
//! Invariants: each call has a deadline; a broken connection is dropped, so that the next call
//! makes a new one.

use crate::ControlCore;
use narad_base::data_dir::claim::claim_and_join;
use narad_base::limits;
use narad_base::messages::{HeartbeatResponse, JoinRequest, NodeHeartbeat};
use narad_core::ids::{ClusterId, NodeId, NodeIncarnation, RaftIndex, RaftTerm, WallMs};
use narad_core::meta::{Command, Reply};
use narad_schema::peer_capnp::{heartbeat, join_request, peer};
use narad_wire::client::{EvenOutView, LossView, MembersView, PlanView};
use narad_wire::convert;
use narad_wire::error::{Subcode, WireError};
use narad_wire::pool::PeerPool;
use narad_wire::rpc;
use narad_wire::{read_fields, read_plan};
use std::time::Duration;

/// The message kind of the bootstrap query for a founder's disk state, far from Raft's own kinds.
/// Even a node that accepts no Raft messages yet answers it.
pub(super) const BOOTSTRAP_QUERY_MESSAGE_KIND: u16 = 1_000;

/// Timeout of one request to another node's control core.
fn deadline() -> Duration {
    Duration::from_millis(limits::PEER_CONTROL_CALL_TIMEOUT_MS)
}

/// Drops the pooled connection to a peer if the request's error shows that it is broken.
fn noted<T>(pool: &PeerPool, addr: &str, result: Result<T, WireError>) -> Result<T, WireError> {
    if result.as_ref().is_err_and(WireError::connection_lost) {
        pool.failed(addr);
    }
    result.map_err(|error| match error {
        // The leader refuses a removed node's certificate. A client must not mistake that error for
        // its own login being revoked.
        WireError::Fault(fault) if fault.subcode() == Some(Subcode::LoginEnded) => {
            narad_base::faults::shutting_down().into()
        }
        other => other,
    })
}

/// Fetches the id and wall clock time of the node at `addr`.
pub(super) async fn fetch_id_and_clock(
    peers: &PeerPool,
    addr: &str,
) -> Result<(NodeId, WallMs), WireError> {
    let call = peers.node(addr).await?.info_request();
    let answer = rpc::call(deadline(), call.send(), |results| {
        let info = convert::read_node(results.get_info()?)?;
        let id = NodeId::parse(&info.id).map_err(|error| WireError::Protocol {
            message: format!("node id {:?} {error}", info.id),
        })?;
        Ok((id, WallMs(results.get_time_ms())))
    });
    noted(peers, addr, answer.await)
}

/// Connects to the node at `addr`, unless it belongs to another cluster. The timeout is short,
/// since other addresses can be tried.
pub(super) async fn connect_and_identify(
    peers: &PeerPool,
    addr: &str,
) -> Result<(NodeId, peer::Client), WireError> {
    let reach = Duration::from_millis(limits::JOIN_CONNECT_TIMEOUT_MS);
    let reached = rpc::with_deadline(reach, async {
        let (node, _) = fetch_id_and_clock(peers, addr).await?;
        peers.peer(&node, addr).await.map(|peer| (node, peer))
    });
    noted(peers, addr, reached.await)
}

impl ControlCore {
    /// Returns a connection to another node's control core.
    async fn peer(&self, node: &NodeId, addr: &str) -> Result<peer::Client, WireError> {
        self.control_pool.peer(node, addr).await
    }

    /// The process of `node` that answers at `addr` now, if any.
    pub(super) async fn process_at(&self, node: &NodeId, addr: &str) -> Option<NodeIncarnation> {
        // Failures to reach an earlier process say nothing about this one.
        self.control_pool.end_backoff(addr);

        let asked = async {
            let call = self.control_pool.node(addr).await?.info_request();
            let response = call.send().promise.await?;
            convert::read_node(response.get()?.get_info()?)
        };
        let timeout = Duration::from_millis(limits::JOIN_CONNECT_TIMEOUT_MS);
        let answer = rpc::with_deadline(timeout, asked).await;

        let info = noted(&self.control_pool, addr, answer).ok()?;
        (info.id == node.0).then_some(NodeIncarnation(info.incarnation))
    }

    /// The timeout of a status query to the leader. It grows with the setting that a wide link
    /// needs.
    pub(super) fn status_timeout(&self) -> Duration {
        let election_min_ms = self.ctx.config.timings.election_min_ms;
        Duration::from_millis(limits::STATUS_QUERY_TIMEOUT_MS.max(election_min_ms))
    }

    /// Forwards a metadata command to the leader, which proposes it to Raft.
    pub(super) async fn send_proposal_to_leader(
        &self,
        node: &NodeId,
        addr: &str,
        command: &Command,
    ) -> Result<(RaftIndex, Reply), WireError> {
        let mut call = self.peer(node, addr).await?.propose_request();
        call.get()
            .set_command(&crate::machine::encode_raft_command(command));
        let limit = Duration::from_millis(limits::RAFT_PROPOSAL_TIMEOUT_MS);
        let answer = rpc::call(limit, call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            let reply = crate::machine::decode_proposal_reply(results.get_reply()?)
                .map_err(|message| WireError::Protocol { message })?;
            Ok((RaftIndex(results.get_index()), reply))
        });
        noted(&self.control_pool, addr, answer.await)
    }

    /// Sends a heartbeat to the leader.
    pub(super) async fn send_heartbeat_to_leader(
        &self,
        node: &NodeId,
        addr: &str,
        beat: &NodeHeartbeat,
    ) -> Result<HeartbeatResponse, WireError> {
        let mut call = self.peer(node, addr).await?.heartbeat_request();
        write_beat(call.get().init_beat(), beat);
        let answer = rpc::call(deadline(), call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok(HeartbeatResponse {
                commit: RaftIndex(results.get_commit_index()),
                lease_ms: results.get_lease_ms(),
                term: RaftTerm(results.get_term()),
                registered: results.get_registered(),
                time: narad_core::ids::WallMs(results.get_time_ms()),
                wants_ends: results.get_wants_ends(),
            })
        });
        noted(&self.control_pool, addr, answer.await)
    }

    /// Invites a peer to a probe of the copy rate, and returns whether it takes part.
    pub(super) async fn send_copy_probe(
        &self,
        node: &NodeId,
        addr: &str,
    ) -> Result<bool, WireError> {
        let call = self.peer(node, addr).await?.probe_copy_rate_request();
        let answer = rpc::call(deadline(), call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok(results.get_joins())
        });
        noted(&self.control_pool, addr, answer.await)
    }

    /// Registers this node through the node at `addr`. Returns the registration's log index and the
    /// cluster id.
    pub(super) async fn send_join_request(
        &self,
        addr: &str,
        request: &JoinRequest,
    ) -> Result<(RaftIndex, Option<ClusterId>), WireError> {
        let (_, peer) = connect_and_identify(&self.control_pool, addr).await?;
        let mut call = peer.join_request();
        write_join(call.get().init_request(), request);
        // Joining is idempotent, so a request that times out is simply retried.
        let limit = Duration::from_millis(limits::JOIN_CALL_TIMEOUT_MS);
        let answer = claim_and_join(&self.ctx.config.data_dir, || {
            rpc::call(limit, call.send(), |results| {
                convert::check(results.has_error(), results.get_error())?;
                let cluster = results.get_cluster();
                let cluster = (cluster != 0).then_some(ClusterId(cluster));
                Ok((RaftIndex(results.get_index()), cluster))
            })
        });
        noted(&self.control_pool, addr, answer.await)
    }

    /// Fetches a founding member's disk state; see [`crate::founding`].
    pub(super) async fn send_bootstrap_query(
        &self,
        node: &NodeId,
        addr: &str,
        body: &[u8],
    ) -> Result<Vec<u8>, WireError> {
        let mut call = self.peer(node, addr).await?.raft_request();
        call.get().set_kind(BOOTSTRAP_QUERY_MESSAGE_KIND);
        call.get().set_body(body);
        let answer = rpc::call(deadline(), call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok(results.get_body()?.to_vec())
        });
        noted(&self.control_pool, addr, answer.await)
    }

    /// Fetches the cluster's member list from the leader.
    pub(super) async fn fetch_members_from_peer(
        &self,
        (leader, addr): &(NodeId, String),
    ) -> Result<MembersView, WireError> {
        let call = self
            .shard_pool
            .member(leader, addr)
            .await?
            .members_request();
        let limit = self.status_timeout();
        let answer = rpc::call(limit, call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok(
                read_fields!(results, MembersView; members[member], leader, term, applied, local, oldest_release),
            )
        });
        noted(&self.shard_pool, addr, answer.await)
    }

    /// Fetches from the leader the moves that would even out the load.
    pub(super) async fn fetch_even_out_plan(
        &self,
        (leader, addr): &(NodeId, String),
        has_begun: bool,
    ) -> Result<EvenOutView, WireError> {
        let mut call = self
            .shard_pool
            .member(leader, addr)
            .await?
            .plan_even_out_request();
        call.get().set_has_begun(has_begun);

        let answer = rpc::call(deadline(), call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            convert::read_even_out(results.get_plan()?)
        });
        noted(&self.shard_pool, addr, answer.await)
    }

    /// Fetches the rebalance plan from the leader, or a dry run of draining these nodes.
    pub(super) async fn fetch_rebalance_plan(
        &self,
        (leader, addr): &(NodeId, String),
        draining: &[NodeId],
    ) -> Result<PlanView, WireError> {
        let node = self.shard_pool.member(leader, addr).await?;
        let timeout = self.status_timeout();
        let answer = match draining {
            [] => {
                rpc::call(timeout, node.plan_request().send(), |results| {
                    convert::check(results.has_error(), results.get_error())?;
                    Ok(read_plan!(results))
                })
                .await
            }
            [_, _, ..] => {
                let ids = Vec::from_iter(draining.iter().map(NodeId::as_str));
                let mut call = node.decommission_nodes_request();
                call.get().set_nodes(&ids[..])?;
                call.get().set_dry_run(true);
                rpc::call(timeout, call.send(), |results| {
                    convert::check(results.has_error(), results.get_error())?;
                    Ok(read_plan!(results; blocked[]))
                })
                .await
            }
            // A leader of any release knows this call.
            [id] => {
                let mut call = node.decommission_request();
                call.get().set_node(id.as_str());
                call.get().set_dry_run(true);
                rpc::call(timeout, call.send(), |results| {
                    convert::check(results.has_error(), results.get_error())?;
                    Ok(read_plan!(results; blocked[]))
                })
                .await
            }
        };
        noted(&self.shard_pool, addr, answer)
    }

    /// Fetches from the leader a preview of the data that forgetting the node `id` would lose.
    pub(super) async fn fetch_data_loss_preview(
        &self,
        (leader, addr): &(NodeId, String),
        id: &NodeId,
    ) -> Result<LossView, WireError> {
        let mut call = self.shard_pool.member(leader, addr).await?.forget_request();
        call.get().set_node(id.as_str());
        let limit = self.status_timeout();
        let answer = rpc::call(limit, call.send(), |results| {
            convert::check(results.has_error(), results.get_error())?;
            convert::read_loss(results.get_loss()?)
        });
        noted(&self.shard_pool, addr, answer.await)
    }
}

fn write_troubled_moves(mut builder: heartbeat::Builder<'_>, beat: &NodeHeartbeat) {
    let mut list = builder
        .reborrow()
        .init_stuck_moves(convert::list_len(beat.stuck_moves.len()));
    for (slot, stuck) in (0..).zip(&beat.stuck_moves) {
        let mut entry = list.reborrow().get(slot);
        entry.set_move_id(stuck.move_id.0);
        entry.set_reason(stuck.reason.label());
        entry.set_staged_bytes(stuck.staged_bytes);
        entry.set_error(&stuck.error);
    }

    let mut list = builder.init_damaged_moves(convert::list_len(beat.damaged_moves.len()));
    for (slot, move_id) in (0..).zip(&beat.damaged_moves) {
        list.set(slot, move_id.0);
    }
}

fn write_beat(mut builder: heartbeat::Builder<'_>, beat: &NodeHeartbeat) {
    builder.set_node(beat.node.as_str());
    builder.set_incarnation(beat.incarnation.0);
    builder.set_applied(beat.applied.0);
    builder.set_undispatched(beat.undispatched);
    builder.set_held_copies(beat.held_copies);
    builder.set_failed_partitions(beat.failed_partitions);
    if let Some(warning) = &beat.disk_warning {
        builder.set_disk_warning(warning);
    }
    if let Some(upgrade) = beat.upgrade {
        builder.set_first_release(upgrade.first_release.to_string());
        builder.set_finalizes_manually(upgrade.finalizes_manually);
    }
    builder.set_disk_hung(beat.is_disk_hung);
    builder.set_disk_overloaded(beat.is_disk_overloaded);
    builder.set_disk_free_bytes(beat.disk_free_bytes);
    builder.set_disk_used_bytes(beat.disk_used_bytes);
    builder.set_cluster(beat.cluster.map_or(0, |cluster| cluster.0));

    let mut list = builder
        .reborrow()
        .init_waiting_for(convert::list_len(beat.waiting_for.len()));
    for (slot, (owner, records)) in (0..).zip(&beat.waiting_for) {
        let mut entry = list.reborrow().get(slot);
        entry.set_node(owner.as_str());
        entry.set_records(*records);
    }

    let mut list = builder
        .reborrow()
        .init_suspects(convert::list_len(beat.suspects.len()));
    for (slot, suspect) in (0..).zip(&beat.suspects) {
        narad_wire::write_fields!(list.reborrow().get(slot), suspect; node, reason);
    }

    if !beat.stuck_moves.is_empty() || !beat.damaged_moves.is_empty() {
        write_troubled_moves(builder.reborrow(), beat);
    }
    write_partitions(builder, beat);
}

fn write_partitions(mut builder: heartbeat::Builder<'_>, beat: &NodeHeartbeat) {
    let partitions = beat.partition_bytes.iter();

    let rates = partitions.clone().map(|size| size.rates.records_per_hour);
    let last_busy = rates.clone().rposition(|rate| rate > 0);
    let rates = Vec::from_iter(rates.take(last_busy.map_or(0, |index| index + 1)));
    builder
        .set_records_per_hour(&rates[..])
        .expect("a list of plain values");

    // Even an empty list of structs takes a word, and an idle cluster's heartbeats should be small.
    let growth = Vec::from_iter(partitions.map_while(|size| Some((size.end?, size.rates))));
    if !growth.is_empty() {
        let list = builder
            .reborrow()
            .init_growth(convert::list_len(growth.len()));
        convert::write_each(list, &growth, |mut entry, (end, rates)| {
            entry.set_end(end.0);
            entry.set_written_bytes_per_s(rates.written_bytes_per_s);
        });
    }

    let mut list = builder.init_partition_bytes(convert::list_len(beat.partition_bytes.len()));
    for (slot, size) in (0..).zip(&beat.partition_bytes) {
        let mut entry = list.reborrow().get(slot);
        entry.set_bytes(size.bytes);
        entry.set_spared_bytes(size.spared_bytes);
        convert::write_partition_key(entry.init_partition(), size.key);
    }
}

fn write_join(mut builder: join_request::Builder<'_>, request: &JoinRequest) {
    builder.set_node(request.node.as_str());
    builder.set_addr(&request.addr);
    builder.set_bulk_addr(&request.bulk_addr);
    builder.set_http_addr(&request.http_addr);
    builder.set_incarnation(request.incarnation.0);
    builder.set_disk(request.disk);
    builder.set_shards(request.shards);
    builder.set_version(&request.version);
    builder.set_founder(request.founder);
    let heritage = &request.heritage;
    builder.set_cluster(heritage.cluster.map_or(0, |cluster| cluster.0));
    builder.set_has_log(heritage.has_log);
    builder.set_recovery(heritage.recovery.map_or(0, |recovery| recovery.0));
    builder.set_applied_term(heritage.applied.term.0);
    builder.set_applied_index(heritage.applied.index.0);
}
