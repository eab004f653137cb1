//! What a salvage has done, and why it has not finished.

use narad_core::ids::NodeId;
use narad_core::plural::count_with_noun;
use narad_storage::{StageError, StorageError};
use narad_wire::error::{WireError, WireFault};
use std::collections::BTreeMap;

/// What has become of the records on a removed node's disk.
#[derive(Debug, Default)]
pub struct SalvageReport {
    /// Salvaged records that the cluster has now stored durably.
    pub records: u64,
    /// Records that were dropped because their topic is deleted.
    pub unwanted: u64,
    /// Records that the disk has lost to damage.
    pub damaged: u64,
    /// Records that were left out because a move or promotion had given them to another owner.
    pub carried: u64,
    /// Partial copies of other owners' partitions that were left out.
    pub partial_copies: u64,
    /// The records that stay on the disk because a recovery has lost their topic, by its name.
    pub lost_topics: BTreeMap<String, u64>,
    /// A topic has refused a record for good.
    pub(super) refusal: Option<SalvageError>,
}

impl SalvageReport {
    /// Fails unless the disk has no unfinished job that the cluster lacks.
    pub fn check_complete(self) -> Result<(), SalvageError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }

        if !self.lost_topics.is_empty() {
            let topics = self.lost_topics.iter().map(|(name, count)| {
                format!("{name} ({})", count_with_noun(*count, "record", "records"))
            });
            return Err(SalvageError::LostTopics(Vec::from_iter(topics).join(", ")));
        }

        match self.damaged {
            0 => Ok(()),
            count => Err(SalvageError::Damaged(count)),
        }
    }

    /// Says what was left out because other nodes have it, if anything was.
    pub fn describe_skipped(&self) -> Option<String> {
        let mut parts = Vec::new();
        if self.carried > 0 {
            let records = count_with_noun(self.carried, "record", "records");
            parts.push(format!("{records} that had moved to another owner"));
        }
        if self.partial_copies > 0 {
            let copies = count_with_noun(self.partial_copies, "partial copy", "partial copies");
            parts.push(format!("{copies} of what another node owns"));
        }

        let advice =
            "if that node was restored or has lost its disk since, run narad salvage with --all";
        (!parts.is_empty()).then(|| format!("skipped {}; {advice}", parts.join(" and ")))
    }
}

/// Why a salvage did not finish. The remaining records are still on the disk.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// Reading or writing the local disk failed.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// A partial copy could not be prepared for reading.
    #[error("{0}")]
    Staging(#[from] StageError),
    /// These topics were not deleted, yet the cluster does not have them.
    #[error(
        "keep this disk: it has the only copy of topics that the cluster lost in a restore or a quorum recovery: \
         {0}. Send each to an existing topic with narad salvage DIR --into LOST=TOPIC"
    )]
    LostTopics(String),
    /// So many records could not be read.
    #[error("damage on this disk has destroyed {}; all others were handed over", count_with_noun(*.0, "record", "records"))]
    Damaged(u64),
    /// An `--into` does not fit the disk or the cluster.
    #[error("{0}; nothing was handed over")]
    BadRedirect(String),
    /// The cluster was unreachable or did not accept the records.
    #[error(
        "the cluster did not take the records ({0}); they are still on the disk: once it can be reached, \
         hand them over with narad salvage DIR --server HOST:PORT"
    )]
    Cluster(Box<WireError>),
    /// The cluster has not removed this node.
    #[error(
        "the cluster behind --server has not removed node {node}: it is another cluster, or {node} is still \
         a member of it; nothing was handed over"
    )]
    NotRemoved {
        /// The node whose disk is being salvaged.
        node: NodeId,
    },
    /// The disk belongs to a different cluster than the one that was contacted.
    #[error(
        "the disk of {node} belongs to another cluster than the one behind --server; nothing was handed over"
    )]
    OtherCluster {
        /// The node whose disk is being salvaged.
        node: NodeId,
    },
    /// The cluster has permanently refused a record.
    #[error(
        "a record of topic {topic} is refused for good ({fault}); it and those behind it in its log are still on the disk"
    )]
    Refused {
        /// The topic that refused the salvaged record.
        topic: String,
        /// The error with which the cluster refused the salvaged record.
        fault: Box<WireFault>,
    },
    /// An operating system or internal error.
    #[error("{0}")]
    System(String),
}

impl From<WireError> for SalvageError {
    fn from(error: WireError) -> Self {
        Self::Cluster(Box::new(error))
    }
}
