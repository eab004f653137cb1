//! Keeps entries out of the Raft log that a member could not read, or could not go back with.
//!
//! An older release stops at an entry that it does not know, even if applying it would only refuse
//! it. So the leader must decide before it appends. A finalisation waits until every earlier entry
//! is applied, and no registration may be proposed until it is appended. Otherwise a node that has
//! just gone back could get into the log in between.

use crate::ControlCore;
use futures::future::Either;
use narad_base::limits::RAFT_APPLY_TIMEOUT_MS;
use narad_base::messages::ProposeError;
use narad_core::meta::{Command, Refusal};
use narad_core::release::Release;
use std::time::Duration;
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};

/// What a proposal holds until it is answered.
type VersionsGuard<'a> = Option<Either<RwLockReadGuard<'a, ()>, RwLockWriteGuard<'a, ()>>>;

impl ControlCore {
    /// Returns the refusal of a command that must not enter the log, if it is one.
    pub(super) async fn guard_way_back(
        &self,
        command: &Command,
    ) -> Result<(VersionsGuard<'_>, Option<Refusal>), ProposeError> {
        match command {
            Command::Register { .. } => Ok((
                Some(Either::Left(self.finalization_lock.read().await)),
                None,
            )),
            Command::Finalize { release } => {
                let guard = self.finalization_lock.write().await;
                self.apply_whole_log().await?;
                Ok((Some(Either::Right(guard)), self.refuse_finalizing(*release)))
            }
            _ => {
                let needed = self.state().finalization_needed_for(command);
                let refusal = needed.map(|release| Refusal::Conflict {
                    detail: format!("this waits until the upgrade to {release} is finalised"),
                });
                Ok((None, refusal))
            }
        }
    }

    /// A barrier alone would miss a registration that is not committed yet, and whose proposer has
    /// given up.
    pub(super) async fn apply_whole_log(&self) -> Result<(), ProposeError> {
        let term = self.raft.status().term;
        self.read_index_as_leader().await?;

        let last_index = self.raft.status().last_log.unwrap_or(0);
        let timeout = Duration::from_millis(RAFT_APPLY_TIMEOUT_MS);
        let applied = self.raft.wait_applied(last_index, timeout).await;
        applied.map_err(|error| self.map_barrier_error(error))?;

        // Another leader may have registered nodes meanwhile.
        if self.raft.status().term != term {
            let leader = self.leader();
            return Err(ProposeError::NotLeader { leader });
        }
        Ok(())
    }

    fn refuse_finalizing(&self, release: Release) -> Option<Refusal> {
        let state = self.state();

        // A founder is a voter before it has registered its version.
        let voters = self.raft_group_members().voters;
        if let Some(founder) = voters.iter().find(|id| !state.members.contains_key(*id)) {
            let detail = format!("the upgrade is not finalised: {founder} has not started yet");
            return Some(Refusal::Conflict { detail });
        }
        state.check_can_finalize(release).err()
    }
}
