//! What the movers of a node share: its inbound moves, and the limits on all of them together.
//!
//! Invariants: a move counts as running from before its mover gets it until its task has ended. A
//! new move goes to a mover with the fewest, so that moves share a core only when each core has
//! one.

use crate::history::FinishedMoveHistory;
use crate::limits::{CONCURRENT_HANDOFFS_MAX, SMALL_PARTITIONS_PER_PERMIT};
use crate::throttle::CopyTokenBucket;
use narad_base::pace::SharedCopyThrottleState;
use narad_base::stuck_moves::StuckInboundMoves;
use narad_core::ids::{MoveId, PartitionKey, RaftIndex};
use narad_core::moves::precedence::{PrecedenceQueue, Standing};
use narad_core::moves::target::InboundMoveMachine;
use narad_core::planner::move_weight_for_size;
use narad_wire::view::MoveView;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, Semaphore, mpsc};

pub(super) struct RunningMove {
    mover: usize,
    move_id: MoveId,
    /// The least that this move counts towards the limit on concurrent moves, in fractions of a
    /// slot.
    parts: usize,
    /// The move's progress as operators see it; `None` until its task has begun.
    pub(super) view: Option<MoveView>,
}

#[derive(Default)]
pub(super) struct InboundMoveTable {
    pub(super) running: BTreeMap<PartitionKey, RunningMove>,
    precedence: PrecedenceQueue,
    pub(super) history: FinishedMoveHistory,
    /// Partitions whose move ran out of space. The janitor deletes their staging without the usual
    /// delay.
    pub(super) out_of_space: BTreeSet<PartitionKey>,
    /// The latest start of another member that has been seen.
    pub(super) latest_start: RaftIndex,
    /// That start when each ended move's staging was last compared with its owner's log.
    pub(super) compared_at: BTreeMap<MoveId, RaftIndex>,
}

/// The rescued copies of forgotten owners that this process has made.
pub(super) type Orphans = BTreeSet<PathBuf>;

pub(super) struct InboundMoves {
    moves: Mutex<InboundMoveTable>,
    /// A channel to each mover thread for its newly assigned moves. The limit on running moves
    /// bounds them.
    queues: Vec<mpsc::UnboundedSender<InboundMoveMachine>>,
    /// Limits concurrent handoffs; see [`crate::permit`].
    pub(super) handoff_permits: Arc<Semaphore>,
    pub(super) bucket: Arc<CopyTokenBucket>,
    pub(super) slot_freed: Notify,
    /// Whoever searches, rescues or adopts stagings holds this lock meanwhile.
    pub(super) orphans: tokio::sync::Mutex<Orphans>,
    pub(super) rescue_wanted: Notify,
}

impl InboundMoves {
    pub(super) fn new(
        movers: usize,
        pace: Arc<SharedCopyThrottleState>,
    ) -> (Arc<Self>, Vec<mpsc::UnboundedReceiver<InboundMoveMachine>>) {
        let (queues, receivers) = (0..movers).map(|_| mpsc::unbounded_channel()).unzip();
        let inbound = Self {
            moves: Mutex::default(),
            queues,
            handoff_permits: Arc::new(Semaphore::new(
                CONCURRENT_HANDOFFS_MAX * SMALL_PARTITIONS_PER_PERMIT,
            )),
            bucket: CopyTokenBucket::new(pace),
            slot_freed: Notify::new(),
            orphans: Default::default(),
            rescue_wanted: Notify::new(),
        };
        (Arc::new(inbound), receivers)
    }

    /// Locks the table of inbound moves. The guard must not be held across an `await`.
    pub(super) fn lock(&self) -> MutexGuard<'_, InboundMoveTable> {
        self.moves.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands a move to the mover thread that runs the fewest.
    pub(super) fn assign_to_mover(&self, machine: InboundMoveMachine, parts: usize) {
        let mut moves = self.lock();
        let move_count = |mover: &usize| {
            moves
                .running
                .values()
                .filter(|running| running.mover == *mover)
                .count()
        };
        let mover = (0..self.queues.len())
            .min_by_key(move_count)
            .expect("a node has a mover");

        moves.running.insert(
            machine.partition_key(),
            RunningMove {
                mover,
                move_id: machine.move_id(),
                parts,
                view: None,
            },
        );
        self.count_busy(&moves);

        // The send fails only at shutdown, because a mover thread runs as long as its node.
        let _ = self.queues[mover].send(machine);
    }

    /// How much of the limit on concurrent moves is in use, in units of 1/`per_slot` of a slot.
    /// A stuck move does not count, or it would hold up those from other nodes.
    pub(super) fn used_concurrency(&self, per_slot: usize, stuck: &StuckInboundMoves) -> usize {
        let parts = |running: &RunningMove| {
            let bytes = running
                .view
                .as_ref()
                .map_or(0, |view| view.bytes_done.saturating_add(view.bytes_left));
            move_weight_for_size(bytes, per_slot).max(running.parts)
        };

        let moves = self.lock();
        let working = moves
            .running
            .values()
            .filter(|running| !stuck.is_stuck(running.move_id));
        working.map(parts).sum()
    }

    pub(super) fn running_moves(&self) -> Vec<(PartitionKey, MoveId)> {
        self.lock()
            .running
            .iter()
            .map(|(key, running)| (*key, running.move_id))
            .collect()
    }

    pub(super) fn remove_ended_move(&self, key: PartitionKey) {
        let mut moves = self.lock();
        if let Some(ended) = moves.running.remove(&key) {
            self.set_asking(&mut moves, ended.move_id, false);
        }
        self.count_busy(&moves);
        self.slot_freed.notify_one();
    }

    /// Takes whether a move asks for precedence, and returns its standing.
    pub(super) fn standing_of(
        &self,
        move_id: MoveId,
        asks: bool,
        is_disk_saturated: bool,
    ) -> Standing {
        let mut moves = self.lock();
        self.set_asking(&mut moves, move_id, asks);

        let move_count = moves.running.len();
        moves
            .precedence
            .standing_of(move_id, move_count, is_disk_saturated)
    }

    fn set_asking(&self, moves: &mut InboundMoveTable, move_id: MoveId, asks: bool) {
        moves.precedence.set_asking(move_id, asks);
        self.bucket.set_has_precedence(moves.precedence.is_held());
    }

    /// The partition of a running move, as operators know it.
    pub(super) fn label_of(&self, move_id: MoveId) -> Option<String> {
        let moves = self.lock();
        let mut running = moves.running.values();
        let view = running.find(|one| one.move_id == move_id)?.view.as_ref()?;
        Some(format!("{}/{}", view.topic, view.partition))
    }

    fn count_busy(&self, moves: &InboundMoveTable) {
        let busy: BTreeSet<usize> = moves
            .running
            .values()
            .map(|running| running.mover)
            .collect();
        self.bucket.set_busy_mover_count(busy.len());
    }

    pub(super) fn update_progress(&self, key: PartitionKey, view: MoveView) {
        if let Some(running) = self.lock().running.get_mut(&key) {
            running.view = Some(view);
        }
    }

    /// The running moves, and the latest that have finished.
    pub(super) fn running_and_finished_views(&self) -> (Vec<MoveView>, Vec<MoveView>) {
        let moves = self.lock();
        let running = moves
            .running
            .values()
            .filter_map(|running| running.view.clone());
        (running.collect(), moves.history.all())
    }
}
