//! Estimates the duration of a drain from its plan.

use super::time_left::scale;
use crate::cluster::plan::{format_totals, totals};
use narad_core::health::Health;
use narad_core::planner::ConcurrentMoveLimits;
use narad_text::units;
use narad_wire::client::{FactKind, MemberView, MovesView, PlanStepView, PlanView};
use std::collections::{BTreeMap, BTreeSet};

const UNKNOWN: &str = "the time that this takes is not known yet";

/// How much has to move off `nodes`, and how long that takes, as text and in ms. The pace is that
/// of the moves after `since_move_id`, which ran under the present `limit` of a node (0: none).
pub(super) fn estimate(
    nodes: &[String],
    plan: &PlanView,
    moves: &MovesView,
    members: &[MemberView],
    limit: u64,
    since_move_id: u64,
) -> (String, Option<u64>) {
    let text = format_totals(plan);
    let (_, bytes, is_whole) = totals(plan);
    if bytes == 0 && is_whole {
        return (text, Some(0));
    }

    if let Some(trouble) = describe_sick_node(nodes, plan, moves, members) {
        return (format!("{text}; {UNKNOWN}, because {trouble}"), None);
    }

    let pace = median_pace(moves, since_move_id);
    let running = moves
        .moves
        .iter()
        .filter(|view| nodes.contains(&view.source));
    let is_held_up = running.clone().any(|view| !view.last_error.is_empty());
    if !is_whole || is_held_up || (pace.is_none() && limit == 0) {
        return (format!("{text}; {UNKNOWN}"), None);
    }

    // The plan's totals include the running moves, and its steps do not.
    let copied = running.clone().map(|view| view.bytes_done);
    let bytes = copied.fold(bytes, u64::saturating_sub);
    let mut plan = plan.clone();
    plan.steps.extend(running.map(|view| PlanStepView {
        from: view.source.clone(),
        to: view.target.clone(),
        bytes: view.bytes_left,
        ..PlanStepView::default()
    }));

    let shape = Shape::of(&plan, bytes);
    let limited_ms = (limit > 0).then(|| time_ms(shape.busiest_node_bytes, limit));
    let paced_ms = pace.map(|pace| time_ms(shape.longest_lane_bytes, pace));
    let ms = limited_ms.max(paced_ms).unwrap_or(0);

    let mut text = format!("{text}; about {}, at the ", units::format_millis(ms));
    let Some(pace) = pace.filter(|_| paced_ms >= limited_ms) else {
        text += &format!("{} that copies are limited to", units::format_rate(limit));
        return (text, Some(ms));
    };
    text += &format!("{} of the latest moves", units::format_rate(pace));

    // Those moves may have had a disk to themselves, which the next ones must share.
    let serial_ms = time_ms(bytes, pace);
    if moves.moves.is_empty() && serial_ms > ms + ms / 2 {
        let serial = units::format_millis(serial_ms);
        text += &format!(", or up to {serial} if parallel moves have to share that rate");
    }
    (text, Some(ms))
}

/// Names a source or target of the drain that may not copy at any known pace, with its condition.
fn describe_sick_node(
    nodes: &[String],
    plan: &PlanView,
    moves: &MovesView,
    members: &[MemberView],
) -> Option<String> {
    let planned = plan.steps.iter().chain(&plan.later).map(|step| &step.to);
    let running = moves
        .moves
        .iter()
        .filter(|view| nodes.contains(&view.source));
    let targets: BTreeSet<_> = planned.chain(running.map(|view| &view.target)).collect();

    // While no move can be planned, any member may be the target that the drain waits for.
    let takes_part = |id: &String| targets.is_empty() || targets.contains(id) || nodes.contains(id);
    let mut involved = members.iter().filter(|member| takes_part(&member.id));

    involved.find_map(|member| {
        let health = Health::from_name(&member.health);
        let can_copy = matches!(health, Health::Well | Health::Degraded);
        (!can_copy).then(|| format!("{} is {}", member.id, health.name()))
    })
}

/// The pace at which the middle byte was copied. Tiny partitions are many, and say nothing about
/// the bandwidth.
fn median_pace(moves: &MovesView, since_move_id: u64) -> Option<u64> {
    let all = moves.moves.iter().chain(&moves.finished);
    let comparable = all.filter(|view| view.move_id > since_move_id && view.bytes_per_s > 0);
    let mut paces =
        Vec::from_iter(comparable.map(|view| (view.bytes_per_s, view.bytes_done.max(1))));
    paces.sort_unstable();

    let sizes = paces.iter().map(|(_, bytes)| *bytes);
    let mut rest_bytes = sizes.fold(0, u64::saturating_add) / 2;
    for (pace, bytes) in paces {
        if bytes > rest_bytes {
            return Some(pace);
        }
        rest_bytes -= bytes;
    }
    None
}

fn time_ms(bytes: u64, bytes_per_s: u64) -> u64 {
    scale(bytes, 1_000, bytes_per_s).max(1)
}

/// How a plan's bytes are divided.
struct Shape {
    /// The most that one node sends or receives.
    busiest_node_bytes: u64,
    /// The most that is copied one after the other, while moves run side by side.
    longest_lane_bytes: u64,
}

impl Shape {
    fn of(plan: &PlanView, total_bytes: u64) -> Self {
        let steps = || plan.steps.iter().chain(&plan.later);
        let sums_by = |node: fn(&PlanStepView) -> &String| {
            let mut sums = BTreeMap::<&String, u64>::new();
            for step in steps() {
                let sum = sums.entry(node(step)).or_default();
                *sum = sum.saturating_add(step.bytes);
            }
            sums
        };
        let sent = sums_by(|step| &step.from);
        let received = sums_by(|step| &step.to);

        // A long plan lists only its first steps.
        let narrower_side = sent.len().min(received.len()).max(1) as u64;
        let listed_sums = sent.values().chain(received.values()).copied();

        // A plan that starts nothing now does not say what the limits allow.
        let said = plan.find(FactKind::AtATime).map(|fact| fact.count);
        let by_default =
            ConcurrentMoveLimits::default().moves_at_a_time(sent.len(), received.len());
        let lanes = said.unwrap_or(by_default as u64).max(1);

        Self {
            busiest_node_bytes: listed_sums.fold(total_bytes / narrower_side, u64::max),
            longest_lane_bytes: steps()
                .map(|step| step.bytes)
                .fold(total_bytes / lanes, u64::max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::planner::PlanNote;
    use narad_wire::build_view;
    use narad_wire::client::{Fact, MoveView};

    #[test]
    fn a_dead_or_suspected_target_is_named_instead_of_a_time() {
        let step = PlanStepView {
            to: "n2".into(),
            bytes: 1_000,
            ..PlanStepView::default()
        };
        let plan = build_view!(PlanView {
            steps: vec![step],
            total_steps: 1,
            total_bytes: 1_000
        });
        let moves = MovesView::new(Vec::new(), Vec::new());

        for (id, health, words) in [
            ("n2", "dead", "not known yet, because n2 is dead"),
            ("n2", "suspect", "not known yet, because n2 is suspect"),
            ("n2", "well", "about"),
            ("n3", "dead", "about"),
        ] {
            let mut member = build_view!(MemberView { id: id.into() });
            member.health = health.into();

            let (text, ms) = estimate(&[], &plan, &moves, &[member], 1_000, 0);
            assert!(text.contains(words), "{text}");
            assert_eq!(ms.is_some(), words == "about", "{text}");
        }
    }

    #[test]
    fn moves_run_side_by_side_as_far_as_the_limits_and_the_largest_partition_allow() {
        let step = |number: u64| PlanStepView {
            from: format!("old{}", number % 2),
            to: format!("new{}", number % 4),
            bytes: 1_000,
            ..PlanStepView::default()
        };
        let mut plan = build_view!(PlanView {
            steps: (0..16).map(step).collect(),
            total_steps: 16,
            total_bytes: 16_000,
        });
        let earlier = build_view!(MoveView {
            move_id: 1,
            bytes_per_s: 1_000,
        });
        let moves = MovesView::new(Vec::new(), vec![earlier]);
        let seconds = |plan: &PlanView, limit| {
            estimate(&[], &plan.clone(), &moves, &[], limit, 0)
                .1
                .unwrap()
                / 1_000
        };

        assert_eq!([seconds(&plan, 0), seconds(&plan, 2_000)], [2, 4]);
        plan.add(Fact::from(&PlanNote::AtATime(2)));
        assert_eq!(seconds(&plan, 0), 8);
        plan.steps[0].bytes = 60_000;
        plan.total_bytes += 59_000;
        assert_eq!(seconds(&plan, 0), 60);
    }

    #[test]
    fn running_moves_count_with_what_they_have_left_unless_one_is_held_up() {
        let plan = build_view!(PlanView {
            total_steps: 3,
            total_bytes: 30_000,
        });

        for (last_error, expected_ms) in [("", Some(4_000)), ("stuck", None)] {
            let running = build_view!(MoveView {
                source: "n4".into(),
                move_id: 1,
                bytes_done: 6_000,
                bytes_left: 4_000,
                bytes_per_s: 1_000,
                last_error: last_error.into(),
            });
            let moves = MovesView::new(vec![running; 3], Vec::new());
            assert_eq!(
                estimate(&["n4".into()], &plan.clone(), &moves, &[], 0, 0).1,
                expected_ms
            );
        }
    }

    #[test]
    fn the_estimate_goes_by_the_median_pace_and_says_what_it_does_not_know() {
        let plan = build_view!(PlanView {
            total_steps: 5_000,
            total_bytes: 1_000 << 20,
        });
        let of = |(move_id, mib): (u64, u64)| {
            build_view!(MoveView {
                move_id,
                bytes_per_s: mib << 20,
            })
        };
        let finished = (1..).zip([0, 10, 100, 900]).map(of);
        let moves = MovesView::new(Vec::new(), finished.collect());

        let says = |plan: &PlanView, limit, since_move_id, words: &str| {
            let (text, ms) = estimate(&[], &plan.clone(), &moves, &[], limit, since_move_id);
            assert_eq!(ms.is_some(), text.contains("about"), "{text}");
            assert!(text.contains(words), "{text}");
        };

        says(&plan, 0, 0, "5000 partitions to move, 1000 MiB; about 10");
        says(&plan, 10 << 20, 0, "10.0 MiB/s that copies are limited to");
        // The limit has changed after the third move, or after the last.
        says(&plan, 0, 3, "900 MiB/s of the latest moves");
        says(&plan, 0, 4, UNKNOWN);

        let unreported = |total_bytes| {
            build_view!(PlanView {
                total_bytes,
                facts: vec![Fact::new(FactKind::SizesUnreported, String::new())],
                ..plan.clone()
            })
        };
        says(
            &unreported(0),
            1,
            0,
            &format!("move, size not known yet; {UNKNOWN}"),
        );
        says(&unreported(2), 0, 0, &format!("at least 2 B; {UNKNOWN}"));
    }
}
