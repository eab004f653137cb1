//! The headers in which a dead letter says where it came from, and why.

use super::{Extras, ExtrasRef, Fields, Record};
use crate::ids::{Offset, PartitionIndex, WallMs};
use alloc::string::ToString;

/// The names of a dead letter's headers. Numbers are written in decimal.
pub mod header {
    /// The topic that the dead letter came from.
    pub const TOPIC: &str = "narad.topic";
    /// The record's partition in the source topic.
    pub const PARTITION: &str = "narad.partition";
    /// The record's offset in the source partition.
    pub const OFFSET: &str = "narad.offset";
    /// The record's delivery count in the source topic.
    pub const DELIVERIES: &str = "narad.deliveries";
    /// When the record became a dead letter, in ms since 1970.
    pub const DEAD_AT_MS: &str = "narad.dead_at_ms";
    /// Why the record's last delivery failed. It is absent where that is not known.
    pub const REASON: &str = "narad.reason";
    /// The stack trace of that failure, or the like. It is absent where that is not known.
    pub const DETAIL: &str = "narad.detail";
    /// The original topic of a record that was dead-lettered twice.
    pub const FIRST_TOPIC: &str = "narad.first_topic";
    /// The original partition of a record that was dead-lettered twice.
    pub const FIRST_PARTITION: &str = "narad.first_partition";
    /// `true` on a record of an ordered topic that was salvaged late from a former owner's disk.
    /// Not a dead-letter header.
    pub const SALVAGED: &str = "narad.salvaged";
    /// All header names of this module.
    pub const ALL_HEADER_NAMES: &[&str] = &[
        TOPIC,
        PARTITION,
        OFFSET,
        DELIVERIES,
        DEAD_AT_MS,
        REASON,
        DETAIL,
        FIRST_TOPIC,
        FIRST_PARTITION,
        SALVAGED,
    ];
}

/// Marks a record that replaces nothing, with its value. It is an ordinary header, because released
/// programs redrive with a plain produce, which takes no reserved one.
pub(super) const LATE_HEADER: (&str, &str) = ("narad-late", "true");

/// Pairs each header for the latest source with the header for the original source.
const ORIGINS: [(&str, &str); 2] = [
    (header::TOPIC, header::FIRST_TOPIC),
    (header::PARTITION, header::FIRST_PARTITION),
];

/// How a record became a dead letter; [`header`] explains the fields.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct DeadLetterHeaders<'a> {
    pub topic: &'a str,
    pub partition: PartitionIndex,
    pub offset: Offset,
    pub deliveries: u32,
    pub dead_at: WallMs,
    pub reason: Option<&'a str>,
    pub detail: Option<&'a str>,
}

impl ExtrasRef<'_> {
    /// Whether the record is a dead letter, or was redriven or salvaged. Newer records of its key
    /// may then have been stored before it.
    pub fn is_late(self) -> bool {
        let marks = [LATE_HEADER.0, header::TOPIC, header::SALVAGED].map(str::as_bytes);
        self.raw_headers().any(|(name, _)| marks.contains(&name))
    }

    /// When a dead letter died.
    pub fn dead_at(self) -> Option<WallMs> {
        let text = str::from_utf8(self.header(header::DEAD_AT_MS)?).ok()?;
        text.parse().ok().map(WallMs)
    }
}

impl Record {
    /// The record as a dead letter. It keeps its producer's headers, and loses its due time. If it
    /// was a dead letter before, its original topic and partition are kept.
    #[must_use]
    pub fn with_dead_letter_headers(mut self, story: DeadLetterHeaders<'_>) -> Self {
        let numbers = [
            (header::PARTITION, story.partition.0.into()),
            (header::OFFSET, story.offset.0),
            (header::DELIVERIES, story.deliveries.into()),
            (header::DEAD_AT_MS, story.dead_at.0),
        ]
        .map(|(name, number)| (name, number.to_string()));
        let own = [(header::TOPIC, story.topic)]
            .into_iter()
            .chain(numbers.iter().map(|(name, text)| (*name, text.as_str())))
            .chain(story.reason.map(|reason| (header::REASON, reason)))
            .chain(story.detail.map(|detail| (header::DETAIL, detail)))
            .map(|(name, text)| (name.as_bytes(), text.as_bytes()));
        let old = self.extras.as_ref();
        let first = ORIGINS.into_iter().filter_map(|(last, first)| {
            Some((first.as_bytes(), old.header(first).or(old.header(last))?))
        });
        self.extras = Extras::new(
            Fields::default(),
            old.producers_headers().chain(own).chain(first),
        );
        self
    }

    /// Prepares a dead letter for redrive. A record dead-lettered twice returns to a dead-letter
    /// topic, so it keeps its original source in its headers.
    #[must_use]
    pub fn for_redrive(mut self) -> Self {
        let old = self.extras.as_ref();
        let origin = ORIGINS
            .into_iter()
            .filter_map(|(last, first)| Some((last.as_bytes(), old.header(first)?)));
        self.extras = Extras::new(Fields::default(), old.producers_headers().chain(origin));
        self
    }

    /// Prepares a record salvaged from a former owner's disk. In an ordered topic it gets a header,
    /// since it arrives out of order.
    #[must_use]
    pub fn salvaged(self, is_ordered: bool) -> Self {
        match is_ordered {
            true => self.header(header::SALVAGED, "true"),
            false => self,
        }
    }

    /// Marks the record as [late](ExtrasRef::is_late), if it leaves or enters a topic that
    /// `replaces` waiting jobs.
    #[must_use]
    pub fn late_for(self, replaces: bool) -> Self {
        match replaces {
            true => self.header(LATE_HEADER.0, LATE_HEADER.1),
            false => self,
        }
    }

    /// The topic and the partition that a dead letter has left.
    pub fn origin(&self) -> Option<(&str, PartitionIndex)> {
        let text = |name| str::from_utf8(self.extras.header(name)?).ok();
        let partition = text(header::PARTITION)?.parse().ok()?;
        Some((text(header::TOPIC)?, PartitionIndex(partition)))
    }
}
