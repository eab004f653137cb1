//! Computes which topics and records are affected by deleting or detaching a topic.
//!
//! The result depends only on the topic list that every user may read, so it reveals nothing that
//! grants would hide.

use super::{ChildView, PartitionView, TopicView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// One topic that a delete or a detach affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TouchView {
    /// The affected topic's name.
    pub topic: String,
    /// This topic's relation to the deleted or detached one: `itself`, `parent`, `child`,
    /// `dead_letter` or `dead_letter_source`.
    pub relation: String,
    /// Number of affected records.
    pub records: u64,
    /// Whether the record count is exact; it is not if a partition owner did not respond.
    pub exact: bool,
    /// What the delete or detach does to this topic, as readable text.
    pub note: String,
}

/// How an affected topic relates to the topic that is deleted or detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The topic that is itself deleted or detached.
    Itself,
    /// The parent of the deleted or detached topic.
    Parent,
    /// A child of the deleted or detached topic.
    Child,
    /// The dead-letter topic of the deleted topic.
    DeadLetter,
    /// A topic that sends its dead letters to the deleted topic.
    DeadLetterSource,
}

/// A record count that is exact, or a lower or upper bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// Exactly this many records.
    Exactly(u64),
    /// At least this many records.
    AtLeast(u64),
    /// At most this many records.
    AtMost(u64),
}

impl Count {
    const fn told(records: u64, by_all_owners: bool) -> Self {
        if by_all_owners {
            Self::Exactly(records)
        } else {
            Self::AtLeast(records)
        }
    }

    /// Sums a per-partition record count over all partitions of a topic.
    pub fn sum(topic: &TopicView, figure: impl Fn(&PartitionView) -> u64) -> Self {
        let records = topic.partitions.iter().map(figure);
        Self::told(
            records.fold(0, u64::saturating_add),
            topic.partitions.iter().all(|partition| partition.known),
        )
    }

    /// The count, whether it is exact or a bound.
    pub const fn records(self) -> u64 {
        let (Self::Exactly(records) | Self::AtLeast(records) | Self::AtMost(records)) = self;
        records
    }

    /// Formats the count with a noun, as in `at least 2 delayed records`.
    pub fn of(self, noun: &str) -> String {
        let plural = if self.records() == 1 { "" } else { "s" };
        format!("{self} {noun}{plural}")
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exactly(records) => write!(f, "{records}"),
            Self::AtLeast(records) => write!(f, "at least {records}"),
            Self::AtMost(records) => write!(f, "up to {records}"),
        }
    }
}

impl Relation {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Itself => "itself",
            Self::Parent => "parent",
            Self::Child => "child",
            Self::DeadLetter => "dead_letter",
            Self::DeadLetterSource => "dead_letter_source",
        }
    }
}

impl TouchView {
    /// Describes how a delete or a detach affects one topic, and how many of its records.
    pub fn new(topic: &str, relation: Relation, count: Count, note: String) -> Self {
        Self {
            topic: topic.into(),
            relation: relation.as_str().into(),
            records: count.records(),
            exact: matches!(count, Count::Exactly(_)),
            note,
        }
    }

    /// Whether the affected records are unfinished jobs that are lost, or may be.
    pub fn may_lose_jobs(&self) -> bool {
        let losing = [Relation::Itself, Relation::Parent, Relation::Child].map(Relation::as_str);
        losing.contains(&self.relation.as_str()) && (self.records > 0 || !self.exact)
    }

    /// Lists the effects of deleting `topic`. `topics` must include its parent, its dead-letter
    /// topic and its dead-letter sources, with statistics.
    pub fn of_delete(topic: &TopicView, topics: &[TopicView]) -> Vec<Self> {
        let name = &topic.name;
        let mut effects = Vec::new();

        let unacked = Count::sum(topic, PartitionView::unfinished);
        if unacked != Count::Exactly(0) {
            let note = format!("{name} loses {}", unacked.of("unacked record"));
            effects.push(Self::new(name, Relation::Itself, unacked, note));
        }

        let sources = topics
            .iter()
            .filter(|source| source.settings.dead_letter == *name);
        effects.extend(sources.map(|source| deprived(source, name)));

        effects.extend(topic.children.iter().map(|child| {
            let (count, records) = pending(child);
            let note = format!(
                "the child {} is detached and loses {records}; a new topic named {name} does not feed it",
                child.name
            );
            Self::new(&child.name, Relation::Child, count, note)
        }));

        effects.extend(link(topic, topics).map(|(parent, child)| {
            let (count, records) = pending(child);
            let note = format!(
                "the parent {parent} stops feeding {name}, which lacks {records}; a new topic of that name is not attached"
            );
            Self::new(parent, Relation::Parent, count, note)
        }));

        effects.extend(left_behind(topic, topics));
        effects
    }

    /// The further effect of deleting a topic whose records wait in ingress WALs. A node that did
    /// not respond may have more of them.
    pub fn of_undispatched(topic: &TopicView) -> Option<Self> {
        let name = &topic.name;
        let count = Count::AtLeast(topic.undispatched);

        let note = format!(
            "{name} loses {} in ingress WALs",
            count.of("confirmed record")
        );
        (topic.undispatched > 0).then(|| Self::new(name, Relation::Itself, count, note))
    }

    /// Lists the effects of detaching `topic`; empty if it is not attached. `topics` must include
    /// its parent, with statistics.
    pub fn of_detach(topic: &TopicView, topics: &[TopicView]) -> Vec<Self> {
        let touch = link(topic, topics).map(|(parent, child)| {
            let (count, records) = pending(child);
            let mut note = format!("{} loses {records} of its parent {parent}", topic.name);
            if count != Count::Exactly(0) {
                note += ", whose retention stops sparing them; attaching it --from start brings all that the parent \
                         still holds";
            }
            Self::new(parent, Relation::Parent, count, note)
        });
        touch.into_iter().collect()
    }
}

/// The name of a topic's parent, and the topic's entry in the parent's list of children.
fn link<'a>(topic: &TopicView, topics: &'a [TopicView]) -> Option<(&'a str, &'a ChildView)> {
    let parent = topics.iter().find(|parent| parent.name == topic.parent)?;
    let child = parent.children.iter().find(|child| child.id == topic.id)?;
    Some((&parent.name, child))
}

/// The number of records that a child has not received, as a count and as text.
fn pending(child: &ChildView) -> (Count, String) {
    let count = Count::told(child.lag_records, child.lag_complete);
    let noun = if child.delay_ms > 0 {
        "pending delayed record"
    } else {
        "pending record"
    };
    (count, count.of(noun))
}

/// Describes the effect on a topic whose dead-letter topic is deleted.
fn deprived(source: &TopicView, dead_letter: &str) -> TouchView {
    let name = &source.name;
    let settings = &source.settings;
    let spent = Count::sum(source, |partition| partition.backlog.spent);
    let limited = settings.retention_ms > 0 || settings.retention_bytes > 0;
    let note = format!(
        "{name} loses its dead-letter topic. Its spent records ({spent} now) wait there{} until {dead_letter} is created \
         again or {name} gets another --dead-letter",
        if limited {
            ", as long as its retention keeps them,"
        } else {
            ""
        },
    );
    TouchView::new(name, Relation::DeadLetterSource, spent, note)
}

/// Describes the effect of a delete on the topic's dead-letter topic, if that holds records.
fn left_behind(topic: &TopicView, topics: &[TopicView]) -> Option<TouchView> {
    let name = &topic.settings.dead_letter;
    let count = Count::sum(
        topics.iter().find(|topic| topic.name == *name)?,
        PartitionView::unfinished,
    );
    let others: Vec<&TopicView> = topics
        .iter()
        .filter(|other| other.settings.dead_letter == *name && other.id != topic.id)
        .collect();
    let redrive = match others[..] {
        [only] => format!(
            "a redrive without --to leaves those of {}, and sends any that have no dead-letter headers to {}",
            topic.name, only.name
        ),
        _ => format!("a redrive needs --to for those of {}", topic.name),
    };
    let note = format!(
        "the dead-letter topic {name} keeps {}; {redrive}",
        count.of("record")
    );
    (count != Count::Exactly(0)).then(|| TouchView::new(name, Relation::DeadLetter, count, note))
}
