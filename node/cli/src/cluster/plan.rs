//! Formats a plan of partition moves as a table with notes.

use crate::terminal::output::{render_table, table_with_headers};
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::{Fact, FactKind, PlanView};

/// The number of partitions that have to move, their known bytes, and whether that is all of their
/// size.
pub(super) fn totals(view: &PlanView) -> (u64, u64, bool) {
    (
        view.total_steps,
        view.total_bytes,
        view.are_all_sizes_known(),
    )
}

/// Says how many partitions have to move, and how large they are.
pub(super) fn format_totals(view: &PlanView) -> String {
    let (count, bytes, is_whole) = totals(view);
    let partitions = count_with_noun(count, "partition", "partitions");
    format!(
        "{partitions} to move, {}",
        units::format_partly_known_size(bytes, is_whole)
    )
}

/// Formats the partition moves and notes of a plan as human-readable text.
pub(super) fn format_move_plan(view: &PlanView) -> String {
    format_plan_with_totals(view, &format_totals(view))
}

/// As [`format_move_plan`], with the caller's line of `totals`.
pub(super) fn format_plan_with_totals(view: &PlanView, totals: &str) -> String {
    let mut text = if view.steps.is_empty() && view.later.is_empty() {
        let is_at_rest = view.facts.iter().all(holds_nothing_back);
        match view.total_steps {
            0 if is_at_rest => "nothing to move".to_owned(),
            0 => "no move is planned".to_owned(),
            _ => format!("no new move can be planned now\n{totals}"),
        }
    } else {
        format!("{}\n{totals}", format_steps(view))
    };

    for note in view.remarks() {
        text.push_str("\nnote: ");
        text.push_str(&note.text);
    }
    text
}

fn holds_nothing_back(fact: &Fact) -> bool {
    fact.kind == FactKind::Skewed || (fact.kind == FactKind::Balanced && fact.count == 0)
}

/// The table of the planned moves.
pub(super) fn format_steps(view: &PlanView) -> String {
    let mut rows = table_with_headers(&["partition", "from", "to", ">size", "start", "reason"]);
    let first_steps = view.steps.iter().map(|step| (step, "now"));
    for (step, start) in first_steps.chain(view.later.iter().map(|step| (step, "later"))) {
        rows.add_row(vec![
            format!("{}/{}", step.topic, step.partition),
            step.from.clone(),
            step.to.clone(),
            units::format_size(step.bytes),
            start.to_owned(),
            step.reason.clone(),
        ]);
    }
    render_table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;
    use narad_wire::client::{PlanStepView, PlanView};

    #[test]
    fn a_plan_shows_steps_and_notes() {
        assert_eq!(format_move_plan(&PlanView::default()), "nothing to move");

        let mut view = build_view!(PlanView {
            steps: vec![PlanStepView {
                topic: "orders".into(),
                partition: 3,
                from: "n1".into(),
                to: "n2".into(),
                reason: "balance".into(),
                bytes: 3 << 20,
            }],
            later: vec![PlanStepView {
                topic: "orders".into(),
                partition: 4,
                ..PlanStepView::default()
            }],
            total_steps: 5_000,
            total_bytes: 7 << 30,
        });
        let note = "n3 is dead: 2 partitions wait for it";
        view.add(Fact::new(FactKind::Other, note.into()));

        let text = format_move_plan(&view);
        let row = |part: &str| {
            let row = text.lines().find(|line| line.contains(part));
            row.unwrap_or_else(|| panic!("{part}: {text}")).to_owned()
        };
        assert!(row("orders/3").contains("3.0 MiB") && row("orders/3").contains("now"));
        assert!(row("orders/4").contains("later"), "{text}");
        assert!(text.contains("5000 partitions to move, 7.0 GiB"), "{text}");
        assert!(text.contains("note: n3 is dead"), "{text}");
    }
}
