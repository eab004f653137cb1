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
    /// Not of a dead letter: `true` on a record of an ordered topic that a former owner's disk has handed over late.
    pub const SALVAGED: &str = "narad.salvaged";
}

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
    /// The record as a dead letter. It keeps its producer's headers, and loses its due time and any earlier story.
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
        let kept = self.extras.as_ref().producers_headers();
        self.extras = Extras::new(Fields::default(), kept.chain(own));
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
