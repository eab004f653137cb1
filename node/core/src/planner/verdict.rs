//! The leader's verdict on a command that places partitions, which keeps them off disks that cannot
//! store.
//!
//! Invariants: the leader decides from heartbeats, and writes its decision into the command. No
//! guard of the metadata knows of disks, so nodes of all releases apply a command alike. A
//! partition moves only to a disk in good condition. One that must go somewhere goes to the best
//! disks that there are.

use super::disks::{DiskCondition, ReportedDiskUsage};
use super::view::PlacementModel;
use crate::ids::{NodeId, PartitionKey};
use crate::meta::{Command, MetaState, Refusal};
use alloc::boxed::Box;
use alloc::vec::Vec;

/// What the leader does with a command, given the disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementVerdict {
    /// Propose the command as it is.
    Propose,
    /// Propose this instead, which says how to choose the owners.
    ProposeInstead(Box<Command>),
    /// Refuse the command.
    Refuse(Refusal),
    /// Every node that could take the partitions hangs. The command may be tried again.
    AllDisksHang,
}

/// Whether a command gives partitions to nodes, so that the leader must ask [`judge_placement`]
/// first.
pub fn places_partitions(command: &Command) -> bool {
    match command {
        Command::WithinQuota { change, .. } | Command::WithQueue { change, .. } => {
            places_partitions(change)
        }
        Command::CreateTopic { .. }
        | Command::CreateTopicAvoiding { .. }
        | Command::CreateChild { .. }
        | Command::GrowTopic { .. }
        | Command::ForgetMember { .. }
        | Command::SetTarget { .. } => true,
        _ => false,
    }
}

/// Judges a command that [`places_partitions`].
pub fn judge_placement(
    state: &MetaState,
    disks: ReportedDiskUsage<'_>,
    command: &Command,
) -> PlacementVerdict {
    if let Command::SetTarget {
        key,
        target,
        manual,
        ..
    } = command
    {
        // The planner has counted the room for its own moves, but its plan may be older than the
        // reports.
        let is_in_doubt = *manual || disks.condition(target) != DiskCondition::Good;
        if is_in_doubt && let Some(refusal) = refuse_unfit_target(state, disks, *key, target) {
            return PlacementVerdict::Refuse(refusal);
        }
        return PlacementVerdict::Propose;
    }

    // Any other command picks its owners when it is applied, so it is told to avoid the nodes whose
    // disks are worse than the best.
    let members = state.members.keys();
    let receivers = members.filter(|id| state.can_receive_partitions(id));
    let best_condition = receivers.clone().map(|id| disks.condition(id)).min();
    if best_condition == Some(DiskCondition::Hung) {
        return PlacementVerdict::AllDisksHang;
    }

    let worse_receivers = receivers.filter(|id| Some(disks.condition(id)) > best_condition);
    let avoided: Vec<NodeId> = worse_receivers.cloned().collect();

    let mut command = Box::new(command.clone());
    write_rules(&mut command, avoided);
    PlacementVerdict::ProposeInstead(command)
}

/// Writes the nodes to avoid and the rule of placement into a command.
fn write_rules(command: &mut Command, avoided: Vec<NodeId>) {
    match command {
        Command::WithinQuota { change, .. } | Command::WithQueue { change, .. } => {
            write_rules(change, avoided);
        }
        Command::CreateTopic {
            name,
            partitions,
            parent,
            settings,
        } => {
            *command = Command::CreateTopicAvoiding {
                name: name.clone(),
                partitions: *partitions,
                parent: parent.clone(),
                settings: settings.clone(),
                full: avoided,
                spreads: true,
            };
        }
        Command::CreateTopicAvoiding { full, spreads, .. }
        | Command::CreateChild { full, spreads, .. }
        | Command::GrowTopic { full, spreads, .. } => {
            *full = avoided;
            *spreads = true;
        }
        Command::ForgetMember { full, .. } => *full = avoided,
        _ => {}
    }
}

/// Refuses a move of `key` to `target` if the reports show that it cannot be stored there. Where a
/// report is missing, the target checks its own disk.
pub(super) fn refuse_unfit_target(
    state: &MetaState,
    disks: ReportedDiskUsage<'_>,
    key: PartitionKey,
    target: &NodeId,
) -> Option<Refusal> {
    let assignment = state.assignment(key)?;
    let running = assignment.target.as_ref();
    if running.is_some_and(|running| running.node == *target) {
        // The move already runs, and its space is already counted.
        return None;
    }

    match disks.condition(target) {
        DiskCondition::Hung => Some(Refusal::CannotReceive),
        DiskCondition::NearlyFull | DiskCondition::Full => Some(Refusal::NoRoom {
            needed: disks.sizes.get(&key).copied().unwrap_or(0),
            room: 0,
        }),
        DiskCondition::Good => {
            let view = PlacementModel::new(state, Some(disks));
            let needed = view.partition_size_bytes(key, assignment)?;
            let room = view.free_bytes_by_node_id(target)?;

            (needed > room).then_some(Refusal::NoRoom { needed, room })
        }
    }
}
