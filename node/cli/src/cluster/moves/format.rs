//! Formats running and finished moves, as tables or in one line.

use crate::terminal::output::{render_rows, render_table, table_with_headers};
use narad_core::moves::bottleneck::{Bottleneck, CopyTimes};
use narad_text::units;
use narad_wire::client::{MoveView, MovesView};

/// Most finished moves in the text output; `--json` shows the nodes' whole history.
const FINISHED_SHOWN: usize = 20;

/// Describes the corrupt data that a partition move found on its source node, if any.
pub(crate) fn describe_source_damage(move_view: &MoveView) -> Option<String> {
    let name = format!("{}/{}", move_view.topic, move_view.partition);
    let damage = &move_view.damage;
    (!damage.is_empty()).then(|| format!("{name} was damaged on {}: {damage}", move_view.source))
}

pub(super) fn history(view: &MovesView) -> String {
    let lines = std::iter::once(history_table(view) + &copy_times(&view.finished))
        .chain(view.finished.iter().filter_map(describe_source_damage));
    lines.collect::<Vec<_>>().join("\n")
}

/// Formats finished moves, and the parts of their freezes.
fn history_table(view: &MovesView) -> String {
    if view.finished.is_empty() {
        return "no move has ended since the nodes were started".to_owned();
    }

    let heads = [
        "partition",
        "to",
        ">freeze",
        ">settle",
        ">drain",
        ">persist",
        ">install?",
        ">flip",
        ">takeover",
        ">other",
        ">ready?",
        ">reread?",
    ];

    let rows = view.finished.iter().map(|move_view| {
        let split = &move_view.split;
        let parts = [
            split.settle_us,
            split.drain_us,
            split.persist_us,
            split.install_us,
            split.flip_us,
            split.takeover_us,
        ];
        let other_us = parts
            .into_iter()
            .fold(move_view.freeze_us, u64::saturating_sub);
        let times = [move_view.freeze_us]
            .into_iter()
            .chain(parts)
            .chain([other_us, move_view.ready_us]);
        let mut row = vec![
            format!("{}/{}", move_view.topic, move_view.partition),
            move_view.target.clone(),
        ];
        row.extend(times.map(|us| match us {
            0 => "-".to_owned(),
            us => format!("{:.2}", us as f64 / 1_000.0),
        }));
        row.push(match move_view.reread_bytes {
            0 => "-".to_owned(),
            bytes => units::format_size(bytes),
        });
        row
    });

    let has_ready_time = view.finished.iter().any(|move_view| move_view.ready_us > 0);
    let ready_legend = if has_ready_time {
        "ready: from the end of the freeze until the new owner had its leases, dedup ids and keys\n"
    } else {
        ""
    };

    format!(
        "{}\n\nfreezes and their parts in ms; other: the call that freezes, and waits between the parts\n{ready_legend}{}",
        finished(&view.finished),
        render_rows(&heads, &Vec::from_iter(rows))
    )
}

/// Says how much is left to copy of `count` moves. Some of them may be missing from `moves`.
pub(crate) fn format_bytes_left<'a>(
    moves: impl Iterator<Item = &'a MoveView>,
    count: usize,
) -> String {
    let known: Vec<u64> = moves
        .filter_map(|move_view| move_view.known_bytes_left())
        .collect();
    let bytes = known.iter().sum();
    let is_whole = known.len() >= count;
    let left = if is_whole || bytes > 0 { " left" } else { "" };
    units::format_partly_known_size(bytes, is_whole) + left
}

/// Summarizes the running partition moves in one line.
pub(super) fn summarize_running_moves(view: &MovesView, planned: usize) -> String {
    let bytes_per_s: u64 = view
        .moves
        .iter()
        .map(|move_view| move_view.bytes_per_s)
        .sum();
    let mut text = format!("{} moving, {planned} more planned", view.moves.len());

    if !view.moves.is_empty() {
        text += &format!(
            ", {}",
            format_bytes_left(view.moves.iter(), view.moves.len())
        );
    }
    if bytes_per_s > 0 {
        text += &format!(" at {}", units::format_rate(bytes_per_s));
    }

    if let Some(failing_move) = view
        .moves
        .iter()
        .find(|move_view| !move_view.last_error.is_empty())
    {
        text.push_str(&format!(
            "; {}/{}: {}",
            failing_move.topic, failing_move.partition, failing_move.last_error
        ));
    }
    text
}

pub(super) fn overview(view: &MovesView) -> String {
    let mut text = if view.moves.is_empty() {
        "nothing moves".to_owned()
    } else {
        running(&view.moves) + &waits(&view.moves) + &copy_times(&view.moves)
    };
    if !view.finished.is_empty() {
        let from = view.finished.len().saturating_sub(FINISHED_SHOWN);
        text.push_str("\n\nfinished\n");
        text.push_str(&finished(&view.finished[from..]));
    }
    text
}

/// Says which moves wait for others, as lines to append.
fn waits(moves: &[MoveView]) -> String {
    let waiting = moves.iter().filter(|one| !one.waits_for.is_empty());
    let lines = String::from_iter(waiting.map(|one| {
        format!(
            "\n{}/{} waits for {}, which has fallen behind and goes first at {}",
            one.topic, one.partition, one.waits_for, one.target
        )
    }));

    let blank_line = if lines.is_empty() { "" } else { "\n" };
    format!("{blank_line}{lines}")
}

/// Formats the table of running moves.
fn running(moves: &[MoveView]) -> String {
    // Show freeze details only while a partition is frozen, which is rare, to keep the table
    // narrow.
    let is_any_frozen = moves.iter().any(|move_view| move_view.frozen_for_us > 0);
    let mut heads = vec![
        "partition",
        "from",
        "to",
        "phase",
        ">%",
        ">done",
        ">left",
        ">B",
        ">W/B",
        ">pass",
        ">ETA",
    ];
    heads.extend(is_any_frozen.then_some(">frozen"));
    heads.push("last error");
    let mut rows = table_with_headers(&heads);

    for move_view in moves {
        let mut row = vec![
            format!("{}/{}", move_view.topic, move_view.partition),
            move_view.source.clone(),
            move_view.target.clone(),
            move_view.phase.clone(),
            move_view
                .percent()
                .map_or("-".to_owned(), |percent| percent.to_string()),
            units::format_size(move_view.bytes_done),
            move_view
                .known_bytes_left()
                .map_or("-".to_owned(), units::format_size),
            pace(move_view),
            ratio(move_view),
            move_view.passes.to_string(),
            move_view
                .eta_ms()
                .map_or("-".to_owned(), units::format_millis),
        ];
        if is_any_frozen {
            row.push(match move_view.frozen_for_us {
                0 => "-".to_owned(),
                us => units::format_millis(us.div_ceil(1_000)),
            });
        }
        row.push(move_view.last_error.clone());
        rows.add_row(row);
    }
    render_table(&rows)
}

/// Formats the table of finished moves.
fn finished(moves: &[MoveView]) -> String {
    let heads = [
        "partition",
        "from",
        "to",
        "outcome",
        ">bytes",
        ">B",
        ">W/B",
        ">pass",
        ">took",
        ">freeze",
        "bottleneck",
    ];
    let mut rows = table_with_headers(&heads);

    for move_view in moves {
        // A target that restarted before taking ownership has made no catch-up pass, so convergence
        // is unknown.
        let is_unconverged =
            move_view.outcome == "flipped" && move_view.passes > 0 && !move_view.converged;
        let note = if is_unconverged {
            ", not converged"
        } else {
            ""
        };
        let freeze = if move_view.freeze_us == 0 {
            "-".to_owned()
        } else {
            units::format_micros(move_view.freeze_us)
        };

        rows.add_row(vec![
            format!("{}/{}", move_view.topic, move_view.partition),
            move_view.source.clone(),
            move_view.target.clone(),
            move_view.outcome.clone(),
            units::format_size(move_view.bytes_done),
            pace(move_view),
            ratio(move_view),
            move_view.passes.to_string(),
            units::format_millis(move_view.elapsed_ms),
            freeze,
            move_view
                .bottleneck
                .map_or("-".to_owned(), |part| part.to_string())
                + note,
        ]);
    }
    render_table(&rows)
}

/// Formats where the time went, as a table to append, for the moves whose bottleneck is known.
fn copy_times(moves: &[MoveView]) -> String {
    let measured_moves: Vec<_> = moves
        .iter()
        .filter_map(|move_view| {
            Some((
                move_view,
                move_view.bottleneck?,
                CopyTimes::from(move_view.copy_times?),
            ))
        })
        .collect();
    if measured_moves.is_empty() {
        return String::new();
    }

    let parts = Bottleneck::ALL;
    let part_heads: Vec<_> = parts.iter().map(|part| format!(">{part}")).collect();
    let mut heads = vec!["partition", "to", "bottleneck"];
    heads.extend(part_heads.iter().map(String::as_str));
    let mut rows = table_with_headers(&heads);

    for (move_view, bottleneck, times) in measured_moves {
        let mut row = vec![
            format!("{}/{}", move_view.topic, move_view.partition),
            move_view.target.clone(),
            bottleneck.to_string(),
        ];
        row.extend(parts.iter().map(|&part| match times.part_us(part) {
            0 => "-".to_owned(),
            us => units::format_millis(us.div_ceil(1_000)),
        }));
        rows.add_row(row);
    }

    format!("\n\nwhere the copies' time went\n{}", render_table(&rows))
}

/// Formats the copy rate (B), which is unknown before anything was copied.
fn pace(move_view: &MoveView) -> String {
    match move_view.bytes_per_s {
        0 => "-".to_owned(),
        pace => units::format_rate(pace),
    }
}

/// Formats the ratio of write rate to copy rate (W/B), which is unknown before the first pass.
fn ratio(move_view: &MoveView) -> String {
    if move_view.bytes_per_s == 0 {
        return "-".to_owned();
    }
    format!(
        "{:.2}",
        move_view.write_bytes_per_s as f64 / move_view.bytes_per_s as f64
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;

    fn moving() -> MoveView {
        build_view!(MoveView {
            topic: "orders".into(),
            partition: 3,
            source: "n1".into(),
            target: "n4".into(),
            phase: "catch_up".into(),
            bytes_done: 3 << 30,
            bytes_left: 1 << 30,
            bytes_per_s: 200 << 20,
            write_bytes_per_s: 20 << 20,
            passes: 1,
        })
    }

    #[test]
    fn a_running_move_shows_how_far_it_is() {
        let view = MovesView::new(vec![moving()], Vec::new());
        let text = overview(&view);
        for part in ["orders/3", "catch_up", "75", "3.0 GiB", "200 MiB/s", "0.10"] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(
            text.lines().all(|line| line.chars().count() <= 100),
            "{text}"
        );
    }

    #[test]
    fn a_frozen_source_shows_for_how_long_and_an_unknown_pace_shows_as_such() {
        let mut frozen = moving();
        frozen.phase = "flip_unknown".into();
        frozen.frozen_for_us = 61_200;
        frozen.last_error = "no leader could be reached to learn about the flip".into();
        let mut new = moving();
        new.partition = 11;
        new.bytes_per_s = 0;
        new.phase = "open".into();
        let text = running(&[frozen, new.clone()]);
        assert!(text.contains("frozen") && text.contains("62 ms"), "{text}");
        for line in text.lines() {
            assert!(line.chars().count() <= 100, "{line}");
        }
        let text = running(&[new]);
        assert!(
            !text.contains("frozen") && !text.contains("0 B/s"),
            "{text}"
        );
    }

    #[test]
    fn the_history_shows_the_parts_of_a_freeze_within_the_width() {
        let mut done = moving();
        done.outcome = "superseded".into();
        done.freeze_us = 123_456;
        done.split.drain_us = 100_000;
        done.split.flip_us = 20_000;
        let view = MovesView::new(Vec::new(), vec![done]);
        let text = history(&view);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(words.contains("3.0 GiB 200 MiB/s"), "{text}");
        assert!(words.ends_with("123.46 - 100.00 - 20.00 - 3.46"), "{text}");
        for line in text.lines() {
            assert!(line.chars().count() <= 100, "{line}");
        }
        assert!(history(&MovesView::default()).contains("no move"));
    }

    #[test]
    fn running_and_finished_moves_name_their_bottleneck_and_unmeasured_ones_name_none() {
        let shown = |times: Option<CopyTimes>| {
            let mut full = moving();
            full.bottleneck = times.and_then(|times| times.bottleneck());
            full.copy_times = times.map(Into::into);
            let running = MovesView::new(vec![full.clone()], Vec::new());
            let ended = MovesView::new(Vec::new(), vec![full]);
            [overview(&running), history(&ended), overview(&ended)].map(|text| {
                assert!(text.lines().all(|line| line.len() <= 100), "{text}");
                text.split_whitespace().collect::<Vec<_>>().join(" ")
            })
        };

        let times = CopyTimes {
            throttle_us: 1_000,
            target_disk_us: 2_500_000,
            ..CopyTimes::default()
        };
        let [running, history, ended] = shown(Some(times));
        for text in [running, history] {
            let row = "processor orders/3 n4 target disk 1 ms - - 2.5 s -";
            assert!(text.ends_with(row), "{text}");
        }
        assert!(ended.ends_with("target disk"), "{ended}");

        for text in shown(None) {
            assert!(!text.contains("throttle"), "{text}");
        }
    }

    #[test]
    fn a_stalled_move_says_why() {
        let mut stalled = moving();
        stalled.last_error = "n1 does not answer".into();
        let view = MovesView::new(vec![stalled], Vec::new());
        assert!(summarize_running_moves(&view, 0).contains("n1 does not answer"));
    }

    #[test]
    fn the_history_shows_when_the_new_owner_was_ready() {
        let mut done = moving();
        done.freeze_us = 3_000;
        done.ready_us = 4_500_000;
        done.reread_bytes = 500 << 20;

        let text = history(&MovesView::new(Vec::new(), vec![done]));
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(words.ends_with("3.00 4500.00 500 MiB"), "{text}");
    }

    #[test]
    fn a_finished_move_shows_its_freeze() {
        let mut done = moving();
        done.outcome = "flipped".into();
        done.freeze_us = 3_450;
        let view = MovesView::new(Vec::new(), vec![done]);
        let text = overview(&view);
        assert!(
            text.contains("3.45 ms") && text.contains("not converged"),
            "{text}"
        );
    }
}
