//! Formats the load of nodes.

use crate::terminal::output::render_rows;
use narad_core::load::records_per_second;
use narad_text::units;
use narad_wire::client::{LoadView, MemberView, NodeOutlookView};

fn format_rate(load: LoadView) -> String {
    match records_per_second(load.records_per_hour) {
        rate if rate < 100.0 => format!("{rate:.1}"),
        rate => units::format_count(rate as u64),
    }
}

fn format_stored(load: LoadView) -> String {
    let stored = units::format_size(load.bytes);

    match load.discounted_bytes {
        0 => stored,
        _ => format!(
            "{stored} ({} counted)",
            units::format_size(load.counted_bytes())
        ),
    }
}

fn format_writes(load: LoadView) -> String {
    units::format_rate(load.written_bytes_per_s)
}

/// A paragraph with each member's bytes and rates; nothing while no member is known to store any.
pub(super) fn format_member_loads(members: &[MemberView]) -> String {
    if members
        .iter()
        .filter_map(|member| member.load)
        .all(|load| load.bytes == 0)
    {
        return String::new();
    }

    let rows = members.iter().map(|member| {
        let cells = [
            Some(member.id.clone()),
            member.load.map(format_stored),
            member.load.map(format_rate),
            member.load.map(format_writes),
        ];
        Vec::from(cells.map(|cell| cell.unwrap_or_else(|| "-".into())))
    });

    let heads = ["node", ">stored", ">jobs/s", ">written"];
    format!("\n{}\n", render_rows(&heads, &Vec::from_iter(rows)))
}

/// A table of the nodes' load as multiples of their shares, and what it would be after the moves.
pub(super) fn format_outlooks(nodes: &[NodeOutlookView]) -> String {
    let has_moves = nodes.iter().any(|node| node.now != node.after);

    let rows = nodes.iter().map(|node| {
        let cells = |text: fn(LoadView) -> String, amount: fn(LoadView) -> u64| {
            let fair = amount(node.fair).max(1) as f64;
            let multiple = |load| format!("{:.2}", amount(load) as f64 / fair);
            let expected = has_moves.then(|| multiple(node.after));
            [
                text(node.now),
                multiple(node.now),
                expected.unwrap_or_default(),
            ]
        };

        let mut row = vec![node.node.clone()];
        row.extend(cells(format_stored, |load| load.counted_bytes()));
        row.extend(cells(format_rate, |load| load.records_per_hour));
        row.extend(cells(format_writes, |load| load.written_bytes_per_s));
        row
    });

    let mut heads = vec!["node"];
    for kind in [">stored", ">jobs/s", ">written"] {
        heads.extend([kind, ">x share", ">after?"]);
    }
    render_rows(&heads, &Vec::from_iter(rows))
}
