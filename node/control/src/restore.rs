//! How a node that was restored from a backup rejoins Raft; [`narad_core::restore`] has the rules.
//!
//! Invariants: Raft does not run on the backup's log. That log is set aside only after a leader,
//! confirmed by a majority without this node, has removed the node from Raft; a leader does not do
//! so while the original node is still active.

use crate::join::{membership_change_fault, proposal_error_to_fault};
use crate::peers::connect_and_identify;
use crate::{ControlCore, FatalControlError, other_leader};
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::data_dir::DataDirError;
use narad_base::data_dir::restored::{self, OLD_RAFT_DIR, delete_old_raft_dir};
use narad_base::limits;
use narad_base::messages::PeerIdentity;
use narad_core::ids::{ClusterId, NodeId, RaftIndex, RaftTerm, RecoveryId};
use narad_core::meta::{Command, QuorumRecovery, RaftLogPosition};
use narad_core::restore::{
    DataDirStartupState, PeerContact, RaftParticipation, RaftStartMode, may_contact_saved_peers,
};
use narad_raft::MembershipView;
use narad_raft::rescue::{self, RescueError, Standing};
use narad_raft::store::StoreError;
use narad_wire::error::Subcode;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::pool::PeerPool;
use narad_wire::runtime::cold;
use narad_wire::{convert, rpc};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A node's membership status before its Raft starts. Both cases carry addresses of members that
/// its log does not name.
pub(super) enum StartupMembership {
    /// The node is a member, and participates in Raft to this extent.
    Member(RaftParticipation, Vec<String>),
    /// The cluster has removed the node since the backup was made.
    Removed(FatalControlError, Vec<String>),
}

/// Why the Raft directory could not be prepared after a restore or a quorum recovery.
#[derive(Debug, thiserror::Error)]
pub enum RaftDirError {
    /// The log could not be read or replaced.
    #[error(transparent)]
    Log(#[from] RescueError),
    /// The marker of a quorum recovery could not be removed.
    #[error(transparent)]
    Marker(#[from] DataDirError),
    /// The directory could not be set aside, or put back.
    #[error(transparent)]
    Rename(#[from] std::io::Error),
}

fn failed(error: impl Into<RaftDirError>) -> FatalControlError {
    FatalControlError::RaftDir(error.into())
}

/// Prepares the Raft directory for this start. `peer_contact` records the senders of the Raft
/// messages that arrive meanwhile.
pub(super) async fn prepare_raft_dir(
    ctx: &NodeContext,
    peers: &PeerPool,
    peer_contact: &Cell<PeerContact>,
) -> Result<StartupMembership, FatalControlError> {
    let root = &ctx.config.data_dir;
    let id = ctx.id.as_str();
    let full_member = StartupMembership::Member(RaftParticipation::Whole, Vec::new());
    let is_recovered = restored::is_quorum_recovered(root);
    if !ctx.restored && !is_recovered {
        return Ok(full_member);
    }

    if ctx.restored {
        if other_leader::is_own_address(peers, &ctx.config.addr).await == Some(false) {
            return Err(FatalControlError::AddressTaken(ctx.config.addr.clone()));
        }
        put_back(root).map_err(failed)?;
    }

    let saved_members = match rescue::look(&root.join("raft"), id).await {
        Ok(standing) => standing.members,
        // Only addresses are needed from the log, and the `peers` or `join` setting has those too.
        Err(RescueError::Empty | RescueError::Store(StoreError::Corrupt { .. })) => {
            Default::default()
        }
        Err(error) => return Err(failed(error)),
    };

    let startup = DataDirStartupState {
        restored: ctx.restored,
        sole_voter: saved_members.voters.keys().eq([id]),
        recovered: is_recovered,
    };
    let leader = match startup.sole_voter {
        true => listen(ctx, peers, peer_contact).await,
        false => None,
    };

    let contact = if leader.is_some() {
        PeerContact::Leader
    } else {
        peer_contact.get()
    };
    match startup.raft_start_mode(contact) {
        RaftStartMode::Refuse => {
            return Err(FatalControlError::ClusterRuns {
                dir: root.clone(),
                evidence: leader.unwrap_or_else(|| "other voters call this node".into()),
            });
        }
        RaftStartMode::Rejoin => return rejoin(ctx, peers, peer_contact, &saved_members).await,
        RaftStartMode::Detach => make_sole_voter(root, &ctx.id, ctx.cluster.get())
            .await
            .map_err(failed)?,
        RaftStartMode::Resume => {}
    }

    restored::set_quorum_recovered(root, false).map_err(failed)?;
    Ok(full_member)
}

/// Waits long enough for the other voters to hold an election, then looks for their leader. Voters
/// may have joined since the backup was made.
async fn listen(ctx: &NodeContext, peers: &PeerPool, called: &Cell<PeerContact>) -> Option<String> {
    let until = Instant::now() + 2 * Duration::from_millis(ctx.config.timings.election_max_ms);
    loop {
        let last = Instant::now() >= until || called.get() == PeerContact::Leader;
        let leader = other_leader::probe_for_leader(peers, &ctx.config.start.addresses()).await;
        if leader.is_some() || last {
            return leader;
        }
        glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
    }
}

/// Makes a restored node the sole Raft voter, and clears the members' addresses. As after a quorum
/// recovery, new topics get fresh ids, and nodes with newer metadata cannot follow it.
pub async fn make_sole_voter(
    root: &Path,
    id: &NodeId,
    cluster: Option<ClusterId>,
) -> Result<(), RescueError> {
    rescue::replace_by_snapshot(&root.join("raft"), id.as_str(), |standing, contents| {
        let mut state = crate::rebuild_metadata_from_log(contents)?;
        state.apply(
            RaftIndex(standing.last_index + 1),
            &quorum_recovery_raft_command(standing),
        );
        state.detach_from_original_cluster(cluster);
        Ok(serde_json::to_vec(&state).expect("the metadata is JSON"))
    })
    .await
}

/// Builds the command that records a quorum recovery, with the last log position that was kept.
pub fn quorum_recovery_raft_command(standing: &Standing) -> Command {
    let kept = RaftLogPosition {
        term: RaftTerm(standing.last_term),
        index: RaftIndex(standing.last_index),
    };
    let id = RecoveryId(rand::random::<u64>().max(1));
    Command::Recovered {
        recovery: QuorumRecovery { id, kept },
    }
}

/// Has the leader take this restored node out of Raft, and sets its old log aside, so that it joins
/// again as a learner.
async fn rejoin(
    ctx: &NodeContext,
    peers: &PeerPool,
    peer_contact: &Cell<PeerContact>,
    saved_members: &MembershipView,
) -> Result<StartupMembership, FatalControlError> {
    let root = &ctx.config.data_dir;
    let id = ctx.id.as_str();

    let configured_addrs = ctx.config.start.addresses().into_iter();
    let mut addrs: BTreeSet<String> = configured_addrs.map(String::from).collect();
    let is_at_saved_address = saved_members
        .peer(id)
        .is_some_and(|me| me.addr == ctx.config.addr);
    let saved_addrs = || {
        let members = saved_members
            .voters
            .values()
            .chain(saved_members.learners.values());
        members
            .filter(|_| may_contact_saved_peers(is_at_saved_address, peer_contact.get()))
            .map(|peer| peer.addr.clone())
            .collect()
    };

    let removal = request_removal_from_raft(ctx, peers, &mut addrs, saved_addrs).await;
    addrs.remove(&ctx.config.addr);
    let addrs = addrs.into_iter().collect();
    let (leader, term) = match removal {
        Err(why @ (FatalControlError::Removed(_) | FatalControlError::Forgotten(_))) => {
            return Ok(StartupMembership::Removed(why, addrs));
        }
        other => other?,
    };

    restored::set_quorum_recovered(root, false).map_err(failed)?;
    std::fs::rename(root.join("raft"), root.join(OLD_RAFT_DIR)).map_err(failed)?;
    rescue::begin_empty(&root.join("raft"), id, term, leader.as_str())
        .await
        .map_err(failed)?;

    tracing::info!(%leader, "the restored node was taken out of Raft and joins it anew");
    Ok(StartupMembership::Member(
        RaftParticipation::Learning,
        addrs,
    ))
}

/// Undoes an interrupted rejoin, whose new Raft log may end anywhere in the cluster's history.
fn put_back(root: &Path) -> std::io::Result<()> {
    let aside = root.join(OLD_RAFT_DIR);
    let raft = root.join("raft");
    if !aside.exists() {
        return Ok(());
    }
    if raft.exists() {
        std::fs::remove_dir_all(&raft)?;
    }
    std::fs::rename(aside, raft)
}

/// Asks the leader to remove this restored node from Raft, and returns that leader and its term.
/// `more_addrs` supplies further addresses to try.
async fn request_removal_from_raft(
    ctx: &NodeContext,
    peers: &PeerPool,
    addrs: &mut BTreeSet<String>,
    more_addrs: impl Fn() -> Vec<String>,
) -> Result<(NodeId, u64), FatalControlError> {
    tracing::info!(
        "the restored node waits for a leader among the other voters, and for its original to be silent"
    );

    // Allow time for an election, and for the new leader to notice that the node which this backup
    // replaces is silent.
    let deadline = Instant::now() + 3 * Duration::from_millis(ctx.config.timings.dead_after_ms);
    let mut has_warned = false;

    loop {
        addrs.extend(more_addrs());
        let mut refusal = None;
        let requests = addrs
            .iter()
            .filter(|addr| **addr != ctx.config.addr)
            .map(|addr| ask(peers, addr, ctx.disk));

        for answer in cold::join_all(requests).await {
            match answer.map_err(WireError::into_fault) {
                Ok(leader) => return Ok(leader),
                Err(fault) if fault.subcode() == Some(Subcode::MemberForgotten) => {
                    return Err(FatalControlError::Forgotten(ctx.id.to_string()));
                }
                Err(fault) if fault.code == ErrorCode::NotMember => {
                    return Err(FatalControlError::Removed(ctx.id.to_string()));
                }
                // Fail now: if it kept retrying, the restored node would displace the original node
                // at the original's next restart.
                Err(fault) if fault.subcode() == Some(Subcode::OriginalRuns) => {
                    return Err(FatalControlError::Refused(fault.to_string()));
                }
                Err(fault) if fault.subcode() == Some(Subcode::OtherCluster) => {
                    let why = refusal.get_or_insert(format!(
                        "{}. Check --peers or --join, and that every node was restored with the same --new-cluster",
                        fault.message
                    ));
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!("failed to rejoin after a restore, retrying: {why}");
                    }
                }
                Err(fault) if fault.code == ErrorCode::Refused => refusal = Some(fault.to_string()),
                // The fault names another node to ask in the next round.
                Err(fault)
                    if !fault.node.is_empty()
                        && addrs.len() < narad_core::defaults::MEMBERS_MAX =>
                {
                    addrs.extend([fault.node])
                }
                Err(fault) => tracing::debug!(%fault, "the restored node is not taken out yet"),
            }
        }

        if Instant::now() >= deadline {
            return Err(refusal.map_or_else(
                || FatalControlError::RestoredAlone(ctx.config.data_dir.clone()),
                FatalControlError::Refused,
            ));
        }
        glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
    }
}

async fn ask(peers: &PeerPool, addr: &str, disk: u64) -> Result<(NodeId, u64), WireError> {
    let (node, peer) = connect_and_identify(peers, addr).await?;
    let mut call = peer.restored_request();
    call.get().set_disk(disk);
    rpc::call(
        Duration::from_millis(limits::JOIN_CALL_TIMEOUT_MS),
        call.send(),
        |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok((node, results.get_term()))
        },
    )
    .await
}

impl ControlCore {
    /// At the leader: takes a restored node out of Raft's membership, whatever `min_voters` says.
    /// Answers the term.
    pub(super) async fn remove_restored_node_from_raft(
        self: &Rc<Self>,
        sender: &PeerIdentity,
        disk: u64,
    ) -> Result<u64, WireFault> {
        let id = &sender.node;
        let refuse = |why: String| Err(WireFault::new(ErrorCode::Refused, why));
        let barrier_fault = |error| proposal_error_to_fault(self.map_barrier_error(error));
        self.raft.read_barrier().await.map_err(barrier_fault)?;

        match self.state().members.get(id) {
            Some(member) if member.disk != disk => {
                return refuse(format!("this is a copy of an earlier disk of {id}"));
            }
            Some(member) if member.incarnation == sender.incarnation => {
                return refuse(format!("{id} is back already"));
            }
            _ => {}
        }

        let original_running = WireFault::new(
            ErrorCode::Refused,
            format!("this is a copy of {id}, whose original is running"),
        )
        .hint("stop one of the two; to try a backup beside its cluster, restore it with --new-cluster NAME");
        if id == self.id() || self.is_registered_process_reachable(id).await {
            return Err(original_running.detail(Subcode::OriginalRuns));
        }

        // If the original node is alive but silent for this long, its lease to append to moving
        // partitions has expired.
        let silent_ms = self.failure_detector.borrow().silent_ms(mono_ms(), id);
        if silent_ms.is_some_and(|ms| ms <= self.ctx.config.timings.move_lease_ms) {
            return Err(original_running);
        }

        // Do this even if the node is already removed: only a completed change proves that no other
        // is half done.
        self.remove_and_lend_vote(id)
            .await
            .map_err(|error| membership_change_fault(&error))?;

        tracing::warn!(
            %id,
            "removed a node from Raft because it was restored from a backup; it will rejoin as a \
             learner"
        );
        self.raft.confirm_leadership().await.map_err(barrier_fault)
    }

    /// Whether the process that registered last as `id` answers at its address now.
    pub(super) async fn is_registered_process_reachable(&self, id: &NodeId) -> bool {
        let Some(member) = self.state().members.get(id).cloned() else {
            return false;
        };
        self.process_at(id, &member.addr).await == Some(member.incarnation)
    }

    /// Lets a restored node vote again. It has applied its own registration, and so every entry
    /// that the original node had acknowledged.
    pub(super) async fn finish_rejoin_after_restore(&self) {
        if self.participation.get() != RaftParticipation::Learning {
            return;
        }
        let root = self.ctx.config.data_dir.clone();
        let removed = narad_wire::runtime::wakers::blocking(move || delete_old_raft_dir(&root));
        if let Err(error) = removed.await {
            return self.fail(FatalControlError::OldRaftDir(error));
        }
        self.participation.set(RaftParticipation::Whole);
        self.raft.stand_for_election();
    }
}
