//! Turns a topic's description into the refusal of a change that would lose unfinished jobs.

use super::{PartitionView, Retention, TopicView};
use crate::error::{ErrorCode, Subcode, WireFault};
use narad_core::job_loss::{PartitionJobs, RiskyChange, TopicJobs};

fn reported_jobs(partition: &PartitionView, is_previewed: bool) -> Option<PartitionJobs> {
    // A partition that was never written to has no log, and so no preview.
    let lacks_preview = partition.expiring.is_none() && partition.start < partition.hwm;
    if !partition.known || (is_previewed && lacks_preview) {
        return None;
    }

    Some(PartitionJobs {
        unfinished: partition.unfinished(),
        expiring: partition.expiring.unwrap_or_default(),
    })
}

impl TopicView {
    /// Refuses a change that would lose unfinished jobs. The topic must have been described with
    /// the retention of `risk`.
    #[doc(hidden)]
    pub fn check_keeps_jobs(
        &self,
        risk: RiskyChange,
        unreached_nodes: usize,
    ) -> Result<(), WireFault> {
        let is_previewed = risk.retention() != Retention::default();
        let reports = self.partitions.iter();
        let reports = reports.map(|partition| reported_jobs(partition, is_previewed));
        let jobs = TopicJobs {
            partitions: reports.collect(),
            undispatched: self.undispatched,
            unreached_nodes,
        };
        let Some(loss) = risk.loss(&jobs) else {
            return Ok(());
        };

        let cause = match risk.ends_consuming() {
            true => "feed_only",
            false => "this retention",
        };
        let message = format!("with {cause}, topic {} {loss}", self.name);
        Err(WireFault::new(ErrorCode::Refused, message)
            .detail(Subcode::WouldDelete)
            .hint("nothing was changed; let the jobs finish, or set accept_loss"))
    }
}
