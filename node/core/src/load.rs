//! The load of a partition or a node: what it stores, and how fast records and bytes come.
//!
//! All count, because a healthy queue is busy and small, an archive is large and idle, and a queue
//! of a few large jobs may be neither, yet cause most writes. Rates of records are per hour, so
//! that many slow partitions add up without fractions.

mod meter;
mod reported;

pub use meter::{AppendRates, LoadMeter};
pub use reported::{MeterId, ReportedRates};

use crate::meta::TopicSettings;

/// The time over which rates are averaged. It spans several bursts of a job that runs each minute.
const RATE_WINDOW_MS: u64 = 300_000;

/// A partition that deletes its acked jobs fills a segment and drops it again, so sizes up to this
/// are chance.
const DISCOUNTED_MAX_BYTES: u64 = 64 << 20;

/// Converts a rate for display.
pub fn records_per_second(records_per_hour: u64) -> f64 {
    records_per_hour as f64 / 3_600.0
}

/// One of the things that the planner spreads over the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadKind {
    /// Stored bytes, without the discounted ones.
    Bytes,
    /// Appended records per hour.
    Jobs,
    /// Appended bytes per second.
    Writes,
    /// All records that were ever appended. They stand in for the rates in a quiet cluster.
    PastJobs,
}

impl LoadKind {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Bytes, Self::Jobs, Self::Writes, Self::PastJobs];
}

/// What a partition costs its owner, or the sum of that for several partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The size of the logs.
    pub bytes: u64,
    /// The part of `bytes` that is no load, although it needs room.
    pub discounted_bytes: u64,
    /// The rate of appended records.
    pub records_per_hour: u64,
    /// The rate of appended bytes.
    pub written_bytes_per_s: u64,
    /// The records that were ever appended, or 0 if they do not count now.
    pub past_records: u64,
}

impl Load {
    /// The load of a partition of this size that gets no records.
    pub const fn of_stored(bytes: u64, settings: &TopicSettings) -> Self {
        let discounted_bytes = match settings.delete_acked {
            true if bytes < DISCOUNTED_MAX_BYTES => bytes,
            true => DISCOUNTED_MAX_BYTES,
            false => 0,
        };

        Self {
            bytes,
            discounted_bytes,
            records_per_hour: 0,
            written_bytes_per_s: 0,
            past_records: 0,
        }
    }

    /// The figure of one kind.
    pub const fn amount(self, kind: LoadKind) -> u64 {
        match kind {
            LoadKind::Bytes => self.bytes.saturating_sub(self.discounted_bytes),
            LoadKind::Jobs => self.records_per_hour,
            LoadKind::Writes => self.written_bytes_per_s,
            LoadKind::PastJobs => self.past_records,
        }
    }

    /// The sum. It saturates, since peers report the figures.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// The difference, or zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: with(self.bytes, other.bytes),
            discounted_bytes: with(self.discounted_bytes, other.discounted_bytes),
            records_per_hour: with(self.records_per_hour, other.records_per_hour),
            written_bytes_per_s: with(self.written_bytes_per_s, other.written_bytes_per_s),
            past_records: with(self.past_records, other.past_records),
        }
    }

    /// The figure of one kind, as a multiple of that of `fair`.
    pub fn multiple_of(self, fair: Self, kind: LoadKind) -> f64 {
        self.amount(kind) as f64 / fair.amount(kind).max(1) as f64
    }

    /// The multiples of all kinds, in the order of [`LoadKind::ALL`].
    pub fn multiples_of(self, fair: Self) -> [f64; 4] {
        LoadKind::ALL.map(|kind| self.multiple_of(fair, kind))
    }
}

impl core::iter::Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::default(), Self::plus)
    }
}
