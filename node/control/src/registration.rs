//! Registers this process with its cluster at every start, and detects when the node has been
//! removed.
//!
//! Invariants: every start registers a new incarnation through the leader; before a read barrier of
//! this start is applied nothing is confirmed, so no partition is opened for appending; a node that
//! was removed, or whose disk is another one, ends with a clear error.

use crate::founding::BootstrapOutcome;
use crate::propose::RetryBackoff;
use crate::{ControlCore, FatalControlError};
use narad_base::config::BootstrapMode;
use narad_base::limits;
use narad_base::messages::JoinRequest;
use narad_core::ids::RaftIndex;
use narad_wire::error::Subcode;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::cold;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Members that are started together register within this time, and need no warning.
const OLD_MEMBER_NOTICE_AFTER: Duration = Duration::from_secs(2);
const OLD_MEMBER_NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps this process registered for as long as it runs.
pub(super) fn spawn_registration_loop(core: Rc<ControlCore>) {
    cold::spawn(async move {
        if let Err(error) = keep_registered(&core).await {
            core.fail(error);
        }
    })
    .detach();
}

/// Registers this process, and again whenever the leader no longer knows it.
async fn keep_registered(core: &Rc<ControlCore>) -> Result<(), FatalControlError> {
    let is_late_founder = enter(core).await? == Entry::LateFounder;
    let mut registered = core.registered.subscribe();
    loop {
        let index = match register(core, is_late_founder).await {
            // The node was a member earlier in this run, so its decommission has completed.
            Err(FatalControlError::Removed(id)) if *core.confirmed.borrow() => {
                return Err(FatalControlError::Decommissioned(id));
            }
            other => other?,
        };

        tracing::debug!(%index, "registered");
        core.registered.send_replace(true);
        if !confirm(core, index).await {
            // If this node was removed meanwhile, it gets no Raft log, and only registering again
            // reveals that.
            glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MAX_MS)).await;
            continue;
        }

        // A heartbeat response may say that the leader does not know this process, which must then
        // register again.
        if registered
            .wait_for(|is_registered| !is_registered)
            .await
            .is_err()
        {
            return Ok(());
        }
        tracing::warn!("the leader has no registration of this process; registering again");
    }
}

/// The role in which this process registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    /// An existing member, a joining node, or a founder that has bootstrapped the cluster.
    Member,
    /// A founding member that starts with an empty disk although its cluster already exists.
    LateFounder,
}

/// Bootstraps the cluster if necessary, and decides whether this node may accept Raft messages.
async fn enter(core: &Rc<ControlCore>) -> Result<Entry, FatalControlError> {
    // A restored node never bootstraps a cluster, and accepts Raft messages once it is registered.
    if !core.participation.get().may_vote() {
        return Ok(Entry::Member);
    }
    let status = core.raft.status();
    if status.last_log.is_some() || status.snapshot.is_some() {
        core.accepts_raft_messages.set(true);
        return Ok(Entry::Member);
    }
    match &core.ctx.config.start {
        BootstrapMode::Restart => Err(FatalControlError::NeverMember),
        // A joining node accepts Raft messages once it has registered.
        BootstrapMode::Join(_) => Ok(Entry::Member),
        BootstrapMode::Found(founders) => match core.bootstrap_cluster(founders).await? {
            BootstrapOutcome::Founded => Ok(Entry::Member),
            BootstrapOutcome::Exists => Ok(Entry::LateFounder),
        },
    }
}

fn request(core: &ControlCore, founder: bool) -> JoinRequest {
    let ctx = &core.ctx;
    JoinRequest {
        node: ctx.id.clone(),
        addr: ctx.config.addr.clone(),
        bulk_addr: ctx.config.bulk_addr.clone(),
        http_addr: ctx.config.http_addr.clone(),
        incarnation: ctx.incarnation,
        disk: ctx.disk,
        shards: ctx.config.shards,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        founder,
        heritage: core.heritage(),
    }
}

/// Registers with the leader. Retries indefinitely, because an unregistered node can do nothing
/// else.
async fn register(
    core: &Rc<ControlCore>,
    is_late_founder: bool,
) -> Result<RaftIndex, FatalControlError> {
    let mut last_logged = String::new();
    loop {
        let mut retry = RetryBackoff::with_timeout_ms(limits::PROPOSAL_GIVE_UP_MS);
        loop {
            // Rebuild the request each time, since this node's applied index may have advanced.
            let request = request(core, is_late_founder);
            let error = match attempt(core, &request).await {
                Ok(index) => {
                    core.accepts_raft_messages.set(true);
                    return Ok(index);
                }
                Err(error) => error,
            };

            if let Some(fatal) = error.fault().and_then(|fault| fatal_refusal(core, fault)) {
                return Err(fatal);
            }

            // An error that repeats is logged only at debug level.
            let text = error.to_string();
            if text == last_logged {
                tracing::debug!(error = text, "not registered yet");
            } else if is_wrong_cluster(&error) {
                tracing::error!(
                    error = text,
                    "failed to register: an address leads to another cluster; nothing was changed, \
                     and this node keeps looking for its own cluster. Check --peers or --join"
                );
                last_logged = text;
            } else {
                tracing::info!(error = text, "not registered yet; trying again");
                last_logged = text;
            }

            if !retry.wait_before_retry().await {
                break;
            }
        }

        // If too many founders have lost their disks, no leader will ever answer.
        if is_late_founder
            && let BootstrapMode::Found(founders) = &core.ctx.config.start
            && let Some(quorum_error) = core.detect_lost_quorum(founders).await
        {
            return Err(quorum_error);
        }
    }
}

/// Tries to register once at each address that may be the leader or redirect to it.
async fn attempt(core: &Rc<ControlCore>, request: &JoinRequest) -> Result<RaftIndex, WireError> {
    if core.leads() {
        return Ok(core.handle_join(request.clone()).await?);
    }

    let mut last_error = WireError::Fault(WireFault::new(
        ErrorCode::Unavailable,
        "no leader is known; a majority of the voters must run",
    ));
    if core.is_sole_restored_voter() {
        // This node is about to elect itself. Any other leader belongs to a second cluster.
        return Err(last_error);
    }

    let mut tried_addrs = BTreeSet::new();
    let mut wrong_cluster_error = None;
    for addr in leader_candidate_addresses(core) {
        let mut next_addr = Some(addr);
        for _ in 0..limits::JOIN_REDIRECTS_MAX {
            let Some(addr) = next_addr
                .take()
                .filter(|addr| tried_addrs.insert(addr.clone()))
            else {
                break;
            };
            match core.send_join_request(&addr, request).await {
                Ok((index, cluster)) => {
                    if let Some(cluster) = cluster {
                        core.remember(cluster).await;
                    }
                    return Ok(index);
                }
                Err(error) => {
                    let fault = error.fault();
                    if fault.is_some_and(|fault| fatal_refusal(core, fault).is_some()) {
                        return Err(error);
                    }

                    // A node that does not lead may name the leader's address.
                    next_addr = fault
                        .map(|fault| fault.node.clone())
                        .filter(|node| !node.is_empty());
                    if is_wrong_cluster(&error) {
                        wrong_cluster_error = Some(error);
                    } else {
                        last_error = error;
                    }
                }
            }
        }
    }

    Err(wrong_cluster_error.unwrap_or(last_error))
}

/// Whether a node of another cluster has answered. That means a wrong address, and is not fatal for
/// a member, whose own cluster may only be down.
fn is_wrong_cluster(error: &WireError) -> bool {
    error.subcode() == Some(Subcode::OtherCluster)
}

/// The addresses at which to register, the likeliest leader first; never this node itself.
pub(super) fn leader_candidate_addresses(core: &ControlCore) -> Vec<String> {
    let mut candidates = Vec::new();
    candidates.extend(core.leader().map(|(_, addr)| addr));
    let state = core.state();
    candidates.extend(state.members.values().map(|member| member.addr.clone()));

    let membership = core.raft.membership();
    for peers in [&membership.voters, &membership.learners] {
        // Removed nodes do not know the current leader.
        let remaining = peers.iter().filter(|(id, _)| {
            !state
                .removed
                .contains_key(&narad_core::ids::NodeId((*id).clone()))
        });
        candidates.extend(remaining.map(|(_, peer)| peer.addr.clone()));
    }

    match &core.ctx.config.start {
        BootstrapMode::Found(founders) => {
            let remaining = founders
                .iter()
                .filter(|(id, _)| !state.removed.contains_key(id));
            candidates.extend(remaining.map(|(_, addr)| addr.clone()));
        }
        BootstrapMode::Join(addrs) => candidates.extend(addrs.iter().cloned()),
        BootstrapMode::Restart => {}
    }
    candidates.extend(core.remembered_addrs.iter().cloned());

    // Drop repeats, this node's own address and empty ones.
    let mut seen = BTreeSet::from([core.ctx.config.addr.clone(), String::new()]);
    candidates.retain(|addr| seen.insert(addr.clone()));
    candidates.truncate(limits::SEED_ADDRESSES_MAX);
    candidates
}

/// The fatal error for a refused registration; `None` if the registration should be retried.
fn fatal_refusal(core: &ControlCore, fault: &WireFault) -> Option<FatalControlError> {
    let id = core.id().to_string();
    match fault.subcode() {
        Some(Subcode::MemberForgotten) => Some(FatalControlError::Forgotten(id)),
        Some(Subcode::MemberRemoved) => Some(FatalControlError::Removed(id)),
        // Only removed nodes are refused as early as the connection setup.
        _ if fault.code == ErrorCode::NotMember => Some(FatalControlError::Removed(id)),
        Some(Subcode::OtherCluster) if !core.heritage().has_log => {
            Some(FatalControlError::WrongCluster {
                id,
                reason: fault.to_string(),
            })
        }
        Some(Subcode::Diverged) => Some(FatalControlError::Diverged {
            id,
            reason: fault.message.clone(),
        }),
        Some(Subcode::OldIncarnation) => Some(FatalControlError::Replaced(id)),
        Some(Subcode::OtherDisk) => Some(FatalControlError::OtherDisk {
            id,
            reason: fault.message.clone(),
        }),
        _ if fault.code == ErrorCode::Invalid => {
            Some(FatalControlError::Refused(fault.to_string()))
        }
        _ => None,
    }
}

/// Keeps a starting node from serving beside a member that is too old, which a leader of the last
/// release admits. After a stop of the whole cluster, this lasts until every member has registered
/// its new release or is marked dead.
async fn wait_for_old_members(core: &ControlCore) {
    let mut notice_at = Instant::now() + OLD_MEMBER_NOTICE_AFTER;

    while !*core.confirmed.borrow() {
        let Some(old) = core.state().living_member_too_old().cloned() else {
            return;
        };
        if Instant::now() >= notice_at {
            let refusal = WireFault::too_old(old.id.as_str(), &old.version, "node");
            tracing::warn!("waiting until a member is upgraded or marked dead: {refusal}");
            notice_at = Instant::now() + OLD_MEMBER_NOTICE_INTERVAL;
        }
        glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MIN_MS)).await;
    }
}

/// Confirms with a read barrier that this node's metadata is current. Returns `false` if that must
/// be retried.
async fn confirm(core: &Rc<ControlCore>, registered: RaftIndex) -> bool {
    let limit = Duration::from_millis(limits::READ_BARRIER_GIVE_UP_MS);
    // A joining node starts to receive the Raft log only after it has registered.
    let caught_up = core.raft.wait_applied(registered.0, limit).await;
    if caught_up.is_ok() {
        core.finish_rejoin_after_restore().await;
    }
    match caught_up.map_err(|error| core.map_barrier_error(error)) {
        Ok(_) => match core.raft_read_barrier().await {
            Ok(index) => {
                wait_for_old_members(core).await;
                if !core.confirmed.send_replace(true) {
                    tracing::info!(%index, "the metadata is confirmed; partitions may open");
                }
                return true;
            }
            Err(error) => tracing::info!(%error, "not confirmed yet; trying again"),
        },
        Err(error) => tracing::info!(%error, "catching up with the cluster's log"),
    }
    false
}
