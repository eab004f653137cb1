//! Formats the load of nodes.

use crate::terminal::output::render_rows;
use narad_core::features::Feature;
use narad_core::load::records_per_second;
use narad_text::units;
use narad_wire::client::{FullMemberView, LoadView, NodeOutlookView};

fn format_rate(load: LoadView) -> String {
    match records_per_second(load.records_per_hour) {
        rate if rate < 100.0 => format!("{rate:.1}"),
        rate => units::format_count(rate as u64),
    }
}

/// A paragraph with each member's bytes and rate; nothing while no member is known to store any.
pub(super) fn format_member_loads(members: &[FullMemberView]) -> String {
    if members
        .iter()
        .filter_map(|member| member.load)
        .all(|load| load.bytes == 0)
    {
        return String::new();
    }

    let rows = members.iter().map(|member| {
        let has_rate = Feature::LoadSpreading.is_supported_by_version(&member.version);
        let bytes = member.load.map(|load| units::format_size(load.bytes));
        let rate = member.load.filter(|_| has_rate).map(format_rate);

        let cells = [Some(member.id.clone()), bytes, rate];
        Vec::from(cells.map(|cell| cell.unwrap_or_else(|| "-".into())))
    });

    let table = render_rows(&["node", ">stored", ">jobs/s"], &Vec::from_iter(rows));
    format!("\n{table}\n")
}

/// A table of the nodes' load as multiples of their shares, and what it would be after the moves.
pub(super) fn format_outlooks(nodes: &[NodeOutlookView]) -> String {
    let has_moves = nodes.iter().any(|node| node.now != node.after);
    let multiple = |value: u64, fair: u64| format!("{:.2}", value as f64 / fair.max(1) as f64);
    let expected = |value: u64, fair: u64| match has_moves {
        true => multiple(value, fair),
        false => String::new(),
    };

    let rows = nodes.iter().map(|node| {
        vec![
            node.node.clone(),
            units::format_size(node.now.bytes),
            multiple(node.now.bytes, node.fair.bytes),
            expected(node.after.bytes, node.fair.bytes),
            format_rate(node.now),
            multiple(node.now.records_per_hour, node.fair.records_per_hour),
            expected(node.after.records_per_hour, node.fair.records_per_hour),
        ]
    });

    let heads = [
        "node", ">stored", ">x share", ">after?", ">jobs/s", ">x share", ">after?",
    ];
    render_rows(&heads, &Vec::from_iter(rows))
}
