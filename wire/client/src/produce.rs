//! Produces records on the client's thread.
//!
//! A produce takes no permit for calls in flight. It ends with its caller, so the callers bound it,
//! and a wait for permits would let later calls pass earlier ones.

use crate::thread::unless_dropped;
use crate::{Client, ProducerOptions, Record, Stored, WireError};
use narad_wire::client::Producer;
use std::time::Instant;

impl Client {
    /// Stores a record durably, retrying through partition moves and restarts. Concurrent calls
    /// share batches, and are sent in the order in which they were first polled.
    ///
    /// A record that is still unsent when the [time is over](Self::with_give_up), or when this
    /// future is dropped, is never sent.
    ///
    /// # Errors
    /// [`WireError`]; see [`WireError::outcome_unknown`].
    pub async fn produce(&self, topic: &str, record: Record) -> Result<Stored, WireError> {
        self.produce_all(topic, vec![record]).await.remove(0)
    }

    /// As [`Self::produce`], for many records. It returns a result for each, in order. Some
    /// may be stored although others fail.
    pub async fn produce_all(
        &self,
        topic: &str,
        records: Vec<Record>,
    ) -> Vec<Result<Stored, WireError>> {
        let began = Instant::now();
        let give_up = self.give_up.unwrap_or(ProducerOptions::default().give_up);
        let gives_ids = self.gives_ids;
        let topic = topic.to_owned();
        let count = records.len();

        let call = self.run_at_once(async move |state, mut answer| {
            let shared = state.producer(&topic);
            let mut producer = Producer::clone(&shared);
            if gives_ids {
                producer = producer.with_dedup_ids();
            }

            let storing = producer.produce_within(records, began, give_up);
            if let Some(results) = unless_dropped(&mut answer, storing).await {
                let _ = answer.send(Ok(results));
            }
        });
        call.await.unwrap_or_else(|error| vec![Err(error); count])
    }
}
