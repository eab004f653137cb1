//! The peer calls that the control core answers: Raft, proposals, heartbeats and joins.
//!
//! Peers ask for a connection to the control core in their first bytes, so these calls wait for no
//! shard. A shard's connection offers them too. Every body is bounded before it is copied.

use narad_base::accept;
use narad_base::caller::Caller;
use narad_base::context::NodeContext;
use narad_base::faults::{self, Quantity, check_size_limit, parse_node_id};
use narad_base::messages::{ControlPlaneRequest, JoinRequest, NodeHeartbeat, PeerIdentity};
use narad_base::methods;
use narad_base::methods::RpcResult;
use narad_base::stuck_moves;
use narad_base::task;
use narad_core::access::{Operation, Principal};
use narad_core::ids::{
    ClusterId, MoveId, NodeId, NodeIncarnation, RaftIndex, RaftTerm, RecoveryId,
};
use narad_core::meta::{
    Command, MetaState, MetadataProvenance, ProvenanceMismatch, RaftLogPosition,
};
use narad_core::moves::target::{StuckMoveReport, StuckReason};
use narad_schema::client_capnp::node;
use narad_schema::peer_capnp::peer;
use narad_wire::convert::{read_partition_key, write_node};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::limits::RAFT_BODY_MAX_BYTES;
use narad_wire::rpc::serve_over_library;
use narad_wire::view::NodeView;
use narad_wire::view::Unreached;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::fd::{FromRawFd as _, IntoRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::{Arc, Once};

/// The leader keeps so much of each member's warning about its disk, which is one sentence.
const DISK_WARNING_MAX_CHARS: usize = 512;
/// A reason is one clause, and the leader may keep one for each pair of members.
const SUSPECT_REASON_MAX_CHARS: usize = 64;

/// Fills in the response to the `info` RPC, which identifies this node.
pub fn fill_node_info_response(mut results: node::info_results::Builder<'_>, ctx: &NodeContext) {
    results.set_time_ms(narad_base::clock::wall_ms().0);
    results.set_cluster(ctx.known_cluster_id().map_or(0, |cluster| cluster.0));
    results.set_condition(ctx.condition());
    results.set_cut_off(ctx.is_cut_off());
    results.set_backing_up(ctx.is_backing_up());
    results.set_members_stamp(members_stamp(&ctx.applied_metadata()));

    write_node(results.init_info(), &who(ctx));
}

/// Lets a client that probes this node see whether it has to list the members again.
fn members_stamp(state: &MetaState) -> u64 {
    let mut hasher = DefaultHasher::new();
    for member in state.members.values() {
        (member.registered, member.deaths, member.status).hash(&mut hasher);
    }
    hasher.finish().max(1)
}

fn who(ctx: &NodeContext) -> NodeView {
    NodeView {
        id: ctx.id.0.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        shards: ctx.config.shards,
        max_record_bytes: narad_core::defaults::RECORD_MAX_BYTES,
        max_batch_bytes: u32::try_from(narad_wire::limits::BATCH_MAX_BYTES).unwrap_or(u32::MAX),
        max_batch_records: u32::try_from(narad_wire::limits::BATCH_MAX_RECORDS).unwrap_or(u32::MAX),
        incarnation: ctx.incarnation.0,
    }
}

/// The refusal for a node of another cluster, which has this node's address by mistake.
pub(crate) fn wrong_cluster_error(
    ctx: &NodeContext,
    cluster: Option<ClusterId>,
) -> Option<WireFault> {
    static LOGGED: Once = Once::new();

    let theirs = cluster?;
    let ours = ctx.known_cluster_id().filter(|ours| *ours != theirs)?;
    let stranger = ProvenanceMismatch::OtherCluster { theirs, ours };

    // Founders on empty disks may have founded a second cluster, and only their old members' calls
    // show that. Those never stop calling, so it is said once.
    LOGGED.call_once(|| {
        tracing::error!(
            "a node is refused: {stranger}. Its calls will fail until you correct the address that \
             leads it here. If this node replaces a member of that cluster on a new disk, stop it \
             and see \"Replacing a dead disk\" in the handbook"
        );
    });

    let fault = WireFault::new(ErrorCode::Refused, format!("a node is refused: {stranger}"))
        .detail(Subcode::OtherCluster)
        .hint("correct the address that leads here instead of to the node's own cluster");
    Some(fault)
}

/// Checks that the caller may use a shard's node-to-node RPC interface, and returns its identity.
pub fn authorize_peer(
    ctx: &NodeContext,
    caller: &Caller,
    params: &node::PeerParams,
) -> Result<PeerIdentity, WireFault> {
    let (sender, named) = identify_peer(ctx, caller, params)?;
    wrong_cluster_error(ctx, named).map_or(Ok(()), Err)?;
    refuse_removed(ctx, &sender.node)?;

    // The connection outlasts this moment, and its later calls name no cluster. Topic ids and
    // epochs are much the same in every cluster, so a stranger's records would be stored.
    if named.is_some() && ctx.known_cluster_id().is_none() {
        return Err(cluster_unknown());
    }
    Ok(sender)
}

/// The refusal of a node that may not answer for any cluster yet.
pub(crate) fn cluster_unknown() -> WireFault {
    let why = "this node is still finding out which cluster it belongs to";
    WireFault::new(ErrorCode::Unavailable, why).retry_after_ms(100)
}

/// Checks that the caller is a node, and returns its identity and the cluster that it names.
fn identify_peer(
    ctx: &NodeContext,
    caller: &Caller,
    params: &node::PeerParams,
) -> Result<(PeerIdentity, Option<ClusterId>), WireFault> {
    // A node exits when it gets `refused`. Return `unavailable`, so that a node with wrong TLS
    // settings retries.
    caller
        .authorize(ctx, Operation::Peer, "")
        .map_err(|fault| WireFault {
            code: ErrorCode::Unavailable,
            ..fault
        })?;

    let params = params.get()?;
    let node = params.get_node()?.to_string()?;
    let id = NodeId::parse(&node).map_err(|error| {
        WireFault::new(
            ErrorCode::Invalid,
            format!(
                "the node id {:?} {error}",
                narad_base::faults::truncated_and_redacted(&node)
            ),
        )
        .hint("a node names itself when it asks for the interface between nodes")
    })?;

    let certified = match &caller.who {
        Principal::Node(id) => Some(id.clone()),
        _ => None,
    };
    let sender = PeerIdentity {
        node: id.clone(),
        incarnation: NodeIncarnation(params.get_incarnation()),
        certified,
    };
    sender.check_claimed_id(id.as_str())?;

    // This call names no version, but the metadata has that of a process which was admitted before.
    let state = ctx.applied_metadata();
    if let Some(old) = state.process_too_old(&id, sender.incarnation) {
        return Err(WireFault {
            code: ErrorCode::Unavailable,
            ..WireFault::too_old(id.as_str(), &old.version, "cluster")
        });
    }

    Ok((sender, cluster(params.get_cluster())))
}

fn refuse_removed(ctx: &NodeContext, id: &NodeId) -> Result<(), WireFault> {
    let state = ctx.applied_metadata();
    if state.removed.contains_key(id) {
        let forgotten = state.forgotten.contains(id);
        return Err(WireFault::new(
            ErrorCode::NotMember,
            format!("node {id} was removed from this cluster"),
        )
        .detail(if forgotten {
            Subcode::MemberForgotten
        } else {
            Subcode::MemberRemoved
        })
        .hint("start it under a new id with an empty data directory to join again"));
    }
    Ok(())
}

/// Handles the node-to-node RPCs for Raft, proposals, heartbeats and joins.
pub struct ControlCalls {
    ctx: Arc<NodeContext>,
    pub sender: Arc<PeerIdentity>,
    /// The cluster that the peer named at the control core, which admits it before it knows its
    /// own.
    named_cluster: Option<ClusterId>,
}

impl ControlCalls {
    /// Creates the handler for one peer connection.
    pub fn new(ctx: Arc<NodeContext>, sender: PeerIdentity) -> Self {
        Self {
            ctx,
            sender: Arc::new(sender),
            named_cluster: None,
        }
    }

    /// Refuses a call that names no cluster, if the connection has turned out to be a stranger's.
    fn check_cluster(&self) -> Result<(), WireFault> {
        if self.named_cluster.is_some() && self.ctx.known_cluster_id().is_none() {
            return Err(cluster_unknown());
        }
        wrong_cluster_error(&self.ctx, self.named_cluster).map_or(Ok(()), Err)
    }

    pub fn ctx(&self) -> &NodeContext {
        &self.ctx
    }

    pub async fn raft_call(
        &self,
        params: peer::RaftParams,
        results: &mut peer::RaftResults,
    ) -> RpcResult {
        let params = params.get()?;
        let body = params.get_body()?;
        check_size_limit(
            Quantity::Of("bytes", "Raft message"),
            body.len(),
            RAFT_BODY_MAX_BYTES,
        )?;
        // A node with a certificate may not send Raft messages in another node's name.
        if self.sender.certified.is_some()
            && let Some(claimed_id) = narad_raft::RaftMessageKind::from_number(params.get_kind())
                .and_then(|kind| kind.sender(body))
        {
            self.sender.check_claimed_id(&claimed_id)?;
        }

        let request = |answer| ControlPlaneRequest::Raft {
            sender: self.sender.clone(),
            kind: params.get_kind(),
            body: body.to_vec(),
            cluster: cluster(params.get_cluster()),
            answer,
        };
        let body = self.ctx.control.send_and_await_reply(request).await??;
        results.get().set_body(&body);
        Ok(())
    }

    pub async fn propose_call(
        &self,
        params: peer::ProposeParams,
        results: &mut peer::ProposeResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let bytes = params.get()?.get_command()?;
        check_size_limit(
            Quantity::Of("bytes", "command"),
            bytes.len(),
            RAFT_BODY_MAX_BYTES,
        )?;
        let command: Command = serde_json::from_slice(bytes).map_err(|error| {
            faults::invalid(
                format!("a command that cannot be read: {error}"),
                "the other node may run a newer version; upgrade this one",
            )
        })?;

        if let Some(claimed_id) = command.required_sender_node() {
            self.sender.check_claimed_id(claimed_id.as_str())?;
        } else if let Some(id) = &self.sender.certified {
            // The sender may have been removed from the cluster since it connected.
            refuse_removed(&self.ctx, id)?;
        }

        let request = |answer| ControlPlaneRequest::ProposeHere { command, answer };
        let (index, reply) = self.ctx.control.send_and_await_reply(request).await??;

        let reply =
            serde_json::to_vec(&reply).map_err(|error| faults::internal("propose", error))?;
        results.get().set_index(index.0);
        results.get().set_reply(&reply);
        Ok(())
    }

    pub async fn read_index_call(
        &self,
        _: peer::ReadIndexParams,
        results: &mut peer::ReadIndexResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let request = |answer| ControlPlaneRequest::ReadIndexHere { answer };
        let index = self.ctx.control.send_and_await_reply(request).await??;
        results.get().set_index(index.0);
        Ok(())
    }

    pub async fn beat_call(
        &self,
        params: peer::HeartbeatParams,
        results: &mut peer::HeartbeatResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let beat = read_beat(&params)?;
        let sender = self.sender.clone();
        sender.check_claimed_id(beat.node.as_str())?;
        let request = |answer| ControlPlaneRequest::Beat {
            sender,
            beat,
            answer,
        };
        let beat = self.ctx.control.send_and_await_reply(request).await??;
        let mut results = results.get();
        results.set_commit_index(beat.commit.0);
        results.set_lease_ms(beat.lease_ms);
        results.set_term(beat.term.0);
        results.set_time_ms(beat.time.0);
        results.set_registered(beat.registered);
        results.set_wants_ends(beat.wants_ends);
        Ok(())
    }

    pub async fn join_call(
        &self,
        params: peer::JoinParams,
        results: &mut peer::JoinResults,
    ) -> RpcResult {
        if let Some(fault) = wrong_cluster_error(&self.ctx, self.named_cluster) {
            return Err(fault);
        }
        let request = read_join(&params)?;
        self.sender.check_claimed_id(request.node.as_str())?;
        let request = |answer| ControlPlaneRequest::Join { request, answer };
        let index = self.ctx.control.send_and_await_reply(request).await??;
        let mut results = results.get();
        results.set_index(index.0);
        results.set_cluster(self.ctx.known_cluster_id().map_or(0, |cluster| cluster.0));
        Ok(())
    }

    pub async fn restored_call(
        &self,
        params: peer::RestoredParams,
        results: &mut peer::RestoredResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let disk = params.get()?.get_disk();
        let sender = self.sender.clone();
        let request = |answer| ControlPlaneRequest::Restored {
            sender,
            disk,
            answer,
        };
        let term = self.ctx.control.send_and_await_reply(request).await??;
        results.get().set_term(term);
        Ok(())
    }

    pub async fn probe_copy_rate_call(
        &self,
        _: peer::ProbeCopyRateParams,
        results: &mut peer::ProbeCopyRateResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let request = |answer| ControlPlaneRequest::ProbeCopyRate { answer };
        let joins = self.ctx.control.send_and_await_reply(request).await?;
        results.get().set_joins(joins);
        Ok(())
    }

    pub async fn transfer_call(
        &self,
        params: peer::TransferLeaderParams,
        _: &mut peer::TransferLeaderResults,
    ) -> RpcResult {
        self.check_cluster()?;
        let to = parse_node_id(params.get()?.get_to()?.to_str()?)?;
        let request = |answer| ControlPlaneRequest::TransferLeader { to, answer };
        self.ctx.control.send_and_await_reply(request).await?
    }
}

/// The control core's methods of `peer::Server`, for a server that dereferences to
/// [`ControlCalls`].
#[macro_export]
macro_rules! control_methods {
    () => {
        methods! { peer:
            raft => ControlCalls::raft_call,
            propose => ControlCalls::propose_call,
            read_index => ControlCalls::read_index_call,
            heartbeat => ControlCalls::beat_call,
            join => ControlCalls::join_call,
            restored => ControlCalls::restored_call,
            transfer_leader => ControlCalls::transfer_call,
            probe_copy_rate => ControlCalls::probe_copy_rate_call,
        }
    };
}

fn read_beat(params: &peer::HeartbeatParams) -> Result<NodeHeartbeat, WireFault> {
    let beat = params.get().and_then(|params| params.get_beat())?;

    let backlogs = beat.get_waiting_for()?;
    check_size_limit(
        Quantity::In("nodes", "heartbeat"),
        backlogs.len() as usize,
        narad_core::defaults::MEMBERS_MAX,
    )?;
    let mut waiting_for = Vec::with_capacity(backlogs.len() as usize);
    for backlog in backlogs.iter() {
        waiting_for.push((
            parse_node_id(backlog.get_node()?.to_str()?)?,
            backlog.get_records(),
        ));
    }

    let warning = beat.get_disk_warning()?.to_str()?.chars();
    let warning = String::from_iter(warning.take(DISK_WARNING_MAX_CHARS));
    let upgrade = narad_base::messages::UpgradeReport {
        first_release: narad_core::release::Release::of_version(
            beat.get_first_release()?.to_str()?,
        ),
        finalizes_manually: beat.get_finalizes_manually(),
    };
    Ok(NodeHeartbeat {
        upgrade: beat.has_first_release().then_some(upgrade),
        disk_warning: Some(warning).filter(|text| !text.is_empty()),
        waiting_for,
        node: parse_node_id(beat.get_node()?.to_str()?)?,
        incarnation: NodeIncarnation(beat.get_incarnation()),
        applied: RaftIndex(beat.get_applied()),
        undispatched: beat.get_undispatched(),
        held_copies: beat.get_held_copies(),
        failed_partitions: beat.get_failed_partitions(),
        is_disk_hung: beat.get_disk_hung(),
        is_disk_overloaded: beat.get_disk_overloaded(),
        suspects: read_suspects(beat)?,
        stuck_moves: read_stuck_moves(beat)?,
        damaged_moves: read_damaged_moves(beat)?,
        disk_free_bytes: beat.get_disk_free_bytes(),
        disk_used_bytes: beat.get_disk_used_bytes(),
        partition_bytes: read_partitions(beat)?,
        cluster: cluster(beat.get_cluster()),
    })
}

fn read_partitions(
    beat: narad_schema::peer_capnp::heartbeat::Reader<'_>,
) -> Result<Vec<narad_base::messages::PartitionSize>, WireFault> {
    let partitions = beat.get_partition_bytes()?;
    check_size_limit(
        Quantity::In("partitions", "heartbeat"),
        partitions.len() as usize,
        narad_base::limits::HEARTBEAT_PARTITIONS_MAX,
    )?;

    let mut rates = beat.get_records_per_hour()?.iter();
    let mut growth = beat.get_growth()?.iter();

    let sizes = partitions.iter().map(|partition| {
        let growth = growth.next();
        Ok(narad_base::messages::PartitionSize {
            key: read_partition_key(partition.get_partition()?),
            bytes: partition.get_bytes(),
            spared_bytes: partition.get_spared_bytes(),
            rates: narad_core::load::AppendRates {
                records_per_hour: rates.next().unwrap_or(0),
                written_bytes_per_s: growth.map_or(0, |growth| growth.get_written_bytes_per_s()),
            },
            end: growth.map(|growth| narad_core::ids::Offset(growth.get_end())),
        })
    });
    sizes.collect()
}

fn read_suspects(
    beat: narad_schema::peer_capnp::heartbeat::Reader<'_>,
) -> Result<Vec<Unreached>, WireFault> {
    let suspects = beat.get_suspects()?.iter();

    let views = suspects
        .take(narad_core::defaults::MEMBERS_MAX)
        .map(|suspect| {
            let reason = suspect.get_reason()?.to_str()?.chars();
            Ok(Unreached {
                node: parse_node_id(suspect.get_node()?.to_str()?)?.0,
                reason: reason.take(SUSPECT_REASON_MAX_CHARS).collect(),
            })
        });
    views.collect()
}

fn read_stuck_moves(
    beat: narad_schema::peer_capnp::heartbeat::Reader<'_>,
) -> Result<Vec<StuckMoveReport>, WireFault> {
    let mut reports = Vec::new();

    for stuck in beat
        .get_stuck_moves()?
        .iter()
        .take(stuck_moves::REPORTED_MAX)
    {
        let label = stuck.get_reason()?;
        let mut reasons = StuckReason::ALL.into_iter();
        if let Some(reason) = reasons.find(|reason| label == reason.label()) {
            reports.push(StuckMoveReport {
                move_id: MoveId(stuck.get_move_id()),
                reason,
                staged_bytes: stuck.get_staged_bytes(),
                error: stuck_moves::shorten_error(stuck.get_error()?.to_str()?),
            });
        }
    }
    Ok(reports)
}

fn read_damaged_moves(
    beat: narad_schema::peer_capnp::heartbeat::Reader<'_>,
) -> Result<Vec<MoveId>, WireFault> {
    let ids = beat.get_damaged_moves()?.iter();
    Ok(ids.take(stuck_moves::REPORTED_MAX).map(MoveId).collect())
}

fn cluster(id: u64) -> Option<ClusterId> {
    (id != 0).then_some(ClusterId(id))
}

fn read_join(params: &peer::JoinParams) -> Result<JoinRequest, WireFault> {
    let request = params.get().and_then(|params| params.get_request())?;
    Ok(JoinRequest {
        node: parse_node_id(request.get_node()?.to_str()?)?,
        addr: request.get_addr()?.to_string()?,
        bulk_addr: request.get_bulk_addr()?.to_string()?,
        http_addr: request.get_http_addr()?.to_string()?,
        incarnation: NodeIncarnation(request.get_incarnation()),
        disk: request.get_disk(),
        shards: request.get_shards(),
        version: request.get_version()?.to_string()?,
        founder: request.get_founder(),
        heritage: MetadataProvenance {
            cluster: cluster(request.get_cluster()),
            has_log: request.get_has_log(),
            recovery: match request.get_recovery() {
                0 => None,
                id => Some(RecoveryId(id)),
            },
            applied: RaftLogPosition {
                term: RaftTerm(request.get_applied_term()),
                index: RaftIndex(request.get_applied_index()),
            },
        },
    })
}

/// The bootstrap capability of a connection that the control core serves.
struct ControlBootstrap {
    caller: Caller,
    ctx: Arc<NodeContext>,
    /// A node of another cluster is refused at each call instead of at once, because a
    /// [sole founder](crate::sole_founder) has to see what it sends.
    hears_other_clusters: bool,
}

impl node::Server for ControlBootstrap {
    async fn info(
        self: Rc<Self>,
        _: node::InfoParams,
        mut results: node::InfoResults,
    ) -> Result<(), capnp::Error> {
        fill_node_info_response(results.get(), &self.ctx);
        Ok(())
    }

    methods! { node: peer => control_peer, }
}

async fn control_peer(
    bootstrap: &ControlBootstrap,
    params: node::PeerParams,
    results: &mut node::PeerResults,
) -> RpcResult {
    let (sender, named) = identify_peer(&bootstrap.ctx, &bootstrap.caller, &params)?;
    match wrong_cluster_error(&bootstrap.ctx, named) {
        None => refuse_removed(&bootstrap.ctx, &sender.node)?,
        Some(_) if bootstrap.hears_other_clusters => {}
        Some(fault) => return Err(fault),
    }

    tracing::debug!(?sender, "a peer connects to the control core");
    let calls = ControlCalls {
        named_cluster: named,
        ..ControlCalls::new(bootstrap.ctx.clone(), sender)
    };
    results.get().set_peer(narad_wire::rpc::new_client(calls));
    Ok(())
}

impl peer::Server for ControlCalls {
    control_methods!();
}

/// Serves, on the calling executor, a connection that a shard has accepted and whose first bytes
/// asked for the control core.
pub(crate) fn serve_control_connection(
    ctx: Arc<NodeContext>,
    socket: OwnedFd,
    hears_other_clusters: bool,
) {
    task::spawn("a connection to the control core", async move {
        // SAFETY: the descriptor is a connected socket that nobody else owns from here on.
        let stream = unsafe { glommio::net::TcpStream::from_raw_fd(socket.into_raw_fd()) };
        let Some(new) = accept::NewConnection::judge(&ctx, stream, ctx.config.listen) else {
            return;
        };
        let is_stranger = new.is_stranger(&ctx);
        let memory_slot = narad_base::memory::ConnectionMemorySlot::default();

        let serving = async {
            let negotiation =
                accept::negotiate_tls(&ctx, "control", new, memory_slot.credit.clone());
            let Some((stream, caller)) = negotiation.await else {
                return;
            };

            // Only cluster nodes may use the control endpoint.
            if caller.is_granted(&ctx, Operation::Peer, "") {
                memory_slot.connection.set_unauthenticated_byte_limit(None);
            }

            let bootstrap = narad_wire::rpc::new_client(ControlBootstrap {
                caller,
                ctx: ctx.clone(),
                hears_other_clusters,
            });
            let message_loop =
                serve_over_library(stream, bootstrap, memory_slot.connection.clone());
            accept::run_rpc_task(&ctx, "control", message_loop).await;
        };
        accept::with_login_deadline(is_stranger, &memory_slot, serving).await;
    });
}
