//! How a node on a restored copy gets back into Raft; [`narad_core::restore`] has the rules.
//!
//! What this file keeps true: Raft does not run on the copy's log. That log is set aside only after a leader, confirmed
//! by a majority without this node, has taken the node out; a leader does not do so while it hears the original.

use super::ControlError;
use super::core::Core;
use super::join::{not_changed, unproposed};
use super::peers::whoever_is_at;
use crate::clock::mono_ms;
use crate::context::NodeContext;
use crate::data_dir::restored::{SET_ASIDE, drop_set_aside};
use crate::limits;
use crate::messages::Sender;
use crate::raft::rescue::{self, RescueError, Standing};
use crate::raft::store::StoreError;
use narad_core::ids::{NodeId, RaftIndex, RaftTerm, RecoveryId};
use narad_core::meta::{Command, LogPoint, Recovery};
use narad_core::restore::Part;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::pool::PeerPool;
use narad_wire::{convert, rpc};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// How far this node takes part in Raft when it starts, and addresses of members that its log no longer names. `called`
/// becomes true when a leader or a candidate calls meanwhile.
pub(super) async fn rejoin(
    ctx: &NodeContext,
    peers: &PeerPool,
    called: &Cell<bool>,
) -> Result<(Part, Vec<String>), ControlError> {
    let failed = |error: RescueError| ControlError::Raft(error.to_string());
    let (root, id) = (&ctx.config.data_dir, ctx.id.as_str());
    if !ctx.restored {
        return Ok((Part::Whole, Vec::new()));
    }
    put_back(root).map_err(|error| failed(error.into()))?;
    let members = match rescue::look(&root.join("raft"), id).await {
        Ok(standing) => standing.members,
        // Nothing of it is needed but addresses, which `peers` or `join` have too.
        Err(RescueError::Empty | RescueError::Store(StoreError::Corrupt { .. })) => {
            Default::default()
        }
        Err(error) => return Err(failed(error)),
    };
    let sole_voter = members.voters.keys().eq([id]);
    if sole_voter {
        // Voters that have joined since the copy was made call it, as leader or as candidates.
        glommio::timer::sleep(2 * Duration::from_millis(ctx.config.timings.election_max_ms)).await;
    }
    if Part::at_start(true, sole_voter && !called.get()) == Part::Whole {
        // As after a lost quorum: new topics get other ids, and a node that knows more does not follow.
        rescue::go_on_from_copy(&root.join("raft"), id, recovered)
            .await
            .map_err(failed)?;
        return Ok((Part::Whole, Vec::new()));
    }
    let known = members
        .voters
        .values()
        .chain(members.learners.values())
        .map(|peer| peer.addr.as_str());
    let mut addrs: BTreeSet<String> = known
        .chain(ctx.config.start.addresses())
        .map(String::from)
        .collect();
    let Some((leader, term)) = be_taken_out(ctx, peers, &mut addrs).await? else {
        // It is no member any more, which its registration finds out.
        return Ok((Part::Silent, Vec::new()));
    };
    std::fs::rename(root.join("raft"), root.join(SET_ASIDE))
        .map_err(|error| failed(error.into()))?;
    rescue::begin_empty(&root.join("raft"), id, term, leader.as_str())
        .await
        .map_err(failed)?;
    tracing::info!(%leader, "the restored node was taken out of Raft and joins it anew");
    Ok((Part::Learning, addrs.into_iter().collect()))
}

/// What a log says about its being cut.
pub(crate) fn recovered(standing: &Standing) -> Vec<u8> {
    let kept = LogPoint {
        term: RaftTerm(standing.last_term),
        index: RaftIndex(standing.last_index),
    };
    let id = RecoveryId(rand::random::<u64>().max(1));
    super::encode(&Command::Recovered {
        recovery: Recovery { id, kept },
    })
}

/// A return that was cut short begins again: its log may end anywhere in the cluster's history.
fn put_back(root: &Path) -> std::io::Result<()> {
    let (aside, raft) = (root.join(SET_ASIDE), root.join("raft"));
    if !aside.exists() {
        return Ok(());
    }
    if raft.exists() {
        std::fs::remove_dir_all(&raft)?;
    }
    std::fs::rename(aside, raft)
}

/// The leader that has done it, and its term; `None` for a node that was removed.
async fn be_taken_out(
    ctx: &NodeContext,
    peers: &PeerPool,
    addrs: &mut BTreeSet<String>,
) -> Result<Option<(NodeId, u64)>, ControlError> {
    tracing::info!(
        "the restored node waits for a leader among the other voters, and for its original to be silent"
    );
    // Time for an election, and for the original's silence to be noticed after it.
    let until = Instant::now() + 3 * Duration::from_millis(ctx.config.timings.dead_after_ms);
    loop {
        let mut refusal = None;
        let asked = addrs
            .iter()
            .filter(|addr| **addr != ctx.config.addr)
            .map(|addr| ask(peers, addr, ctx.disk));
        for answer in futures::future::join_all(asked).await {
            match answer.map_err(WireError::into_fault) {
                Ok(leader) => return Ok(Some(leader)),
                Err(fault) if fault.code == ErrorCode::NotMember => return Ok(None),
                Err(fault) if fault.code == ErrorCode::Refused => refusal = Some(fault.to_string()),
                Err(fault) if fault.code == ErrorCode::Unsupported => {
                    refusal.get_or_insert("members of an older release cannot take a restored node back; upgrade them first".into());
                }
                Err(fault)
                    if !fault.node.is_empty()
                        && addrs.len() < narad_core::defaults::MEMBERS_MAX =>
                {
                    addrs.extend([fault.node])
                }
                Err(fault) => tracing::debug!(%fault, "the restored node is not taken out yet"),
            }
        }
        if Instant::now() >= until {
            return Err(refusal.map_or_else(
                || ControlError::RestoredAlone(ctx.config.data_dir.clone()),
                ControlError::Refused,
            ));
        }
        glommio::timer::sleep(Duration::from_millis(limits::RETRY_MAX_MS)).await;
    }
}

async fn ask(peers: &PeerPool, addr: &str, disk: u64) -> Result<(NodeId, u64), WireError> {
    let (node, peer) = whoever_is_at(peers, addr).await?;
    let mut call = peer.restored_request();
    call.get().set_disk(disk);
    rpc::call(
        Duration::from_millis(limits::JOIN_CALL_MS),
        call.send(),
        |results| {
            convert::check(results.has_error(), results.get_error())?;
            Ok((node, results.get_term()))
        },
    )
    .await
}

impl Core {
    /// At the leader: takes a restored node out of Raft's membership, whatever `min_voters` says. Answers the term.
    pub(super) async fn take_out(&self, sender: &Sender, disk: u64) -> Result<u64, WireFault> {
        let id = &sender.node;
        let refuse = |why: String| Err(WireFault::new(ErrorCode::Refused, why));
        let unconfirmed = |error| unproposed(self.unconfirmed(error));
        self.raft.read_barrier().await.map_err(unconfirmed)?;
        match self.state().members.get(id) {
            Some(member) if member.disk != disk => {
                return refuse(format!("this is a copy of an earlier disk of {id}"));
            }
            Some(member) if member.incarnation == sender.incarnation => {
                return refuse(format!("{id} is back already"));
            }
            _ => {}
        }
        // After a lease's time of silence the original, should it live, appends to nothing that moves.
        let silent_ms = self.clock.borrow().silent_ms(mono_ms(), id);
        if id == self.id()
            || silent_ms.is_some_and(|ms| ms <= self.ctx.config.timings.move_lease_ms)
        {
            return refuse(format!(
                "this is a copy of {id}, whose original is running; stop one of the two"
            ));
        }
        // Also when it is out already: only a change that ends shows that no other one is half done.
        self.expel(id).await.map_err(|error| not_changed(&error))?;
        tracing::warn!(%id, "a node on a restored copy is taken out of Raft; it comes back as a learner");
        self.raft.confirm_leadership().await.map_err(unconfirmed)
    }

    /// This node has applied its own registration, and so all that the original had confirmed.
    pub(super) async fn caught_up(&self) {
        if self.part.get() != Part::Learning {
            return;
        }
        let root = self.ctx.config.data_dir.clone();
        let removed = glommio::executor().spawn_blocking(move || drop_set_aside(&root));
        if let Err(error) = removed.await {
            return self.fail(ControlError::Raft(error.to_string()));
        }
        self.part.set(Part::Whole);
        self.raft.stand_for_election();
    }
}
