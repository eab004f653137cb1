//! Lists running and recently finished partition moves, and starts or cancels manual ones.
//!
//! Invariants: a move is shown even when its target cannot be asked, from the metadata alone; an
//! operator's move names the state it was decided on, so that it cannot undo what happened since.

use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::faults::refusal;
use narad_base::lookup::topic_in_local_metadata;
use narad_base::messages::MoverStatusRequest;
use narad_core::access::Operation;
use narad_core::ids::{MoveId, NodeId, PartitionIndex, PartitionKey};
use narad_core::meta::{Assignment, Command, MemberStatus, MetaState, Refusal, Reply};
use narad_shard::Shard;
use narad_shard::peers;
use narad_wire::build_view;
use narad_wire::client::{MoveView, MovesView};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::cold;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Running and latest finished moves whose target is this node.
pub(crate) async fn inbound_moves(ctx: &NodeContext) -> MovesView {
    let (moves, finished) = ctx
        .mover
        .send_and_await_reply(|answer| MoverStatusRequest::Moves { answer })
        .await
        .unwrap_or_default();
    MovesView::new(moves, finished)
}

/// The moves of the whole cluster: every living node is asked for those into it.
async fn all(shard: &Rc<Shard>) -> MovesView {
    let state = shard.ctx.applied_metadata();
    let requests = state.members.values().map(|member| async move {
        if member.id == shard.ctx.id {
            return Ok(inbound_moves(&shard.ctx).await);
        }
        if member.status == MemberStatus::Dead {
            return Err((&member.id, "the target is dead".to_owned()));
        }
        let timeout = Duration::from_millis(shard.ctx.lateness().statistics_ms());
        peers::fetch_inbound_moves(&shard.pool, member, timeout)
            .await
            .map_err(|error| (&member.id, format!("the target cannot be called: {error}")))
    });

    let mut all = MovesView::default();
    let mut unasked = BTreeMap::new();
    for answer in cold::join_all(requests).await {
        match answer {
            Ok(view) => {
                all.moves.extend(view.moves);
                all.finished.extend(view.finished);
            }
            Err((id, why)) => _ = unasked.insert(id, why),
        }
    }
    add_unreported_moves(&state, &unasked, &mut all);

    all.moves
        .sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    all.finished.sort_by_key(|view| view.move_id);
    // A large move ends long after the small ones that began with it. A target of 0.21.0 does not
    // say when, which leaves only the order of the starts.
    if all.finished.iter().all(|view| view.ended_at_ms > 0) {
        all.finished.sort_by_key(|view| view.ended_at_ms);
    }
    all
}

/// Adds moves that are in the metadata but whose target did not report them: it is dead,
/// unreachable or has not begun.
fn add_unreported_moves(
    state: &MetaState,
    unasked: &BTreeMap<&NodeId, String>,
    all: &mut MovesView,
) {
    let reported_ids: HashSet<u64> = all.moves.iter().map(|view| view.move_id).collect();
    for (key, assignment) in state.moving_partitions() {
        let Some(target) = &assignment.target else {
            continue;
        };
        if reported_ids.contains(&target.move_id.0) {
            continue;
        }

        let unreported = build_view!(MoveView {
            topic: state
                .topics
                .get(&key.topic)
                .map_or_else(String::new, |topic| topic.name.0.clone()),
            partition: key.partition.0,
            source: assignment.owner.0.clone(),
            target: target.node.0.clone(),
            move_id: target.move_id.0,
            handoff_id: target.handoff.map_or(0, |id| id.0),
            phase: "waiting".into(),
            manual: target.manual,
            last_error: match unasked.get(&target.node) {
                Some(why) => why.clone(),
                None => "the target has not reported on it yet".into(),
            },
        });
        all.moves.push(unreported);
    }
}

struct NamedPartition {
    state: Arc<MetaState>,
    key: PartitionKey,
    assignment: Assignment,
}

/// Looks up the partition that an operator names, after a Raft read barrier.
async fn look_up_partition(
    ctx: &NodeContext,
    topic: &str,
    partition: u32,
) -> Result<NamedPartition, WireFault> {
    ctx.raft_read_barrier().await?;
    let state = ctx.applied_metadata();
    let found = topic_in_local_metadata(&state, topic)?;
    let index = PartitionIndex(partition);
    let assignment = found
        .partitions
        .get(partition as usize)
        .cloned()
        .ok_or_else(|| faults::unknown_partition(topic, index, found.partitions.len()))?;
    Ok(NamedPartition {
        key: PartitionKey {
            topic: found.id,
            partition: index,
        },
        state,
        assignment,
    })
}

/// Refuses what the metadata would refuse for certain, without an entry in the Raft log.
fn check_move_may_begin(
    partition: &NamedPartition,
    topic: &str,
    target: &NodeId,
) -> Result<(), WireFault> {
    let NamedPartition {
        state,
        key,
        assignment,
    } = partition;
    let refuse = |refusal| Err(refusal::refusal_to_wire_fault(&refusal));

    if state.removed.contains_key(target) {
        return refuse(Refusal::MemberRemoved);
    }
    if !state.members.contains_key(target) {
        let mut fault = refusal::refusal_to_wire_fault(&Refusal::UnknownMember);
        fault.message = format!("{}: {:?}", fault.message, target.as_str());
        return Err(fault);
    }

    if *target == assignment.owner {
        let fault = refusal::refusal_to_wire_fault(&Refusal::TargetIsOwner);
        return Err(match &assignment.target {
            None => fault,
            Some(running_move) => fault.hint(format!(
                "it is moving to {}: narad cluster cancel-move {topic}/{} makes it stay",
                running_move.node, key.partition
            )),
        });
    }

    if !state.is_alive(&assignment.owner) {
        return refuse(Refusal::OwnerDead);
    }
    if !state.can_receive_partitions(target) {
        let (status, hint) = match state.is_alive(target) {
            true => (
                "draining",
                "choose another node, or cancel its decommission",
            ),
            false => ("marked dead", "choose another node, or start it again"),
        };
        let message = format!("{target} is {status} and cannot receive partitions");
        let fault = refusal::refusal_to_wire_fault(&Refusal::CannotReceive).hint(hint);
        return Err(WireFault { message, ..fault });
    }

    Ok(())
}

/// The error for a command that lost a race with the planner, a finishing move or another operator.
/// `None` for other refusals.
fn lost_race_error(
    state: &MetaState,
    topic: &str,
    key: PartitionKey,
    refusal: &Refusal,
) -> Option<WireFault> {
    let has_lost_race = matches!(
        refusal,
        Refusal::NotOwner { .. } | Refusal::OtherMove { .. } | Refusal::ChangedSince { .. }
    );
    let assignment = state.assignment(key).filter(|_| has_lost_race)?;

    let location = match &assignment.target {
        None => format!("it is on {} now", assignment.owner),
        Some(target) => format!(
            "it is on {} now and moves to {}",
            assignment.owner, target.node
        ),
    };
    let detail = Refusal::ChangedSince {
        changed: assignment.changed,
    };

    Some(
        WireFault::new(
            ErrorCode::Refused,
            format!(
                "{topic}/{} was changed while this command ran: {location}",
                key.partition
            ),
        )
        .hint("repeat the command if it is still wanted; pause rebalancing to keep the planner off")
        .detail(serde_json::to_string(&detail).unwrap_or_default()),
    )
}

impl super::Api {
    /// Running and latest finished moves.
    pub(crate) async fn list_partition_moves(&self) -> Result<MovesView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        Ok(self.redact_moves(all(self.shard()).await))
    }

    /// Starts a move by hand.
    pub(crate) async fn move_partition(
        &self,
        topic: &str,
        partition: u32,
        target: NodeId,
    ) -> Result<MoveId, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        let ctx = self.ctx();
        let named = look_up_partition(ctx, topic, partition).await?;
        check_move_may_begin(&named, topic, &target)?;

        // A new move would replace the running one, so a script that repeats its order until the
        // partition has arrived could keep it from ever arriving.
        if let Some(running) = &named.assignment.target
            && running.manual
            && running.node == target
        {
            return Ok(running.move_id);
        }

        let command = Command::SetTarget {
            key: named.key,
            owner: named.assignment.owner.clone(),
            epoch: named.assignment.epoch,
            replaces: named
                .assignment
                .target
                .as_ref()
                .map(|running_move| running_move.move_id),
            seen: named.state.applied,
            target,
            manual: true,
        };

        match self.propose(command).await? {
            Reply::Done { index } => Ok(MoveId(index.0)),
            Reply::Refused { refusal } => {
                Err(
                    lost_race_error(&ctx.applied_metadata(), topic, named.key, &refusal)
                        .unwrap_or_else(|| refusal::refusal_to_wire_fault(&refusal)),
                )
            }
        }
    }

    /// Ends a running move without changing the owner. A recorded handoff is cancelled first.
    pub(crate) async fn cancel_move(&self, topic: &str, partition: u32) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        let ctx = self.ctx();
        let named = look_up_partition(ctx, topic, partition).await?;
        let key = named.key;
        let Some(target) = named.assignment.target else {
            return Err(WireFault::new(
                ErrorCode::Refused,
                format!("no move of {topic}/{partition} is running"),
            )
            .hint("see narad cluster moves"));
        };

        if let Some(handoff_id) = target.handoff {
            let command = Command::CancelHandoff { key, handoff_id };
            // A refusal means that the handoff has already ended. The next command's result shows
            // how.
            self.propose(command).await?;
        }

        let command = Command::ClearTarget {
            key,
            move_id: target.move_id,
            no_room: false,
        };
        self.change(command).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{Epoch, NodeIncarnation, RaftIndex, TopicName};
    use narad_core::meta::TopicSettings;

    fn state() -> (MetaState, PartitionKey) {
        let mut state = MetaState::default();
        let mut at = 0;
        let mut apply = |command: Command| {
            at += 1;
            let reply = state.apply(RaftIndex(at), &command);
            assert!(
                matches!(reply, Reply::Done { .. }),
                "{command:?}: {reply:?}"
            );
        };

        for id in ["n1", "n2"] {
            apply(Command::Register {
                id: NodeId(id.into()),
                addr: format!("{id}:1"),
                bulk_addr: format!("{id}:2"),
                http_addr: String::new(),
                incarnation: NodeIncarnation(1),
                disk: 1,
                shards: 1,
                version: "test".into(),
            });
        }
        apply(Command::CreateTopic {
            name: TopicName("orders".into()),
            partitions: 1,
            parent: None,
            settings: TopicSettings::default(),
        });

        let (key, _) = state.assignments().next().expect("a partition");
        (state, key)
    }

    #[test]
    fn whatever_was_faster_is_told_in_one_way_with_where_the_partition_is() {
        let (mut state, key) = state();
        let now = state.assignment(key).expect("it is there").clone();
        let target = NodeId(if now.owner.0 == "n1" { "n2" } else { "n1" }.into());
        let reply = state.apply(
            RaftIndex(9),
            &Command::SetTarget {
                key,
                owner: now.owner.clone(),
                epoch: now.epoch,
                replaces: None,
                seen: state.applied,
                target: target.clone(),
                manual: false,
            },
        );
        assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");

        let faster = [
            Refusal::NotOwner {
                owner: target.clone(),
                epoch: Epoch(2),
            },
            Refusal::OtherMove {
                current: Some(MoveId(9)),
            },
            Refusal::ChangedSince {
                changed: RaftIndex(9),
            },
        ];

        for refusal in faster {
            let fault = lost_race_error(&state, "orders", key, &refusal).expect("it was faster");
            assert_eq!(fault.code, ErrorCode::Refused, "{refusal:?}");
            assert!(fault.detail.contains("changed_since"), "{}", fault.detail);
            let place = format!("on {} now and moves to {target}", now.owner);
            assert!(fault.message.contains(&place), "{}", fault.message);
            assert!(fault.hint.contains("repeat the command"), "{}", fault.hint);
        }

        // What has another reason keeps its own words.
        for refusal in [Refusal::CannotReceive, Refusal::HandoffRecorded] {
            assert_eq!(lost_race_error(&state, "orders", key, &refusal), None);
        }
    }
}
