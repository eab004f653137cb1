//! A topic of one partition whose records are put into a wanted state: ready, leased, waiting or
//! acked.
//!
//! Invariants: a record that is refused or does not come is an error, so no figure is of fewer
//! records than it says.

use super::callers::value;
use crate::error::{RigError, call};
use crate::stop::Stop;
use narad_core::defaults::{CONFIGURABLE_LEASES_MAX, VISIBILITY_MAX_MS, WAITING_RECORDS_MAX};
use narad_core::ids::PartitionIndex;
use narad_wire::build_view;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Client, Delivery, Lease, PartitionView, Produced, Record, Settings};
use narad_wire::error::{WireError, WireFault};
use std::time::{Duration, Instant};

/// Records of one call: 2 MiB of the largest that are used.
pub(crate) const BATCH: u64 = 2_000;
/// Bytes of a record whose content does not matter.
pub(crate) const SMALL_BYTES: usize = 16;
/// Beyond the end of any run.
pub(crate) const PUT_OFF: Settle = Settle::Nack {
    delay_ms: VISIBILITY_MAX_MS as u32,
};
/// What has not happened by then never will.
const WITHIN: Duration = Duration::from_secs(60);
/// Between two looks; it is part of measured times.
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// Between two repeats; it is part of measured times too.
const REPEAT_EVERY: Duration = Duration::from_millis(5);

/// A partition with more waiting records delivers no fresh ones.
pub(crate) fn waiting_parser() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(..WAITING_RECORDS_MAX as u64)
}

/// Settings under which no lease runs out, and none is refused.
pub(crate) fn settings() -> Settings {
    build_view!(Settings {
        visibility_ms: VISIBILITY_MAX_MS,
        max_leases: CONFIGURABLE_LEASES_MAX,
    })
}

pub(crate) fn leases(deliveries: &[Delivery]) -> Vec<Lease> {
    deliveries.iter().map(|delivery| delivery.lease).collect()
}

/// The sizes of the calls for so many records.
pub(crate) fn batches(records: u64) -> impl Iterator<Item = u64> {
    (0..records.div_ceil(BATCH)).map(move |nth| BATCH.min(records - nth * BATCH))
}

pub(crate) fn all_stored<T>(
    results: Result<Vec<Result<T, WireFault>>, WireError>,
) -> Result<(), RigError> {
    for result in call("producing", results)? {
        call("producing", result.map_err(Into::into))?;
    }
    Ok(())
}

pub(crate) struct Stock {
    pub(crate) client: Client,
    pub(crate) topic: &'static str,
    stop: Stop,
}

impl Stock {
    pub(crate) async fn create(
        client: &Client,
        topic: &'static str,
        settings: &Settings,
        stop: &Stop,
    ) -> Result<Self, RigError> {
        call(
            "creating a topic",
            client.create_topic(topic, 1, None, settings).await,
        )?;
        Ok(Self::of(client, topic, stop))
    }

    /// Of a topic that exists.
    pub(crate) fn of(client: &Client, topic: &'static str, stop: &Stop) -> Self {
        Self {
            client: client.clone(),
            topic,
            stop: stop.clone(),
        }
    }

    pub(crate) async fn delete(self) -> Result<(), RigError> {
        call(
            "deleting a topic",
            self.client.delete_topic(self.topic).await,
        )
    }

    /// Fails at a signal, or when the wait has been too long.
    pub(crate) fn go_on(&self, began: Instant, wanted: &str) -> Result<(), RigError> {
        if self.stop.wanted() {
            return Err(RigError::Stopped);
        }
        if began.elapsed() > WITHIN {
            let topic = self.topic;
            let seconds = WITHIN.as_secs();
            return Err(RigError::Failed(format!(
                "{topic}: waited {seconds} s for {wanted}"
            )));
        }
        Ok(())
    }

    pub(crate) async fn produce(&self, records: &[Record]) -> Result<(), RigError> {
        self.go_on(Instant::now(), "room")?;
        let produced = self
            .client
            .produce_once(self.topic, records, Some(PartitionIndex(0)));
        all_stored(produced.await)
    }

    /// Repeats stored records until the owner drops them itself, without an ingress WAL. It is an
    /// error if it stores one.
    pub(crate) async fn until_dropped(&self, repeats: &[Record]) -> Result<(), RigError> {
        let began = Instant::now();
        loop {
            let mut is_direct = true;
            let answers = self.client.produce_once(self.topic, repeats, None);
            for answer in call("repeating records", answers.await)? {
                let stored = call("repeating a record", answer.map_err(Into::into))?;
                if stored.place != Produced::Accepted && !stored.is_duplicate {
                    let why = format!("{} has stored a repeat after a move", self.topic);
                    return Err(RigError::Failed(why));
                }
                is_direct &= stored.is_duplicate;
            }
            if is_direct {
                return Ok(());
            }

            self.go_on(began, "the new owner to know its ids")?;
            glommio::timer::sleep(REPEAT_EVERY).await;
        }
    }

    /// Adds ready records.
    pub(crate) async fn fill(&self, records: u64, record_bytes: usize) -> Result<(), RigError> {
        let batch = vec![Record::new(value(record_bytes)); BATCH as usize];
        for count in batches(records) {
            self.produce(&batch[..count as usize]).await?;
        }
        Ok(())
    }

    /// Leases exactly so many records.
    pub(crate) async fn take(&self, records: u64) -> Result<Vec<Delivery>, RigError> {
        let mut taken = Vec::new();
        let began = Instant::now();
        while (taken.len() as u64) < records {
            self.go_on(began, "deliveries")?;
            let ask = ConsumeRequest {
                max_records: BATCH.min(records - taken.len() as u64) as u32,
                max_bytes: 4 << 20,
                ..super::callers::CONSUME_ROUND
            };
            taken.extend(call(
                "consuming",
                self.client.consume_once(self.topic, ask).await,
            )?);
        }
        Ok(taken)
    }

    pub(crate) async fn settle(&self, leases: &[Lease], how: Settle) -> Result<(), RigError> {
        for part in leases.chunks(BATCH as usize) {
            let settled = self.client.settle_once(self.topic, part, how).await;
            for result in call("settling leases", settled)? {
                call("settling a lease", result.map_err(Into::into))?;
            }
        }
        Ok(())
    }

    /// Leases so many records, and settles them in the given ways in rotation.
    pub(crate) async fn work_off(&self, records: u64, ways: &[Settle]) -> Result<(), RigError> {
        for count in batches(records) {
            let taken = leases(&self.take(count).await?);
            for (nth, how) in ways.iter().enumerate() {
                let part = taken.iter().copied().skip(nth).step_by(ways.len());
                self.settle(&part.collect::<Vec<_>>(), *how).await?;
            }
        }
        Ok(())
    }

    /// Waits until the owner serves the partition and describes it as wanted.
    pub(crate) async fn until(
        &self,
        wanted: &str,
        is_so: impl Fn(&PartitionView) -> bool,
    ) -> Result<(), RigError> {
        let began = Instant::now();
        loop {
            let view = self.client.describe_topic(self.topic).await;
            if view.is_ok_and(|view| {
                view.partitions
                    .iter()
                    .all(|partition| partition.known && is_so(partition))
            }) {
                return Ok(());
            }
            self.go_on(began, wanted)?;
            glommio::timer::sleep(LOOK_EVERY).await;
        }
    }
}
