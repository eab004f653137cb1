//! The data plane of one shard executor: its partitions, its ingress WAL and the source side of
//! moves.
//!
//! `produce` takes records in, `deliver` hands them to consumers and child topics, `moves` hands
//! partitions to other nodes, and `upkeep` runs the background work and reports on the partitions.
//!
//! Each of the four has its own state and its own type of request. The files at this level are
//! shared by all of them. `lifecycle` starts and stops the shard, `open` opens and closes logs,
//! `requests` serves the other executors, `peers` calls other nodes, and `probes` watches those
//! calls. `limits` holds the bounds.
//!
//! Invariants: only its own shard touches a partition, so freeze, append and capture exclude each
//! other without locks; every acknowledged record is durable; a copy that this node does not own
//! any more is salvaged before it is deleted. A log is reached only through its slot, whose mutex
//! serialises opening, retiring and deleting the partition's copies.
//!
//! This crate may touch partition logs, ingress WALs and other nodes' shards. It reaches the
//! control core and the movers only by messages.

#![allow(missing_docs, reason = "only the crates of the program use this one")]

#[cfg(test)]
narad_wire::runtime_hooks!();

pub mod consumers;
pub(crate) mod deliver;
pub mod lifecycle;
pub mod limits;
mod mail;
mod metadata;
mod moves;
mod open;
pub mod partition;
mod partition_queue;
mod partition_shards;
pub mod peers;
pub mod placed;
pub mod probes;
pub mod produce;
mod requests;
pub mod upkeep;

use limits::{CONCURRENT_LOG_OPENS_MAX, RAFT_PROPOSAL_BATCHING_MS};
use metadata::{AppliedMetadata, ShardMetadataCache};
use narad_base::boards::ReadinessMark;
use narad_base::context::{ExecutorRequestSender, NodeContext};
use narad_base::faults;
use narad_base::memory::ShardMemory;
use narad_base::messages::ShardRequest;
use narad_core::ids::{CopyId, MonoMs, Nonce, PartitionIndex, PartitionKey, ShardIndex, TopicId};
use narad_core::manifest::InstallMark;
use narad_core::meta::{Assignment, MetaState, Topic};
use narad_storage::{InstalledCopy, Options, StorageError, Wal};
use narad_wire::error::WireFault;
use partition::{Partition, SharedShardHandles};
use probes::WatchedPool;
use produce::wals::IngressWalDispatchers;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore};

#[derive(Default)]
pub(crate) enum PartitionOpenState {
    /// No log is open: it is not opened yet, was never appended to, or is not owned here.
    #[default]
    Idle,
    Open(Rc<Partition>),
    /// The partition's log has stopped, and the last attempt to recover it failed. That is retried
    /// after a pause. Meanwhile the partition delivers the records that it has.
    Stopped {
        partition: Rc<Partition>,
        fault: WireFault,
    },
    /// The last attempt to open the partition's log failed. It is retried after a pause, unless the
    /// log is missing.
    Failed {
        fault: WireFault,
        /// Makes the consumers of other shards ask, so that they get the error.
        _mark: ReadinessMark,
    },
}

/// This shard's entry for one partition.
pub(crate) struct PartitionSlot {
    key: PartitionKey,
    /// Locked while a copy of the partition is opened, retired or deleted.
    mutex: Mutex<()>,
    state: RefCell<PartitionOpenState>,
    /// When the last attempt to open the partition's log failed.
    failed_at: Cell<MonoMs>,
    /// Since when a background task is opening the partition's log; see
    /// [`Shard::get_or_open_partition`].
    opening_since: Cell<Option<MonoMs>>,
    /// The error of the last task that tried to open the log.
    open_error: RefCell<Option<WireFault>>,
    /// Notified when a task that opens the log ends.
    open_finished: Notify,
    /// Makes the callers that wait for the log to open resume in arrival order.
    resume_order: Mutex<()>,
}

impl PartitionSlot {
    pub(crate) fn partition_if_open(&self) -> Option<Rc<Partition>> {
        match &*self.state.borrow() {
            PartitionOpenState::Open(partition) | PartitionOpenState::Stopped { partition, .. } => {
                Some(partition.clone())
            }
            PartitionOpenState::Idle | PartitionOpenState::Failed { .. } => None,
        }
    }

    /// The open partition, if it takes appends: Raft knows that its log exists, and that log has
    /// not stopped.
    pub(crate) fn partition_if_ready(&self) -> Option<Rc<Partition>> {
        self.partition_if_open()
            .filter(|partition| partition.appends.is_marked_opened())
            .filter(|partition| partition.log.failed().is_none())
    }

    /// The partition if it is [ready](Self::partition_if_ready) and no earlier call still waits for
    /// its log, so that calls keep their order.
    pub(crate) fn partition_if_no_waiters(&self) -> Option<Rc<Partition>> {
        self.partition_if_ready()
            .filter(|_| self.resume_order.try_lock().is_ok())
    }

    /// The error of the last attempt to open the partition's log, if it failed.
    pub(crate) fn last_open_error(&self) -> Option<WireFault> {
        match &*self.state.borrow() {
            PartitionOpenState::Failed { fault, .. }
            | PartitionOpenState::Stopped { fault, .. } => Some(fault.clone()),
            PartitionOpenState::Idle | PartitionOpenState::Open(_) => None,
        }
    }
}

/// Tracks the partition directories on this shard's disk, and the work running on them.
struct Logs {
    /// This shard's partition copies on disk, without those still being received: scanned at
    /// startup and updated since.
    copies: RefCell<BTreeMap<CopyId, Option<InstallMark>>>,
    /// Partition copies that a move has put in place on this node, and that are not opened yet.
    installed: RefCell<BTreeMap<CopyId, InstalledCopy>>,
    /// Partition copies whose background task is running or waiting to retry.
    busy: RefCell<HashSet<CopyId>>,
    /// Bounds the logs that are opened, or read ahead of their consumers, at once.
    opens: Rc<Semaphore>,
    slots: RefCell<BTreeMap<PartitionKey, Rc<PartitionSlot>>>,
}

/// One shard executor's data plane.
pub struct Shard {
    pub ctx: Arc<NodeContext>,
    pub index: ShardIndex,
    /// The data directory.
    root: PathBuf,
    options: Options,
    pub pool: Rc<WatchedPool>,
    dispatchers: IngressWalDispatchers,
    metadata: Rc<ShardMetadataCache>,
    /// Created at their first use: most pairs of shards never exchange a request.
    mail: Vec<OnceCell<ExecutorRequestSender<ShardRequest>>>,
    /// The entries of the node's shard table that this shard has looked up.
    known_shards: RefCell<BTreeMap<PartitionKey, ShardIndex>>,
    /// Rotates starting points, so that no partition is always served first.
    rotation: Cell<u32>,
    pub memory: Rc<ShardMemory>,
    logs: Logs,
    produce: produce::ShardProduceState,
    deliver: deliver::ShardDeliveryState,
    moves: moves::ShardMoveState,
    upkeep: upkeep::ShardMaintenanceState,
}

impl Shard {
    pub fn new(
        ctx: Arc<NodeContext>,
        index: ShardIndex,
        options: Options,
        dispatchers: IngressWalDispatchers,
    ) -> Self {
        Self {
            root: ctx.config.data_dir.clone(),
            index,
            options,
            pool: WatchedPool::new(&ctx, index),
            dispatchers,
            metadata: ShardMetadataCache::new(ctx.meta.clone()),
            mail: ctx.shards.iter().map(|_| OnceCell::new()).collect(),
            known_shards: RefCell::default(),
            rotation: Cell::new(0),
            memory: ShardMemory::for_current_shard(&ctx),
            logs: Logs {
                copies: RefCell::default(),
                installed: RefCell::default(),
                busy: RefCell::default(),
                opens: Rc::new(Semaphore::new(CONCURRENT_LOG_OPENS_MAX)),
                slots: RefCell::default(),
            },
            produce: Default::default(),
            deliver: Default::default(),
            moves: Default::default(),
            upkeep: Default::default(),
            ctx,
        }
    }

    /// The cluster metadata that this node has applied from Raft so far.
    pub fn applied_metadata(&self) -> AppliedMetadata {
        self.metadata.get()
    }

    /// The topic of this name, after a read barrier if it or its `partition` is not known here yet.
    pub async fn resolve_topic(
        &self,
        name: &str,
        partition: Option<PartitionIndex>,
    ) -> Result<Arc<Topic>, WireFault> {
        let state = self.applied_metadata();
        let known = state.names.get(name).and_then(|id| state.topics.get(id));
        match known
            .filter(|topic| partition.is_none_or(|at| (at.0 as usize) < topic.partitions.len()))
        {
            Some(topic) => Ok(topic.clone()),
            None => {
                Box::pin(narad_base::lookup::resolve_topic_with_partition(
                    &self.ctx, name, partition,
                ))
                .await
            }
        }
    }

    /// Waits up to `ms` for the applied metadata to satisfy `shows`, and returns whether it did.
    async fn applied_within(&self, ms: u64, shows: impl Fn(&MetaState) -> bool) -> bool {
        let mut meta = self.ctx.meta.clone();
        let applied = async {
            Ok::<_, glommio::GlommioError<()>>(meta.wait_for(|state| shows(state)).await.is_ok())
        };
        glommio::timer::timeout(Duration::from_millis(ms), applied)
            .await
            .is_ok()
    }

    /// The handle for sending a client's request on to another shard.
    pub(crate) fn shard_handle(&self, to: ShardIndex) -> &ExecutorRequestSender<ShardRequest> {
        self.mail[to.0 as usize].get_or_init(|| mail::start_batcher(self.ctx.clone(), to))
    }

    /// This shard's ingress WAL. Recovery from a disk error replaces it, so callers must not cache
    /// it.
    pub fn wal(&self) -> Wal {
        self.dispatchers.own_wal()
    }

    /// Whether an assignment names this node as the owner.
    pub(crate) fn node_owns_partition(&self, assignment: &Assignment) -> bool {
        assignment.owner == self.ctx.id
    }

    /// This shard's entry for the partition, created on first use.
    pub(crate) fn get_or_create_slot(&self, key: PartitionKey) -> Rc<PartitionSlot> {
        self.logs
            .slots
            .borrow_mut()
            .entry(key)
            .or_insert_with(|| {
                Rc::new(PartitionSlot {
                    key,
                    mutex: Mutex::new(()),
                    state: RefCell::default(),
                    failed_at: Cell::default(),
                    opening_since: Cell::default(),
                    open_error: RefCell::default(),
                    open_finished: Notify::new(),
                    resume_order: Mutex::default(),
                })
            })
            .clone()
    }

    /// This shard's entry for the partition, if it has one.
    pub(crate) fn existing_partition_slot(&self, key: PartitionKey) -> Option<Rc<PartitionSlot>> {
        self.logs.slots.borrow().get(&key).cloned()
    }

    /// Removes this shard's entry for a deleted partition.
    pub(crate) fn remove_partition_slot(&self, key: PartitionKey) {
        self.logs.slots.borrow_mut().remove(&key);
    }

    /// Open partitions of a topic, in partition order.
    pub(crate) fn open_partitions_of_topic(&self, topic: TopicId) -> Vec<Rc<Partition>> {
        self.map_slots(Some(topic), |slot| slot.partition_if_open())
    }

    /// This shard's partition entries for one topic, or for all topics.
    fn slots_of(&self, topic: Option<TopicId>) -> Vec<Rc<PartitionSlot>> {
        self.map_slots(topic, |slot| Some(slot.clone()))
    }

    fn map_slots<T>(
        &self,
        topic: Option<TopicId>,
        pick: impl Fn(&Rc<PartitionSlot>) -> Option<T>,
    ) -> Vec<T> {
        let key = |or, index| PartitionKey {
            topic: topic.unwrap_or(TopicId(or)),
            partition: PartitionIndex(index),
        };
        self.logs
            .slots
            .borrow()
            .range(key(0, 0)..=key(u64::MAX, u32::MAX))
            .filter_map(|(_, slot)| pick(slot))
            .collect()
    }

    /// The first open partition after the key `after` that satisfies `wanted`.
    fn next_open(
        &self,
        after: Option<PartitionKey>,
        wanted: impl Fn(&Rc<Partition>) -> bool,
    ) -> Option<Rc<Partition>> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.logs
            .slots
            .borrow()
            .range((after.map_or(Unbounded, Excluded), Unbounded))
            .filter_map(|(_, slot)| slot.partition_if_open())
            .find(wanted)
    }

    pub(crate) fn all_open_partitions(&self) -> Vec<Rc<Partition>> {
        self.logs
            .slots
            .borrow()
            .values()
            .filter_map(|slot| slot.partition_if_open())
            .collect()
    }

    /// Drops the state of deleted topics, except for entries that are still in use.
    pub(crate) fn drop_deleted_topics(&self, keep: impl Fn(TopicId) -> bool) {
        self.produce.drop_deleted_topics(&keep);
        self.deliver.drop_deleted_topics(&keep);
        self.upkeep
            .flows
            .borrow_mut()
            .retain(|topic, _| keep(*topic));
        // One shard tidies what all share.
        if self.index.0 == 0 {
            self.ctx
                .lock_keyless_rotations()
                .retain(|topic, _| keep(*topic));
            self.ctx.boards.drop_unused();
        }
        self.logs.slots.borrow_mut().retain(|key, slot| {
            keep(key.topic) || slot.partition_if_open().is_some() || Rc::strong_count(slot) > 1
        });
    }

    pub(crate) fn shared_handles_for_partition(&self, topic: TopicId) -> SharedShardHandles {
        SharedShardHandles {
            topic: self.topic_signals(topic),
            reconcile_queue: self.upkeep.reconcile_queue.clone(),
            flow: self
                .upkeep
                .flows
                .borrow_mut()
                .entry(topic)
                .or_default()
                .clone(),
            saves: self.deliver.saves.clone(),
            deadlines: self.deliver.deadlines.clone(),
            opens: self.logs.opens.clone(),
            metadata: self.metadata.clone(),
        }
    }

    fn new_readiness_mark(&self, key: PartitionKey) -> ReadinessMark {
        let board = self.topic_signals(key.topic).board.clone();
        ReadinessMark::new(board, key.partition, self.index)
    }

    /// The partition if it is open, or else the reason why not. Never opens or creates a log.
    pub(crate) fn get_open_partition(&self, key: PartitionKey) -> Result<Rc<Partition>, WireFault> {
        if let Some(slot) = self.existing_partition_slot(key) {
            if let Some(partition) = slot.partition_if_open() {
                return Ok(partition);
            }
            if let Some(fault) = slot.last_open_error() {
                return Err(fault);
            }
        }
        let state = self.ctx.applied_metadata();
        match state.assignment(key) {
            None => Err(faults::partition_not_in_metadata(&state, key)),
            Some(assignment) if self.node_owns_partition(assignment) => {
                Err(faults::log_still_opening(&self.ctx.label(key)))
            }
            Some(_) => Err(faults::not_owner(&state, key)),
        }
    }

    /// Waits for the next node-wide tick. Raft calls that are not urgent go out on it, so that they
    /// share one round and one write.
    async fn await_report_tick() {
        glommio::timer::sleep(Duration::from_millis(
            RAFT_PROPOSAL_BATCHING_MS - narad_base::clock::mono_ms().0 % RAFT_PROPOSAL_BATCHING_MS,
        ))
        .await;
    }

    /// A rotating start index below `count`. Callers share the counter, so it steps by the golden
    /// ratio: with steps of one, a caller that gets every second value would always begin at the
    /// same of two.
    pub(crate) fn next_rotating_index(&self, count: usize) -> usize {
        let fraction = self.rotation.get().wrapping_add(0x9e37_79b9);
        self.rotation.set(fraction);
        ((u64::from(fraction) * count as u64) >> u32::BITS) as usize
    }

    /// A lease table's first nonce. It is random, so that nonces do not repeat across restarts or
    /// owners.
    pub(crate) fn random_lease_nonce() -> Nonce {
        Nonce(rand::random::<u64>())
    }
}

pub async fn sleep_ms(ms: u64) {
    glommio::timer::sleep(Duration::from_millis(ms)).await;
}

/// Why a shard could not start or had to end.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    #[error("{0}")]
    Storage(#[from] StorageError),
    #[error("cannot listen on {addr}: {message}; choose another address with --listen")]
    Listen { addr: String, message: String },
    #[error("cannot read {}: {message}", path.display())]
    Directory { path: PathBuf, message: String },
}
