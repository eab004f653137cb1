//! Leases records on the client's thread, and passes them to the caller.
//!
//! Invariants: records that the caller does not take go back uncounted, whenever it drops its
//! future.

use crate::thread::{Call, unless_dropped};
use crate::{Client, Job, Lease, WireError, millis};
use narad_wire::client::Delivery;
use narad_wire::client::calls::ConsumeRequest;
use std::time::Duration;
use tokio::sync::mpsc;

/// Records on their way between the threads. They are given back if this is dropped with them.
struct InTransit {
    topic: String,
    jobs: Vec<Job>,
    calls: mpsc::UnboundedSender<Call>,
}

impl InTransit {
    fn take_leases(&mut self) -> Vec<Lease> {
        self.jobs.drain(..).map(|job| job.lease).collect()
    }
}

impl Drop for InTransit {
    fn drop(&mut self) {
        if self.jobs.is_empty() {
            return;
        }

        let topic = std::mem::take(&mut self.topic);
        let leases = self.take_leases();
        let _ = self.calls.send(Box::new(move |state| {
            tokio::task::spawn_local(async move {
                // If this fails, the records come again when their leases expire.
                let _ = state.client.return_unread(&topic, &leases).await;
            });
        }));
    }
}

fn job_of(delivery: Delivery) -> Job {
    Job {
        record: delivery.record,
        lease: delivery.lease,
        deliveries: delivery.deliveries,
    }
}

impl Client {
    /// Leases up to `max_records`, waiting up to `wait` (at most a minute) for the first. If this
    /// future is dropped, what it has leased goes back, and that delivery does not count.
    pub async fn consume(
        &self,
        topic: &str,
        max_records: u32,
        wait: Duration,
    ) -> Result<Vec<Job>, WireError> {
        let ask = ConsumeRequest {
            max_records,
            max_bytes: u32::MAX,
            wait_ms: millis(wait),
            visibility_ms: 0,
            local_only: false,
        };
        let mut arrived = self.lease_on_thread(topic.to_owned(), ask).await?;
        Ok(std::mem::take(&mut arrived.jobs))
    }

    async fn lease_on_thread(
        &self,
        topic: String,
        ask: ConsumeRequest,
    ) -> Result<InTransit, WireError> {
        let calls = self.calls.clone();
        let give_up = self.give_up;
        self.run(move |state, mut answer| async move {
            // The call is dropped with its caller, which cancels it and gives back what it has
            // leased.
            let client = state.local(give_up);
            let leasing = client.consume_once(&topic, ask);
            let Some(leased) = unless_dropped(&mut answer, leasing).await else {
                return;
            };

            let in_transit = leased.map(|deliveries| InTransit {
                topic,
                jobs: deliveries.into_iter().map(job_of).collect(),
                calls,
            });
            // At once, since a close may already be waiting in the queue of calls.
            if let Err(Ok(mut unread)) = answer.send(in_transit) {
                let leases = unread.take_leases();
                let _ = state.client.return_unread(&unread.topic, &leases).await;
            }
        })
        .await
    }
}
