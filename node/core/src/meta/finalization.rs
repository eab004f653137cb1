//! Finalising an upgrade, which ends the time in which nodes can go back.
//!
//! An older release stops at any entry or field that it does not know. So nothing records that an
//! upgrade has begun; only its end is recorded. Until then, the features that store something new
//! are held back, and every disk stays readable for the release before.
//!
//! Invariants: only an operator's or a user's request finalises, and only one that would succeed; a
//! finalisation is never undone; no member is older than the finalised release.

use super::apply::{ApplyResult, bad_settings_refusal};
use super::users::{AccessChange, Grant};
use crate::features::Feature;
use crate::ids::RaftIndex;
use crate::meta::{Command, Member, MetaState, Refusal, Reply, Setting};
use crate::release::Release;
use alloc::format;
use alloc::vec::Vec;

impl MetaState {
    /// The oldest release that can read all that the cluster has stored.
    pub fn oldest_allowed_release(&self) -> Release {
        self.oldest_release.unwrap_or(Release::BEFORE_FINALIZATION)
    }

    /// The newest release among the members.
    pub fn newest_release(&self) -> Option<Release> {
        self.members.values().map(|member| member.release()).max()
    }

    /// Whether a feature must not be used before the upgrade is finalised.
    pub fn awaits_finalization(&self, feature: Feature) -> bool {
        feature.awaits_finalization(self.oldest_allowed_release())
    }

    /// Checks that no member is older than `release`, or too old to read the command. A dead
    /// member counts too: the new release may be why it is down, or it may have gone back already.
    ///
    /// # Errors
    /// A refusal that names those members.
    pub fn check_can_finalize(&self, release: Release) -> Result<(), Refusal> {
        let needed = release.max(Feature::Finalization.since());
        if self.oldest_release.is_some_and(|oldest| oldest >= needed) {
            return Ok(());
        }

        let mut holders = Vec::new();
        for (id, member) in &self.members {
            let version = &member.version;
            if member.release() < needed {
                holders.push(format!("{id} ({version})"));
            } else if !self.is_alive(id) {
                holders.push(format!("{id} (dead)"));
            }
        }
        if holders.is_empty() {
            return Ok(());
        }

        let names = holders.join(", ");
        Err(Refusal::Conflict {
            detail: format!("the upgrade to {needed} is not finalised: it is held back by {names}"),
        })
    }

    /// The release that must be finalised before `command` may enter the log, if any.
    pub fn finalization_needed_for(&self, command: &Command) -> Option<Release> {
        let features = command.features().into_iter();
        let waiting = features.filter(|feature| self.awaits_finalization(*feature));
        waiting.map(Feature::since).max()
    }

    /// Tries all commands of one request, in their order, on a copy that is finalised as far as
    /// they need. A request that is refused must neither cost the way back, nor be done in part.
    ///
    /// # Errors
    /// The first refusal that the commands would get.
    pub fn try_request(&self, commands: &[Command]) -> Result<(), Refusal> {
        let mut copy = self.clone();

        for command in commands {
            let needed = copy.finalization_needed_for(command);
            copy.oldest_release = copy.oldest_release.max(needed);

            if let Reply::Refused { refusal } = copy.apply(RaftIndex(copy.applied.0 + 1), command) {
                return Err(refusal);
            }
        }
        Ok(())
    }

    pub(super) fn finalize(&mut self, index: RaftIndex, release: Release) -> ApplyResult {
        self.check_can_finalize(release)?;

        self.oldest_release = Some(release.max(self.oldest_allowed_release()));
        Ok(index)
    }

    /// Refuses a node whose release is older than the finalised one.
    pub(super) fn check_not_finalized_against(&self, member: &Member) -> Result<(), Refusal> {
        match self.oldest_release {
            Some(oldest) if member.release() < oldest => Err(bad_settings_refusal(format!(
                "this cluster's upgrade to {oldest} is finalised, so release {} cannot run in it; upgrade the node",
                member.version
            ))),
            _ => Ok(()),
        }
    }
}

impl Command {
    /// The features of this command that may have to wait for a finalisation. Every command is
    /// named, so that a new one cannot slip through.
    fn features(&self) -> Vec<Feature> {
        match self {
            Self::CreateTopic { settings, .. }
            | Self::CreateTopicAvoiding { settings, .. }
            | Self::CreateChild { settings, .. } => {
                settings.chosen().filter_map(Setting::feature).collect()
            }
            Self::SetTopicSettings {
                settings, change, ..
            }
            | Self::AlterWithoutDeadLetter {
                settings, change, ..
            } => {
                let named = settings.chosen().chain(change.iter().copied());
                named.filter_map(Setting::feature).collect()
            }
            Self::WithinQuota { change, .. } | Self::WithQueue { change, .. } => change.features(),
            Self::SetSchedule { .. }
            | Self::DeleteSchedule { .. }
            | Self::PauseSchedule { .. }
            | Self::ClaimRuns { .. }
            | Self::CloseRuns { .. } => Vec::from([Feature::Schedules]),
            Self::ChangeAccess { change, .. } => change.features(),
            // None of these waits for a finalisation.
            Self::Register { .. }
            | Self::MarkDead { .. }
            | Self::MarkAlive { .. }
            | Self::SetDraining { .. }
            | Self::SetDrainingTogether { .. }
            | Self::RemoveMember { .. }
            | Self::ForgetMember { .. }
            | Self::SetLentVotes { .. }
            | Self::AttachChild { .. }
            | Self::DetachChild { .. }
            | Self::GrowTopic { .. }
            | Self::DeleteTopic { .. }
            | Self::MarkOpened { .. }
            | Self::SetTarget { .. }
            | Self::ClearTarget { .. }
            | Self::BeginHandoff { .. }
            | Self::CancelHandoff { .. }
            | Self::CompleteMove { .. }
            | Self::ForcePromote { .. }
            | Self::MarkReclaimed { .. }
            | Self::SetThrottle { .. }
            | Self::SetAtQuota { .. }
            | Self::AllowExtras
            | Self::AllowCompaction
            | Self::Finalize { .. }
            | Self::ForgetIds { .. }
            | Self::SetRebalancePaused { .. }
            | Self::IdentifyCluster { .. }
            | Self::Recovered { .. } => Vec::new(),
        }
    }
}

impl AccessChange {
    /// A grant that is revoked counts too, since the log keeps the command even if it is refused.
    fn features(&self) -> Vec<Feature> {
        match self {
            Self::Add { grants, .. } => grants.iter().filter_map(Grant::feature).collect(),
            Self::Grants { revoke, grant } => {
                let named = revoke.iter().flatten().chain(grant);
                named.filter_map(Grant::feature).collect()
            }
            Self::Secret { .. }
            | Self::Quota { .. }
            | Self::Delete
            | Self::Retire
            | Self::Created { .. } => Vec::new(),
        }
    }
}
