//! What a partition holds while its pauses are measured.
//!
//! Invariants: none of these jobs can be delivered. A worker that had a backlog to work on would
//! not notice that new jobs are held up.

use crate::error::{RigError, call};
use crate::rig::callers::{dedup_id, value};
use crate::rig::moves::{Mover, Route};
use crate::rig::stock::{self, BATCH, Stock};
use narad_core::defaults::DEDUP_WINDOW_MAX_MS;
use narad_wire::client::Record;
use std::time::Duration;

/// Beyond the end of any run.
const DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The values of one call, well within the limit of a request.
const BATCH_BYTES: u64 = 2 << 20;
/// More than a key, an id and their times add to a record in a log.
const OVERHEAD_BYTES: u64 = 128;

/// What the jobs of a moving partition are like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Finished jobs without ids
    Plain,
    /// Finished jobs whose ids are still in the window
    Ids,
    /// Scheduled jobs whose ids count until they are done
    UntilDone,
    /// An ordered topic whose jobs wait behind one leased key
    Ordered,
    /// The same, with ids
    OrderedIds,
    /// An ordered topic with a scheduled job for each of many keys
    ScheduledKeys,
    /// The same in a replacing topic
    Replacing,
    /// A fair topic whose jobs wait for their one key's bound
    Fair,
}

/// How many jobs a partition holds, and how large they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Size {
    pub(crate) records: u64,
    pub(crate) record_bytes: u64,
}

impl Size {
    /// The most that such a partition takes on a disk.
    pub(crate) fn log_bytes(self) -> u64 {
        self.records * (self.record_bytes + OVERHEAD_BYTES)
    }
}

impl std::str::FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let size = text.split_once('x').and_then(|(records, bytes)| {
            Some(Self {
                records: records.parse::<u32>().ok()?.into(),
                record_bytes: crate::units::parse_bytes(bytes).ok()?,
            })
        });
        size.filter(|size| size.records > 0 && size.record_bytes < 1 << 20)
            .ok_or("write a number of jobs and a size below 1MiB, as in 10000x50kB")
    }
}

impl std::fmt::Display for Size {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} x {}", self.records, self.record_bytes)
    }
}

impl Case {
    /// Also the name of its topic.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Ids => "ids",
            Self::UntilDone => "until-done",
            Self::Ordered => "ordered",
            Self::OrderedIds => "ordered-ids",
            Self::ScheduledKeys => "scheduled-keys",
            Self::Replacing => "replacing",
            Self::Fair => "fair",
        }
    }

    pub(super) fn has_ids(self) -> bool {
        matches!(self, Self::Ids | Self::UntilDone | Self::OrderedIds)
    }

    /// One of the jobs with which the partition is filled.
    pub(super) fn record(self, number: u64, value: &[u8]) -> Record {
        let record = Record::new(value.to_vec());
        let record = match self {
            Self::Plain | Self::Ids => record,
            Self::UntilDone => record.delay(DELAY),
            Self::Ordered | Self::OrderedIds | Self::Fair => record.key("busy"),
            Self::ScheduledKeys | Self::Replacing => record.key(dedup_id(number)).delay(DELAY),
        };
        match self.has_ids() {
            true => record.dedup_id(dedup_id(number)),
            false => record,
        }
    }

    /// Creates its topic at a node that does not lead, and fills it.
    pub(super) async fn fill(self, mover: &Mover, size: Size) -> Result<(), RigError> {
        let topic = self.name();
        eprintln!("freeze: filling {topic} with {size} bytes");
        let mut settings = stock::settings();
        settings.dedup_window_ms = DEDUP_WINDOW_MAX_MS;
        settings.dedup_until_done = self == Self::UntilDone;
        settings.ordered = matches!(self, Self::Ordered | Self::OrderedIds | Self::ScheduledKeys);
        settings.replace_waiting = self == Self::Replacing;
        settings.key_max_leases = (self == Self::Fair).into();

        let client = mover.servers.next();
        let created = client.create_topic(topic, 1, None, &settings);
        call("creating a topic", created.await)?;
        let (_, moved) = mover.once(topic, Route::Follower, 0, 0).await?;
        mover.servers.prefer(mover.addr(&moved.target));
        let stock = Stock::of(mover.servers.next(), topic, &mover.stop);

        let value = value(size.record_bytes as usize);
        let batch_records = BATCH.min(BATCH_BYTES / size.record_bytes.max(1));
        for first in (0..size.records).step_by(batch_records as usize) {
            let numbers = first..size.records.min(first + batch_records);
            let batch = Vec::from_iter(numbers.map(|number| self.record(number, &value)));
            stock.produce(&batch).await?;
        }
        let all_stored = stock.until("all records", |partition| partition.hwm == size.records);
        all_stored.await?;

        match self {
            Self::Plain | Self::Ids => {
                call("purging", stock.client.purge_topic(topic, false).await).map(drop)
            }
            Self::Ordered | Self::OrderedIds | Self::Fair => stock.take(1).await.map(drop),
            Self::UntilDone | Self::ScheduledKeys | Self::Replacing => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Size;

    #[test]
    fn a_size_is_a_number_of_jobs_and_their_bytes() {
        let size: Size = "10000x50kB".parse().unwrap();
        assert_eq!((size.records, size.record_bytes), (10_000, 50_000));

        for wrong in ["", "10000", "x16", "10x", "0x16", "-1x16", "10x1MiB"] {
            assert!(wrong.parse::<Size>().is_err(), "{wrong}");
        }
    }
}
