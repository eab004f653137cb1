//! Starts and cancels the redrives that the cluster runs itself, which SQS calls move tasks.

mod runner;

pub(crate) use runner::run_all;

use super::Api;
use crate::clock::wall_ms;
use crate::faults;
use crate::lookup::lookup;
use narad_core::access::Operation;
use narad_core::ids::{Offset, TopicName};
use narad_core::meta::{REDRIVES_MAX, Redrive, RedriveStatus};
use narad_sqs::attributes::Draft;
use narad_wire::error::{ErrorCode, WireFault};
use std::cell::Cell;

impl Api {
    /// Starts to move a dead-letter topic's records to another topic, or each to where it came from. Returns the redrive's id.
    pub(crate) async fn start_redrive(
        &self,
        name: &str,
        to: Option<&str>,
        records_per_s: Option<u32>,
    ) -> Result<[u64; 2], WireFault> {
        let source = self.queue(Operation::Consume, name).await?;
        self.catch_up().await?;
        let state = self.ctx().state();
        if !state
            .topics
            .values()
            .any(|topic| topic.settings.dead_letter.as_ref() == Some(&source.name))
        {
            let message = format!("{name} is the dead-letter queue of no other");
            return Err(faults::invalid(message, "name it in a RedrivePolicy first"));
        }
        if let Some(to) = to {
            self.authorize(Operation::Produce, to).await?;
            let target = lookup(self.ctx(), to).await?;
            if target.id == source.id || target.settings.ordered != source.settings.ordered {
                let message = format!("the messages of {name} cannot go to {to}");
                return Err(faults::invalid(
                    message,
                    "name another queue of the same type, or none",
                ));
            }
        }
        self.await_own_records(&source).await;
        let counts = self.count(&source).await?;
        if !counts.is_whole {
            let described = self.described(&[source.id], Default::default()).await;
            let mut partitions = described.iter().flat_map(|view| &view.partitions);
            let message = match partitions.find(|one| !one.known) {
                Some(unknown) => faults::why_unknown(name, unknown),
                None => format!("an owner of a partition of {name} has not answered in time"),
            };
            let fault = WireFault::new(ErrorCode::Unavailable, message);
            return Err(fault.hint("narad cluster members shows who is away"));
        }
        let redrive = Redrive {
            id: rand::random(),
            user: self.caller.who.user().map(Into::into),
            to: to.map(|to| TopicName(to.into())),
            records_per_s,
            started: wall_ms(),
            wanted: counts.visible + counts.hidden + counts.delayed,
            ends: counts
                .partitions
                .iter()
                .map(|one| Offset(one.hwm))
                .collect(),
            moved: 0,
            status: RedriveStatus::Running,
        };
        let start = |Draft { queue, .. }: &mut Draft| {
            if queue.active_redrive().is_some() {
                let message = format!("a task moves the messages of {name} already");
                return Err(faults::invalid(message, "wait for its end, or cancel it"));
            }
            queue.redrives.insert(0, redrive.clone());
            queue.redrives.truncate(REDRIVES_MAX);
            Ok(())
        };
        self.edit_queue(Operation::Consume, name, start).await?;
        Ok(redrive.id)
    }

    /// Has a redrive stop, and returns how many records it has moved so far. `None` if it does not run.
    pub(crate) async fn cancel_redrive(
        &self,
        name: &str,
        id: [u64; 2],
    ) -> Result<Option<u64>, WireFault> {
        let moved = Cell::new(None);
        let cancel = |Draft { queue, .. }: &mut Draft| {
            moved.set(
                queue
                    .active_redrive()
                    .filter(|active| active.id == id)
                    .map(|active| active.moved),
            );
            if moved.get().is_some() {
                queue.redrives[0].status = RedriveStatus::Cancelling;
            }
            Ok::<(), WireFault>(())
        };
        self.edit_queue(Operation::Consume, name, cancel).await?;
        Ok(moved.get())
    }
}
