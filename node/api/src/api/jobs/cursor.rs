//! Where a listing goes on, and its form as a page token. The node keeps nothing between two pages.

use narad_base::faults;
use narad_base::messages::commands::RecordPosition;
use narad_core::ids::{Offset, PartitionIndex};
use narad_core::meta::Topic;
use narad_wire::error::WireFault;
use narad_wire::view::JobSearch;
use std::collections::BTreeMap;

/// The most partitions whose newest jobs are merged. Each has an offset in the token, which must
/// fit into a URL.
const MERGED_PARTITIONS_MAX: usize = 256;
/// How the token of a listing with the newest first begins.
const NEWEST_PREFIX: &str = "new-";

pub(super) enum Cursor {
    /// By partition and offset, up to the `last` partition.
    Oldest {
        next: Option<RecordPosition>,
        last: PartitionIndex,
    },
    /// Each partition that has jobs left, and the offset below which they are.
    Newest {
        below: BTreeMap<PartitionIndex, Offset>,
    },
}

/// The token of a listing that goes on at a partition and offset.
pub(crate) fn format_position((partition, offset): RecordPosition) -> String {
    format!("{partition}:{offset}")
}

/// The reverse of [`format_position`].
pub(crate) fn parse_position(token: &str) -> Option<RecordPosition> {
    let (partition, offset) = token.split_once(':')?;
    let partition = PartitionIndex(partition.parse().ok()?);
    Some((partition, Offset(offset.parse().ok()?)))
}

fn malformed_token() -> WireFault {
    let hint = "send it as it was answered, with the same partition and order";
    faults::invalid("a malformed page_token", hint)
}

impl Cursor {
    /// Where a search begins, or where its page token says that it goes on.
    pub(super) fn new(topic: &Topic, search: &JobSearch) -> Result<Self, WireFault> {
        let only_partition = search.partition.map(PartitionIndex);
        let token = search.page_token.as_deref();
        let token = token.filter(|token| !token.is_empty());
        let check_partition = |index: PartitionIndex| {
            let partition_count = topic.partitions.len();
            if only_partition.is_some_and(|only| only != index) {
                return Err(malformed_token());
            }
            if index.0 as usize >= partition_count {
                return Err(faults::unknown_partition(
                    topic.name.as_str(),
                    index,
                    partition_count,
                ));
            }
            Ok(())
        };

        if !search.newest {
            let first = (only_partition.unwrap_or(PartitionIndex(0)), Offset(0));
            let from = token.map_or(Some(first), parse_position);
            let from = from.ok_or_else(malformed_token)?;
            check_partition(from.0)?;

            return Ok(Self::Oldest {
                next: Some(from),
                last: only_partition.unwrap_or(PartitionIndex(u32::MAX)),
            });
        }

        let below = match (token, only_partition) {
            (Some(token), _) => parse_newest(token).ok_or_else(malformed_token)?,
            (None, Some(only_partition)) => BTreeMap::from([(only_partition, Offset(u64::MAX))]),
            (None, None) => all_partitions(topic)?,
        };
        below.keys().copied().try_for_each(check_partition)?;
        Ok(Self::Newest { below })
    }

    /// Makes the next page begin no later than with this job.
    pub(super) fn put_back(&mut self, place: RecordPosition) {
        match self {
            Self::Oldest { next, .. } => *next = Some(next.map_or(place, |next| next.min(place))),
            Self::Newest { below } => {
                let below = below.entry(place.0).or_default();
                *below = place.1.plus(1).max(*below);
            }
        }
    }

    /// `None` at the listing's end.
    pub(super) fn to_token(&self) -> Option<String> {
        match self {
            Self::Oldest { next, .. } => next.map(format_position),
            Self::Newest { below } if below.is_empty() => None,
            Self::Newest { below } => {
                let places = below.iter();
                let places = places.map(|(index, offset)| format!("{index}.{offset}"));
                Some(NEWEST_PREFIX.to_owned() + &Vec::from_iter(places).join("-"))
            }
        }
    }

    /// Whether a later page will come to this place.
    pub(super) fn is_ahead(&self, place: RecordPosition) -> bool {
        match self {
            Self::Oldest { next, .. } => next.is_some_and(|next| next <= place),
            Self::Newest { below } => below.get(&place.0).is_some_and(|end| place.1 < *end),
        }
    }
}

fn parse_newest(token: &str) -> Option<BTreeMap<PartitionIndex, Offset>> {
    let places = token.strip_prefix(NEWEST_PREFIX)?.split('-');
    if places.clone().count() > MERGED_PARTITIONS_MAX {
        return None;
    }

    let places = places.map(|place| parse_position(&place.replace('.', ":")));
    places.collect()
}

fn all_partitions(topic: &Topic) -> Result<BTreeMap<PartitionIndex, Offset>, WireFault> {
    let count = topic.partitions.len();
    if count > MERGED_PARTITIONS_MAX {
        let name = &topic.name;
        let message = format!(
            "the newest jobs of at most {MERGED_PARTITIONS_MAX} partitions are listed together, and {name} has {count}"
        );
        return Err(faults::invalid(message, "name one partition"));
    }

    let indexes = (0..count as u32).map(PartitionIndex);
    Ok(indexes.map(|index| (index, Offset(u64::MAX))).collect())
}
