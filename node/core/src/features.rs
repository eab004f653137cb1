//! Feature gates for rolling upgrades: a new format is written only once every member can read it.
//!
//! A member's features follow from the version that it registers, which every release stores and
//! passes on. So a new feature comes with a new version of the workspace.
//!
//! A feature that stores something also waits until the upgrade is finalised, so that every node
//! can go back until then.
//!
//! Invariants: an unparsable version supports no feature; a dead member counts too, since it may
//! come back.

use crate::release::Release;

/// A change to the format of metadata, manifests or moved files, which older releases cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Support for users in the metadata, and consuming from one partition.
    Access,
    /// Manifests carry the ranges acked above the frontier.
    AckedRanges,
    /// Manifests carry the times at which segments were stored, and members report their clocks.
    StoredTimes,
    /// Creating a topic while avoiding nodes with full disks:
    /// [`crate::meta::Command::CreateTopicAvoiding`].
    PlacementByRoom,
    /// Support for child topics, their fan-out cursors, and adding partitions to a topic.
    FanOut,
    /// Altering a topic whose dead-letter topic was deleted:
    /// [`crate::meta::Command::AlterWithoutDeadLetter`].
    AlterWithoutDeadLetter,
    /// Leases move with their partition, and topics may have a retry backoff.
    DeliveryState,
    /// Quotas of users and topics, and keeping the names of deleted users.
    Quotas,
    /// Records with headers, a due time or a dedup id, in segments of format 2; the reasons of
    /// nacks; ordered topics.
    Extras,
    /// Support for topics that are paused, delete what is acked or only feed children; purge; the
    /// holders of leases.
    QueueCommands,
    /// Support for SQS queue attributes ([`crate::meta::SqsQueueMetadata`]) and access keys.
    Sqs,
    /// Redrives with a [`crate::redrive::RedriveProgressReport`], also of topics that are no queues
    /// of SQS.
    Redrives,
    /// Support for postponing, rejecting and cancelling jobs, dedup ids that last until their job
    /// is done, and purges that free dedup ids.
    JobControl,
    /// Segments of format 3, which hold only the unfinished records of a log's front.
    Compaction,
    /// Topics with a `max_rate`.
    MaxRate,
    /// Claims of single dead letters at their owners.
    RedriveOne,
    /// Forgetting a node while avoiding heirs whose disks are full or hang.
    HeirsByRoom,
    /// Owners list jobs of any state and the newest first, and tell their details.
    JobSearch,
    /// The metadata keeps where the salvage of a forgotten node's old copies begins, and a move's
    /// target salvages what it has copied from such a node.
    SalvagePoints,
    /// The metadata keeps who votes in the place of an absent voter.
    LentVotes,
    /// Owners report the rates of their partitions, and new partitions are spread by topic.
    LoadSpreading,
    /// A probe of the copy rate ends early if it hurts clients.
    ShortProbes,
    /// Several nodes begin or cancel their drains in one step:
    /// [`crate::meta::Command::SetDrainingTogether`].
    JointDrains,
    /// Ending the time in which nodes can go back: [`crate::meta::Command::Finalize`].
    Finalization,
    /// Owners report the bytes that their partitions write.
    WrittenBytes,
    /// Periodic jobs: [`crate::meta::Schedule`].
    Schedules,
    /// Topics with `replace_waiting`.
    ReplaceWaiting,
    /// Topics with `fair` or `key_max_leases`.
    FairKeys,
    /// Owners of a fair topic keep a consume's ceiling, and tell their level: [`crate::turns`].
    SharedTurns,
    /// Owners list their largest keys, and purge one key.
    KeyCommands,
}

impl Feature {
    /// Every feature, with the name that operators see and the first version that supports it.
    const ALL: [(Self, &str, [u32; 3]); 30] = [
        (Self::AckedRanges, "acked_ranges", [0, 2, 0]),
        (Self::StoredTimes, "stored_times", [0, 2, 0]),
        (Self::PlacementByRoom, "placement_by_room", [0, 2, 0]),
        (Self::FanOut, "fan_out", [0, 3, 0]),
        (Self::Access, "access", [0, 3, 0]),
        (
            Self::AlterWithoutDeadLetter,
            "alter_without_dead_letter",
            [0, 4, 0],
        ),
        (Self::DeliveryState, "delivery_state", [0, 5, 0]),
        (Self::Quotas, "quotas", [0, 5, 0]),
        (Self::Extras, "headers_and_delays", [0, 6, 0]),
        (Self::QueueCommands, "queue_orders", [0, 7, 0]),
        (Self::Sqs, "sqs", [0, 8, 0]),
        (Self::Redrives, "redrives", [0, 11, 0]),
        (Self::JobControl, "job_control", [0, 12, 0]),
        (Self::Compaction, "compaction", [0, 12, 0]),
        (Self::MaxRate, "max_rate", [0, 16, 0]),
        (Self::RedriveOne, "redrive_one", [0, 16, 0]),
        (Self::HeirsByRoom, "heirs_by_room", [0, 17, 0]),
        (Self::JobSearch, "job_search", [0, 17, 0]),
        (Self::SalvagePoints, "salvage_points", [0, 18, 0]),
        (Self::LentVotes, "lent_votes", [0, 18, 0]),
        (Self::LoadSpreading, "load_spreading", [0, 19, 0]),
        (Self::ShortProbes, "short_probes", [0, 19, 0]),
        (Self::JointDrains, "joint_drains", [0, 19, 0]),
        (Self::Finalization, "finalization", [0, 20, 0]),
        (Self::WrittenBytes, "written_bytes", [0, 20, 0]),
        (Self::Schedules, "schedules", [0, 20, 0]),
        (Self::ReplaceWaiting, "replace_waiting", [0, 20, 0]),
        (Self::FairKeys, "fair_keys", [0, 20, 0]),
        (Self::SharedTurns, "shared_turns", [0, 21, 0]),
        (Self::KeyCommands, "key_commands", [0, 21, 0]),
    ];

    /// Whether using the feature leaves something on a disk that earlier releases cannot read.
    const fn is_stored(self) -> bool {
        match self {
            Self::Access
            | Self::AckedRanges
            | Self::StoredTimes
            | Self::PlacementByRoom
            | Self::FanOut
            | Self::AlterWithoutDeadLetter
            | Self::DeliveryState
            | Self::Quotas
            | Self::Extras
            | Self::QueueCommands
            | Self::Sqs
            | Self::Redrives
            | Self::JobControl
            | Self::Compaction
            | Self::MaxRate
            | Self::HeirsByRoom
            | Self::SalvagePoints
            | Self::LentVotes
            | Self::LoadSpreading
            | Self::JointDrains
            | Self::Schedules
            | Self::ReplaceWaiting
            | Self::FairKeys => true,
            Self::RedriveOne
            | Self::JobSearch
            | Self::ShortProbes
            | Self::WrittenBytes
            | Self::SharedTurns
            | Self::KeyCommands => false,
            // It is stored, but cannot wait for itself.
            Self::Finalization => false,
        }
    }

    /// The first release that supports the feature.
    pub fn since(self) -> Release {
        let row = Self::ALL.iter().find(|(feature, ..)| *feature == self);
        Release(row.expect("every feature has a row").2)
    }

    /// Whether the feature must not be used while nodes may go back to `oldest`.
    pub fn awaits_finalization(self, oldest: Release) -> bool {
        self.is_stored() && self.since() > oldest
    }

    /// The names of the features that must not be used while nodes may go back to `oldest`.
    pub fn names_awaiting_finalization(oldest: Release) -> impl Iterator<Item = &'static str> {
        Self::ALL
            .into_iter()
            .filter(move |(feature, ..)| feature.awaits_finalization(oldest))
            .map(|(_, name, _)| name)
    }

    /// The features that a version does not support, with their names.
    pub fn unsupported_by_version(
        version: &str,
    ) -> impl Iterator<Item = (Self, &'static str)> + use<> {
        let release = Release::of_version(version);
        Self::ALL
            .into_iter()
            .filter(move |(_, _, since)| release < Release(*since))
            .map(|(feature, name, _)| (feature, name))
    }

    /// Whether a version supports this feature.
    pub fn is_supported_by_version(self, version: &str) -> bool {
        Self::unsupported_by_version(version).all(|(unknown, _)| unknown != self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_release_knows_every_feature_and_the_first_none() {
        for version in [env!("CARGO_PKG_VERSION"), "0.100.0", "99.0.0-rc.1"] {
            assert_eq!(
                Feature::unsupported_by_version(version).count(),
                0,
                "{version}"
            );
        }
        for version in ["0.1.0", "", "x.9.9"] {
            assert_eq!(
                Feature::unsupported_by_version(version).count(),
                Feature::ALL.len(),
                "{version}"
            );
        }
    }
}
