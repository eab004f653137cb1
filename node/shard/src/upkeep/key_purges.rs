//! Works off a shard's [queue of purges](KeyPurgeQueue), and lets calls wait for them.
//!
//! Invariants: one task takes all turns, so one purge reads at a time; a turn counts only once it
//! is saved; a purge goes on when its call has returned, and a dry run does not.

use crate::Shard;
use crate::limits::{KEY_PURGE_READ_BYTES, KEY_PURGE_WAIT_MS};
use crate::partition::Partition;
use crate::partition::key_purge::KeyPurge;
use narad_base::clock::mono_ms;
use narad_base::messages::commands::QueueCommandOutcome;
use narad_base::summaries::hash_key;
use narad_base::task;
use narad_core::ids::{Offset, PartitionKey};
use narad_core::leases::{
    KeyPurgeQueue, OffsetRange, PassId, PassReport, PassState, PassStop, PurgeQueueFull, PurgeRank,
    PurgeTurn,
};
use narad_wire::rpc::MemoryShare;
use narad_wire::runtime::slices::give_way;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A partition, and when it was opened.
type Opening = (PartitionKey, Instant);

/// A shard's purges of keys.
#[derive(Default)]
pub(super) struct KeyPurges {
    queue: RefCell<KeyPurgeQueue<Opening>>,
    is_working: Cell<bool>,
    turn_ended: Notify,
    call_count: Cell<u64>,
}

impl KeyPurges {
    /// Ends or counts one key's records below each partition's end. Returns once that is done, or
    /// once the call has to be answered.
    pub(super) async fn purge(
        &self,
        shard: &Rc<Shard>,
        ends: Vec<(Rc<Partition>, Offset)>,
        key: &[u8],
        is_dry_run: bool,
    ) -> QueueCommandOutcome {
        let call_number = self.call_count.replace(self.call_count.get() + 1);
        let offset_counts = ends
            .iter()
            .map(|(partition, end)| unfinished_below(partition, *end).records());
        let rank = PurgeRank::new(offset_counts.sum(), call_number);
        let key = hash_key(key);

        let mut outcome = QueueCommandOutcome::default();
        let mut passes = Vec::new();
        for (partition, end) in ends {
            let id = PassId {
                opening: (partition.key(), partition.opened_at),
                key,
                dry_run: is_dry_run.then_some(call_number),
            };
            let unfinished = unfinished_below(&partition, end);

            let joined = self
                .queue
                .borrow_mut()
                .join(id, unfinished, rank, mono_ms());
            match joined {
                Ok(()) => passes.push((id, partition)),
                Err(PurgeQueueFull) => {
                    let reason = "waits behind too many other purges; repeat it when they are done";
                    let index = partition.key().partition;
                    outcome.stopped.insert(index, reason.into());
                }
            }
        }

        if !self.is_working.replace(true) {
            task::spawn("purging keys", Self::work_off(shard.clone()));
        }
        self.wait_for(passes.iter().map(|(id, _)| *id)).await;

        for (id, partition) in passes {
            let report = self.queue.borrow_mut().report(id, mono_ms());
            if let Some(report) = report {
                add_report(&mut outcome, &partition, report, is_dry_run);
            }
        }
        outcome
    }

    async fn wait_for(&self, passes: impl Iterator<Item = PassId<Opening>>) {
        let all_ended = async {
            for id in passes {
                while self.queue.borrow().is_queued(id) {
                    self.turn_ended.notified().await;
                }
            }
            Ok::<_, glommio::GlommioError<()>>(())
        };
        // The reports tell which passes were too slow.
        let _ = glommio::timer::timeout(Duration::from_millis(KEY_PURGE_WAIT_MS), all_ended).await;
    }

    async fn work_off(shard: Rc<Shard>) {
        let purges = &shard.upkeep.key_purges;
        // This does not wait for room. The calls that hold the memory may be waiting for this task.
        let _reads = shard
            .memory
            .charge(MemoryShare::Answers, KEY_PURGE_READ_BYTES);

        loop {
            let next_turn = purges.queue.borrow().next_turn();
            let Some((id, offsets)) = next_turn else {
                return purges.is_working.set(false);
            };

            let turn = take_turn(&shard, id, offsets).await;
            purges.queue.borrow_mut().end_turn(id, turn, mono_ms());
            purges.turn_ended.notify_waiters();
            give_way().await;
        }
    }
}

fn unfinished_below(partition: &Partition, end: Offset) -> OffsetRange {
    OffsetRange {
        from: partition.leases.borrow().ack_frontier(),
        to: end,
    }
}

async fn take_turn(shard: &Shard, id: PassId<Opening>, offsets: OffsetRange) -> PurgeTurn {
    let (partition_key, opened_at) = id.opening;
    let partition = shard
        .existing_partition_slot(partition_key)
        .and_then(|slot| slot.partition_if_open())
        .filter(|partition| partition.opened_at == opened_at);
    let Some(partition) = partition else {
        return stopped_turn(PassStop::Moved, 0);
    };

    let purge = KeyPurge {
        key: id.key,
        offsets,
        is_dry_run: id.dry_run.is_some(),
    };
    let turn = partition.purge_key(purge).await;
    if purge.is_dry_run {
        return turn;
    }

    partition.update_delayed_backpressure();
    match shard.save_command(&partition, turn.record_count).await {
        Ok(saved) if !saved.partitions.is_empty() => turn,
        // The change reaches the next owner with the lease table.
        Ok(_) => stopped_turn(PassStop::Moved, turn.record_count),
        Err(fault) => {
            let reason = format!("is in doubt: {}", fault.message);
            stopped_turn(PassStop::Failed(reason), 0)
        }
    }
}

/// A turn whose offsets the pass has to cover again.
const fn stopped_turn(stop: PassStop, record_count: u64) -> PurgeTurn {
    PurgeTurn {
        covered: OffsetRange {
            from: Offset(0),
            to: Offset(0),
        },
        record_count,
        stop: Some(stop),
    }
}

fn add_report(
    outcome: &mut QueueCommandOutcome,
    partition: &Partition,
    report: PassReport,
    is_dry_run: bool,
) {
    let index = partition.key().partition;
    outcome.has_ids |= !is_dry_run && partition.dedup_window_start_offset().is_some();

    match report.state {
        PassState::Done => {
            outcome.partitions.insert(index);
        }
        // The next owner begins anew, and would count the same records again.
        PassState::Stopped(PassStop::Moved) if is_dry_run => return,
        PassState::Stopped(PassStop::Moved) => {}
        PassState::Stopped(PassStop::Failed(reason)) => {
            outcome.stopped.insert(index, reason);
        }
        PassState::Queued if is_dry_run => {
            let reason = "has more records to look through than a dry run has time for";
            outcome.stopped.insert(index, reason.into());
        }
        PassState::Queued => {
            outcome
                .stopped
                .insert(index, "is still being purged".into());
            // A pass that has only to be saved is unfinished too.
            outcome.remaining += report.remaining_count.max(1);
        }
    }
    outcome.records += report.record_count;
}
