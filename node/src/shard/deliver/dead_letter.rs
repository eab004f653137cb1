//! Moves spent records, which have been delivered as often as their topic allows, to the
//! dead-letter topic.
//!
//! Invariants: a record leaves its partition only after it is durable in the dead-letter topic or in
//! the ingress WAL; until then it stays and is not delivered again; a partition has one task for
//! this, for which no consumer waits.

use crate::clock::{mono_ms, wall_ms};
use crate::shard::Shard;
use crate::shard::limits::{DEAD_LETTER_BATCH, RECONCILE_RETRY_MS, SALVAGE_BYTES};
use crate::shard::partition::Partition;
use crate::shard::produce::{Placed, store};
use crate::shard::upkeep::pause;
use crate::task;
use narad_core::features::Feature;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::Run;
use narad_core::record::Story;
use narad_storage::Record;
use std::rc::{Rc, Weak};

/// Why spent records stay where they are.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("it does not exist; they wait until it is created or the setting is altered")]
    TopicMissing,
    #[error("this node is leaving; the partition's next owner moves them")]
    Leaving,
    #[error("{0}")]
    Other(String),
}

impl Shard {
    /// Starts the partition's task if spent records are due.
    pub(super) fn start_dead_letters(self: &Rc<Self>, partition: &Rc<Partition>, now: MonoMs) {
        let due = partition.leases.borrow().next_spent();
        if due.is_some_and(|due| due <= now) && !partition.moves_spent.replace(true) {
            let work = self.clone().move_all_spent(Rc::downgrade(partition));
            task::spawn("moving dead letters", work);
        }
    }

    async fn move_all_spent(self: Rc<Self>, partition: Weak<Partition>) {
        let mut logged = None;
        while let Some(partition) = partition.upgrade() {
            let moved = self.move_spent_batch(&partition).await;
            partition.moves_spent.set(moved != Ok(false));
            partition.leases_changed();
            match moved {
                Ok(false) => return,
                Ok(true) => glommio::yield_if_needed().await,
                Err(obstacle) => {
                    if logged.as_ref() != Some(&obstacle) {
                        tracing::warn!(copy = %partition.copy, %obstacle, "spent records wait: they cannot go to the dead-letter topic yet");
                    }
                    logged = Some(obstacle);
                    drop(partition);
                    pause(RECONCILE_RETRY_MS).await;
                }
            }
        }
    }

    /// Returns whether there were spent records.
    async fn move_spent_batch(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
    ) -> Result<bool, Obstacle> {
        // Dead letters do not wait for an upgrade.
        let tells_story = self.ctx.state().all_know(Feature::Extras);
        if tells_story {
            let allowed = self.allow_extras().await;
            allowed.map_err(|fault| Obstacle::Other(fault.message))?;
        }
        let _moving = partition.dead_lettering.lock().await;
        if !partition.may_consume() || partition.leases.borrow().next_spent().is_none() {
            return Ok(false);
        }
        let state = self.ctx.state();
        let source = state.topics.get(&partition.key().topic);
        let name = source.and_then(|source| source.settings.dead_letter.as_ref());
        let topic = name.and_then(|name| state.topic_by_name(name));
        let (source, topic) = source.zip(topic).ok_or(Obstacle::TopicMissing)?;
        if self.is_leaving() {
            return Err(Obstacle::Leaving);
        }
        partition.apply_log_start();
        let now = mono_ms();
        let runs = partition
            .leases
            .borrow_mut()
            .take_spent(now, DEAD_LETTER_BATCH);
        if runs.is_empty() {
            return Ok(false);
        }
        let (letters, mut result) = partition.read_spent(runs).await;
        let letters = letters.into_iter().filter_map(|(offset, record)| {
            // A new limit of deliveries may have revived it during the read.
            let table = partition.leases.borrow();
            let (deliveries, reason) = table.last_failure(offset)?;
            let story = Story {
                topic: source.name.as_str(),
                partition: partition.key().partition,
                offset,
                deliveries,
                dead_at: wall_ms(),
                reason,
            };
            Some((
                offset,
                if tells_story {
                    record.with_story(story)
                } else {
                    record
                },
            ))
        });
        let (read, records): (Vec<Offset>, Vec<Record>) = letters.unzip();
        let mut offsets = Vec::with_capacity(read.len());
        for (index, placed) in store(self, topic, records).await {
            match placed {
                Placed::Refused(fault) => result = Err(Obstacle::Other(fault.message)),
                Placed::Committed { .. } | Placed::Accepted => offsets.push(read[index]),
            }
        }
        offsets.sort_unstable();
        let moved = &partition.signals.flow.dead_letters;
        moved.update(|sum| sum + offsets.len() as u64);
        for run in Run::join(offsets) {
            partition.leases.borrow_mut().skip(run);
        }
        // A dead letter frees its key.
        partition.signals.arrivals.notify_waiters();
        result.map(|()| true)
    }
}

impl Partition {
    /// Reads as many spent records as one write takes. Those before a failed read are
    /// returned too.
    async fn read_spent(&self, runs: Vec<Run>) -> (Vec<(Offset, Record)>, Result<(), Obstacle>) {
        let (mut letters, mut bytes) = (Vec::new(), 0);
        for Run { mut from, to } in runs {
            while from < to && bytes < SALVAGE_BYTES {
                let count = (to.0 - from.0) as usize;
                let batch = match self.read(from, count, SALVAGE_BYTES - bytes).await {
                    Ok(batch) if batch.next > from => batch,
                    Ok(_) => {
                        return (
                            letters,
                            Err(Obstacle::Other(format!("no record at {from}"))),
                        );
                    }
                    Err(error) => {
                        self.record_read_failure(from, &error);
                        return (letters, Err(Obstacle::Other(error.to_string())));
                    }
                };
                for (offset, record) in batch.records.iter().filter(|(at, _)| *at < to) {
                    self.skip(from, *offset);
                    from = offset.plus(1);
                    bytes += record.bytes();
                    letters.push((*offset, record.to_record()));
                }
                let next = batch.next.min(to);
                self.skip(from, next);
                from = from.max(next);
            }
        }
        (letters, Ok(()))
    }
}
