//! Asks what a topic holds before a change of settings that could lose its unfinished jobs.
//!
//! Invariants: a harmless change asks no other member, so it works while some are down.

use super::Api;
use super::queues::UnreachedNodes;
use narad_base::faults;
use narad_base::lookup::topic_in_local_metadata;
use narad_core::job_loss::{RiskyChange, may_lose_jobs};
use narad_core::meta::{Setting, TopicSettings};
use narad_shard::upkeep::describe::StatsFrom;
use narad_wire::error::WireFault;

impl Api {
    /// Fails if giving the settings in `change` these values would lose unfinished jobs.
    pub(super) async fn refuse_to_lose_jobs(
        &self,
        name: &str,
        settings: &TopicSettings,
        change: &[Setting],
    ) -> Result<(), WireFault> {
        if !may_lose_jobs(settings, change) {
            return Ok(());
        }

        // This node may not know yet that a retention was raised, and would see no change.
        self.ctx().raft_read_barrier().await?;
        self.may_still_change(name)?;
        let topic = topic_in_local_metadata(&self.ctx().applied_metadata(), name)?;
        let Some(risk) = RiskyChange::of(&topic.settings, settings, change) else {
            return Ok(());
        };

        // The WALs come first, so that a job on its way to its partition is seen in one of them.
        let mut unreached = UnreachedNodes::default();
        let mut undispatched = 0;
        if risk.ends_consuming() {
            let wait = false;
            let counting = self.ask_ingress_wals(&topic, wait, None, &mut unreached);
            undispatched = counting.await.records;
        }

        let mut view = self
            .describe_topics(&[topic.id], risk.retention(), StatsFrom::AllMembers)
            .await
            .pop()
            .ok_or_else(|| faults::unknown_topic(name))?;
        view.undispatched = view.undispatched.max(undispatched);
        view.check_keeps_jobs(risk, unreached.into_views().len())
    }
}
