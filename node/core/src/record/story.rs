//! The headers in which a dead letter says where it came from, and why.

use super::{Extras, Fields, Record};
use crate::ids::{Offset, PartitionIndex, WallMs};
use alloc::string::ToString;

/// The names of a dead letter's headers. Numbers are written in decimal.
pub mod header {
    /// The topic that it has left.
    pub const TOPIC: &str = "narad.topic";
    /// Its partition there.
    pub const PARTITION: &str = "narad.partition";
    /// Its offset there.
    pub const OFFSET: &str = "narad.offset";
    /// How often it was delivered there.
    pub const DELIVERIES: &str = "narad.deliveries";
    /// When it became a dead letter, in ms since 1970.
    pub const DEAD_AT_MS: &str = "narad.dead_at_ms";
    /// Why its last delivery failed. It is absent where that is not known.
    pub const REASON: &str = "narad.reason";
    /// After a second death: the topic of the first.
    pub const FIRST_TOPIC: &str = "narad.first_topic";
    /// Its partition there.
    pub const FIRST_PARTITION: &str = "narad.first_partition";
    /// Not of a dead letter: `true` on a record of an ordered topic that a former owner's disk has handed over late.
    pub const SALVAGED: &str = "narad.salvaged";
    /// Every one of these.
    pub const ALL: &[&str] = &[
        TOPIC,
        PARTITION,
        OFFSET,
        DELIVERIES,
        DEAD_AT_MS,
        REASON,
        FIRST_TOPIC,
        FIRST_PARTITION,
        SALVAGED,
    ];
}

/// The headers of the last origin, each with that of the first.
const ORIGINS: [(&str, &str); 2] = [
    (header::TOPIC, header::FIRST_TOPIC),
    (header::PARTITION, header::FIRST_PARTITION),
];

/// How a record became a dead letter; [`header`] explains the fields.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Story<'a> {
    pub topic: &'a str,
    pub partition: PartitionIndex,
    pub offset: Offset,
    pub deliveries: u32,
    pub dead_at: WallMs,
    pub reason: Option<&'a str>,
}

impl Record {
    /// The record as a dead letter. It keeps its producer's headers, and loses its due time. Of an earlier story, the origin stays.
    #[must_use]
    pub fn with_story(mut self, story: Story<'_>) -> Self {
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

    /// A dead letter as it goes back. One that has died twice goes to a dead-letter topic, where it needs its first origin.
    #[must_use]
    pub fn returned(mut self) -> Self {
        let old = self.extras.as_ref();
        let origin = ORIGINS
            .into_iter()
            .filter_map(|(last, first)| Some((last.as_bytes(), old.header(first)?)));
        self.extras = Extras::new(Fields::default(), old.producers_headers().chain(origin));
        self
    }

    /// The record as a former owner's disk hands it over. In an ordered topic it is marked, since it comes late.
    #[must_use]
    pub fn salvaged(self, is_ordered: bool) -> Self {
        match is_ordered {
            true => self.header(header::SALVAGED, "true"),
            false => self,
        }
    }

    /// The topic and the partition that a dead letter has left.
    #[must_use]
    pub fn origin(&self) -> Option<(&str, PartitionIndex)> {
        let text = |name| str::from_utf8(self.extras.header(name)?).ok();
        let partition = text(header::PARTITION)?.parse().ok()?;
        Some((text(header::TOPIC)?, PartitionIndex(partition)))
    }
}
