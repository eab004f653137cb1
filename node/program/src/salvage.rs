//! Salvage: sends the records left on a removed node's disk back to its cluster.
//!
//! Invariants: records are produced like any client's, to their original partition; a record is
//! marked as salvaged only after the cluster has confirmed it durable, and as unwanted only after a
//! leader has confirmed that its topic is deleted; a cluster that neither removed this node nor
//! lost it in a quorum recovery gets nothing, because it may be the wrong cluster; an interrupted
//! salvage resumes from the disk, and may send some records twice.

pub use narad_base::context::SalvageScope;
use narad_base::data_dir::DataDir;
use narad_base::limits::{SALVAGE_GIVE_UP_MS, SALVAGE_RETRY_PAUSE_MS};
use narad_control as control;
use narad_core::ids::{
    AttachEpoch, ClusterId, NodeId, Offset, PartitionIndex, TopicId, WalSeq, WallMs,
};
use narad_core::restore::may_salvage_into_cluster;
use narad_raft::rescue;
use narad_shard::limits::{LOG_SCAN_BATCH_BYTES, LOG_SCAN_BATCH_RECORDS};
use narad_storage::{Log, Options, Record, StorageError, Wal, WalEntry, WalOptions, layout};
use narad_wire::client::{Client, ClientOptions};
use narad_wire::credentials::Credentials;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::Glommio;
use narad_wire::view::{FarewellView, TopicView};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How many records of a removed node's disk were recovered, dropped or lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SalvagedRecordCounts {
    /// Salvaged records that the cluster has now stored durably.
    pub records: u64,
    /// Records that were dropped because their topic is deleted.
    pub unwanted: u64,
    /// Records that the disk has lost to damage.
    pub damaged: u64,
}

impl std::ops::AddAssign for SalvagedRecordCounts {
    fn add_assign(&mut self, other: Self) {
        self.records += other.records;
        self.unwanted += other.unwanted;
        self.damaged += other.damaged;
    }
}

/// Why a salvage did not finish. The remaining records are still on the disk.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// Reading or writing the local disk failed.
    #[error("{0}")]
    Storage(#[from] StorageError),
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
        "the disk of {node} belongs to another cluster than the one behind --server, or to a new one that a node \
         of an older release cannot recognise; nothing was handed over"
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

/// Salvages the records on a stopped node's disk, on a new executor. `dir` is locked against other
/// writers. Blocks until the salvage has finished or failed.
///
/// # Errors
/// [`SalvageError`]; what was not handed over stays on the disk.
pub fn resend_removed_node_records(
    dir: &DataDir,
    servers: Vec<String>,
    credentials: Credentials,
    scope: SalvageScope,
) -> Result<SalvagedRecordCounts, SalvageError> {
    let root = dir.path().to_path_buf();
    let node = dir.node_id().clone();
    let cluster = dir.cluster_id();
    let renamed = dir.is_restored_as_new_cluster();

    let executor = glommio::LocalExecutorBuilder::new(glommio::Placement::Unbound)
        .name("salvage")
        .make()
        .map_err(|error| SalvageError::System(format!("io_uring cannot be used: {error}")))?;
    executor.run(async move {
        narad_storage::prepare_executor(&root).await?;
        let wals = wals(&root)?;

        let client = Client::secure(Glommio, ClientOptions::new(servers), credentials);
        let mut salvage = Salvage {
            client,
            node,
            cluster,
            renamed,
            root: root.clone(),
            topics: None,
        };

        let mut counts = SalvagedRecordCounts::default();
        let mut refusal = None;
        // If one topic refuses a salvaged record, the salvage continues with the other logs.
        let mut add_outcome = |outcome| {
            match outcome {
                Ok(log_counts) => counts += log_counts,
                Err(error @ SalvageError::Refused { .. }) => refusal = Some(error),
                Err(error) => return Err(error),
            }
            Ok(())
        };

        for wal in wals {
            add_outcome(salvage.wal(&wal).await)?;
        }
        if scope == SalvageScope::Everything {
            for scanned in layout::scan(&root).await?.copies {
                add_outcome(salvage.copy(&root, scanned.copy).await)?;
            }
        }
        refusal.map_or(Ok(counts), Err)
    })
}

/// The directories of all ingress WALs.
fn wals(root: &Path) -> Result<Vec<PathBuf>, SalvageError> {
    let shards = match std::fs::read_dir(root.join("shards")) {
        Ok(shards) => shards,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(SalvageError::System(error.to_string())),
    };
    let mut found: Vec<PathBuf> = shards
        .filter_map(Result::ok)
        .map(|entry| entry.path().join("wal"))
        .filter(|path| path.exists())
        .collect();
    found.sort();
    Ok(found)
}

struct Salvage {
    client: Client<Glommio>,
    /// The node that the disk belongs to.
    node: NodeId,
    /// The cluster id stored on the salvaged disk.
    cluster: Option<ClusterId>,
    /// Whether the disk's cluster was restored from another cluster, which has the same node and
    /// topic ids.
    renamed: bool,
    /// The node's data directory.
    root: PathBuf,
    /// The existing topics, as a leader confirmed them after this node had left. Any other topic on
    /// this disk has been deleted. `None` until they are fetched.
    topics: Option<BTreeMap<TopicId, Rc<TopicView>>>,
}

impl Salvage {
    async fn wal(&mut self, dir: &Path) -> Result<SalvagedRecordCounts, SalvageError> {
        let (wal, _) = Wal::open(dir, &WalOptions::default()).await?;
        let mut handed = SalvagedRecordCounts::default();
        let outcome = self.pending(&wal, &mut handed).await;
        // Damage is known only after the WAL has been read.
        handed.damaged = wal.pending().lost;
        // Close even after a failure, so that salvaged records are not sent again.
        wal.close().await?;
        outcome.map(|()| handed)
    }

    /// Hands a WAL's undelivered records to the cluster, and marks them done.
    async fn pending(
        &mut self,
        wal: &Wal,
        counts: &mut SalvagedRecordCounts,
    ) -> Result<(), SalvageError> {
        let mut from = WalSeq(1);
        loop {
            let batch = wal
                .read(from, LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
                .await?;
            let Some((last, _)) = batch.last() else {
                return Ok(());
            };
            from = WalSeq(last.0 + 1);

            let mut groups: BTreeMap<(TopicId, PartitionIndex, bool), Vec<(WalSeq, Record)>> =
                BTreeMap::new();
            for (seq, entry) in batch {
                let WalEntry {
                    topic,
                    partition,
                    pinned,
                    record,
                } = entry;
                let group = groups.entry((topic, partition, pinned)).or_default();
                group.push((seq, record));
            }

            for ((topic, partition, pinned), group) in groups {
                let (seqs, records): (Vec<WalSeq>, Vec<Record>) = group.into_iter().unzip();
                // Unless the WAL entry is pinned to its partition, the cluster may choose another
                // one.
                let named = pinned.then_some(partition);
                *counts += self.hand_over(topic, named, records).await?;
                wal.done(&seqs);
            }
        }
    }

    async fn copy(
        &mut self,
        root: &Path,
        copy: narad_core::ids::CopyId,
    ) -> Result<SalvagedRecordCounts, SalvageError> {
        let (log, _) = Log::open(root, copy, &Options::default()).await?;
        let mut handed = SalvagedRecordCounts::default();
        let outcome = self.unacked(&log, &mut handed).await;
        if log.meta_dirty() {
            log.persist_meta().await?;
        }
        log.close().await?;
        if outcome.is_ok() && handed != SalvagedRecordCounts::default() {
            tracing::info!(%copy, records = handed.records, damaged = handed.damaged, "records handed over");
        }
        outcome.map(|()| handed)
    }

    /// Hands a log's unacked records to the cluster, with those that a child topic still lacks.
    async fn unacked(
        &mut self,
        log: &Log,
        counts: &mut SalvagedRecordCounts,
    ) -> Result<(), SalvageError> {
        log.restore_acked().await;

        let key = log.copy().key;
        let deadline = Instant::now() + Duration::from_millis(SALVAGE_GIVE_UP_MS);
        if log.start() < log.hwm()
            && let Some(topic) = self.topic(key.topic, deadline).await?
        {
            let children = topic.children.iter().map(|child| {
                (
                    TopicId(child.id),
                    AttachEpoch(child.epoch),
                    WallMs(child.owed_since_ms),
                )
            });
            log.unack_for_children(children).await?;
        }

        let mut next_offset: Offset = log.frontier().max(log.start());
        while next_offset < log.hwm() {
            let batch = log
                .read(next_offset, LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
                .await?;
            counts.damaged += batch.skipped;

            let records: Vec<Record> = batch
                .records
                .iter()
                .filter(|(offset, _)| !log.is_acked_ahead(*offset))
                .map(|(_, record)| record.to_record())
                .collect();
            *counts += self
                .hand_over(key.topic, Some(key.partition), records)
                .await?;

            if batch.next <= next_offset {
                return Err(SalvageError::System(format!(
                    "reading {} does not get past {next_offset}",
                    log.copy()
                )));
            }
            next_offset = batch.next;
            // Note the progress in the log, so that another run does not hand these records over
            // again.
            log.set_frontier(next_offset);
            let mut cursors = log.cursors();
            cursors
                .iter_mut()
                .for_each(|cursor| cursor.next = cursor.next.max(next_offset));
            log.set_cursors(cursors);
        }
        Ok(())
    }

    /// Produces salvaged records to the cluster, and retries until each is confirmed durable.
    async fn hand_over(
        &mut self,
        topic: TopicId,
        named: Option<PartitionIndex>,
        mut records: Vec<Record>,
    ) -> Result<SalvagedRecordCounts, SalvageError> {
        let count = records.len() as u64;
        let all_unwanted = SalvagedRecordCounts {
            unwanted: count,
            ..SalvagedRecordCounts::default()
        };

        let deadline = Instant::now() + Duration::from_millis(SALVAGE_GIVE_UP_MS);
        let Some(view) = self.topic(topic, deadline).await? else {
            return Ok(all_unwanted);
        };

        let name = view.name.clone();
        let is_ordered = view.all_settings.ordered;
        records = records
            .into_iter()
            .map(|record| record.salvaged(is_ordered))
            .collect();

        while !records.is_empty() {
            let response = self
                .client
                .produce_salvaged_full(&name, &records, named)
                .await;
            let error = match response {
                Ok(outcomes) => match keep_untaken(&mut records, outcomes) {
                    None => break,
                    Some(fault) => WireError::Fault(fault),
                },
                Err(error) => error,
            };

            if let Some(fault) = error.fault() {
                match fault.code {
                    // The responding node may have stale metadata, so ask a leader whether the
                    // topic is deleted.
                    ErrorCode::UnknownTopic => {
                        self.topics = None;
                        if self.topic(topic, deadline).await?.is_none() {
                            return Ok(all_unwanted);
                        }
                    }
                    // A retry would be refused in the same way.
                    ErrorCode::TooLarge | ErrorCode::Invalid | ErrorCode::UnknownPartition => {
                        let topic = name;
                        let fault = Box::new(fault.clone());
                        return Err(SalvageError::Refused { topic, fault });
                    }
                    _ => {}
                }
            }
            pause(deadline, error).await?;
        }

        Ok(SalvagedRecordCounts {
            records: count,
            ..SalvagedRecordCounts::default()
        })
    }

    async fn topic(
        &mut self,
        topic: TopicId,
        until: Instant,
    ) -> Result<Option<Rc<TopicView>>, SalvageError> {
        loop {
            if let Some(topics) = &self.topics {
                return Ok(topics.get(&topic).cloned());
            }
            match self.farewell().await {
                Ok(view) if !may_salvage_into_cluster(self.cluster, self.renamed, view.cluster) => {
                    let node = self.node.clone();
                    return Err(SalvageError::OtherCluster { node });
                }
                Ok(view) => self.topics = Some(confirmed(&self.node, view)?),
                Err(error) => pause(until, error).await?,
            }
        }
    }

    /// Asks the cluster whether it has removed this node. If not, asks again with the disk's
    /// cluster and recovery ids.
    async fn farewell(&self) -> Result<FarewellView, WireError> {
        let node = self.node.as_str();
        let view = self.client.node_removal_status(node, None).await?;
        let Some(cluster) = self.cluster.filter(|_| !view.removed) else {
            return Ok(view);
        };
        let contents = rescue::contents(&self.root.join("raft"), node).await;
        let contents = contents.map_err(|error| error.to_string());
        match contents.and_then(|found| control::rebuild_metadata_from_log(&found)) {
            Ok(state) => {
                self.client
                    .node_removal_status(node, Some((cluster, state.latest_quorum_recovery())))
                    .await
            }
            Err(error) => {
                tracing::warn!(error, "the metadata on this disk does not name its node");
                Ok(view)
            }
        }
    }
}

/// Returns the cluster's topics, if it confirms that it removed this node or lost it in a quorum
/// recovery.
fn confirmed(
    node: &NodeId,
    view: FarewellView,
) -> Result<BTreeMap<TopicId, Rc<TopicView>>, SalvageError> {
    if !view.removed && !view.lost {
        return Err(SalvageError::NotRemoved { node: node.clone() });
    }
    let topics = view.topics.into_iter();
    Ok(topics
        .map(|topic| (TopicId(topic.id), Rc::new(topic)))
        .collect())
}

/// Sleeps before the salvage's next retry, or fails with `error` once the deadline has passed.
async fn pause(until: Instant, error: WireError) -> Result<(), SalvageError> {
    if Instant::now() >= until {
        return Err(error.into());
    }
    tracing::debug!(%error, "handing records over: tried again");
    glommio::timer::sleep(Duration::from_millis(SALVAGE_RETRY_PAUSE_MS)).await;
    Ok(())
}

/// Keeps the records that were not stored, and returns the first error. A record refused for its
/// timestamp is retried without one.
fn keep_untaken<T>(
    records: &mut Vec<Record>,
    outcomes: Vec<Result<T, WireFault>>,
) -> Option<WireFault> {
    let mut first_fault = None;
    let mut timestamp_fault = None;
    let mut outcomes = outcomes.into_iter();
    records.retain_mut(|record| match outcomes.next() {
        Some(Ok(_)) => false,
        Some(Err(fault)) if fault.code == ErrorCode::Invalid && record.time.0 != 0 => {
            // The timestamp is older than the topic's retention, or from a wrong clock. The record
            // was confirmed to its producer, so it is kept and gets a new timestamp on arrival.
            record.time = WallMs(0);
            timestamp_fault.get_or_insert(WireFault {
                code: ErrorCode::Unavailable,
                ..fault
            });
            true
        }
        Some(Err(fault)) => {
            first_fault.get_or_insert(fault);
            true
        }
        None => true,
    });

    if records.is_empty() {
        return None;
    }
    Some(first_fault.or(timestamp_fault).unwrap_or_else(|| {
        WireFault::new(
            ErrorCode::Internal,
            "the node left records without an outcome",
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_did_not_remove_the_node_gets_nothing() {
        let node = NodeId::parse("n3").expect("an id");
        let mut view = FarewellView::default();
        let refused = confirmed(&node, view.clone());
        assert!(matches!(refused, Err(SalvageError::NotRemoved { node }) if node.0 == "n3"));
        for (removed, lost) in [(true, false), (false, true)] {
            view.removed = removed;
            view.lost = lost;
            assert!(
                confirmed(&node, view.clone())
                    .expect("its cluster")
                    .is_empty()
            );
        }
    }

    #[test]
    fn what_was_not_taken_is_kept_in_order_with_the_first_reason() {
        let record = |n: u8| Record {
            time: WallMs(1),
            ..Record::new([n])
        };
        let fault = |text: &str| WireFault::new(ErrorCode::Busy, text);
        let mut records: Vec<Record> = (0..4).map(record).collect();
        let outcomes = vec![Ok(()), Err(fault("first")), Ok(()), Err(fault("second"))];
        let reason = keep_untaken(&mut records, outcomes).expect("two are left");
        assert_eq!(reason.message, "first");
        assert_eq!(records, [record(1), record(3)]);
        // An answer that is too short leaves the rest untaken.
        assert!(keep_untaken(&mut records, vec![Ok(())]).is_some());
        assert_eq!(records, [record(3)]);
        assert!(keep_untaken(&mut records, vec![Ok(())]).is_none());
    }

    #[test]
    fn a_record_that_is_too_old_for_its_topic_is_handed_over_as_a_new_one() {
        let mut records = vec![Record {
            time: WallMs(1),
            ..Record::new("kept")
        }];
        let refused = || vec![Err::<(), _>(WireFault::new(ErrorCode::Invalid, "past"))];
        let reason = keep_untaken(&mut records, refused()).expect("once more");
        assert_eq!(
            (reason.code, records[0].time),
            (ErrorCode::Unavailable, WallMs(0))
        );
        // Without a time it was refused for something else, which no repetition mends.
        let reason = keep_untaken(&mut records, refused()).expect("for good");
        assert_eq!(reason.code, ErrorCode::Invalid);
    }
}
