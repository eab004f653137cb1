//! The tables of `narad topic list` and `describe`, which count records by the same states.
//!
//! Invariants: statistics that no owner has reported are shown as unknown, not as zero.

use crate::terminal::output::render_rows;
use narad_text::units;
use narad_wire::client::{PartitionView, TopicView};
use std::collections::BTreeMap;

/// The columns of [`count_states`]. Blocked and spent records are rare, and the tables are wide.
const STATES: [&str; 5] = [">ready", ">in flight", ">delayed", ">blocked?", ">spent?"];

const fn count_states(partition: &PartitionView) -> [u64; 5] {
    let backlog = &partition.backlog;
    [
        partition.ready(),
        backlog.in_flight,
        backlog.delayed,
        backlog.blocked,
        backlog.spent,
    ]
}

/// Formats how many partitions each node owns, as in `n1 4, n2 4`.
pub(super) fn spread(topic: &TopicView) -> String {
    let mut owners: BTreeMap<&str, u32> = BTreeMap::new();
    for partition in &topic.partitions {
        *owners.entry(&partition.owner).or_default() += 1;
    }
    let shares: Vec<String> = owners.iter().map(|(id, n)| format!("{id} {n}")).collect();
    shares.join(", ")
}

pub(super) fn topics_table(topics: &[TopicView]) -> String {
    let first = ["topic", ">partitions", ">unfinished"];
    let last = [">failures", ">moving?", "owners", "parent?"];
    let rows = Vec::from_iter(topics.iter().map(topic_row));
    render_rows(&[&first[..], &STATES, &last].concat(), &rows)
}

fn topic_row(topic: &TopicView) -> Vec<String> {
    let partitions = || topic.partitions.iter();
    let unknown_mark = if partitions().all(|partition| partition.known) {
        ""
    } else {
        "+?"
    };
    let sum = |field: &dyn Fn(&PartitionView) -> u64| {
        units::format_count(partitions().map(field).fold(0, u64::saturating_add)) + unknown_mark
    };

    let mut row = vec![
        topic.name.clone(),
        topic.partitions.len().to_string(),
        sum(&PartitionView::unfinished),
    ];
    row.extend((0..STATES.len()).map(|state| sum(&|partition| count_states(partition)[state])));
    let moving = partitions().filter(|partition| !partition.target.is_empty());
    row.extend([
        units::format_count(topic.failures) + unknown_mark,
        moving.count().to_string(),
        spread(topic),
        topic.parent.clone(),
    ]);
    row
}

pub(super) fn partitions_table(topic: &TopicView) -> String {
    let first = [
        ">partition",
        "owner",
        "moving to?",
        ">epoch",
        ">start",
        ">frontier",
        ">hwm",
        ">bytes",
    ];
    let rows = Vec::from_iter(topic.partitions.iter().map(partition_row));
    render_rows(&[&first[..], &STATES].concat(), &rows)
}

fn partition_row(partition: &PartitionView) -> Vec<String> {
    let offsets = [partition.start, partition.frontier, partition.hwm];
    let figures = offsets
        .map(units::format_count)
        .into_iter()
        .chain([units::format_size(partition.bytes)])
        .chain(count_states(partition).map(units::format_count));
    let mut row = vec![
        partition.index.to_string(),
        partition.owner.clone(),
        partition.target.clone(),
        partition.epoch.to_string(),
    ];
    row.extend(figures.map(|figure| if partition.known { figure } else { "?".into() }));
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;

    #[test]
    fn a_list_with_every_column_breaks_no_head_or_number() {
        let mut partition = PartitionView {
            known: true,
            hwm: 9_000_000,
            owner: "n1".into(),
            target: "n2".into(),
            ..PartitionView::default()
        };
        partition.backlog.blocked = 1_000_000;
        partition.backlog.spent = 1_000_000;
        let topic = build_view!(TopicView {
            name: "mails".into(),
            parent: "events".into(),
            partitions: vec![partition],
        });
        let table = topics_table(&[topic]);
        for word in ["partitions", "unfinished", "owners", "7,000,000"] {
            assert!(table.contains(word), "{table}");
        }
    }

    #[test]
    fn unknown_figures_are_not_zero() {
        let unknown = partition_row(&PartitionView::default());
        assert!(unknown[4..].iter().all(|cell| cell == "?"), "{unknown:?}");
        let known = PartitionView {
            known: true,
            hwm: 1500,
            frontier: 500,
            ..PartitionView::default()
        };
        assert_eq!(partition_row(&known)[8], "1,000");
        let topic = build_view!(TopicView {
            partitions: vec![known, PartitionView::default()],
        });
        let row = topic_row(&build_view!(TopicView {
            failures: 7,
            ..topic
        }));
        assert_eq!([&row[2], &row[8]], ["1,000+?", "7+?"]);
    }
}
