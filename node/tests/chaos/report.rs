//! The figures of a run, and its coverage: step x fault x role.

use crate::history::Counts;
use crate::plan::{ANY_TIME, BASIC, FAULTS, Fault, ROLES, Role, STEPS, side};
use std::fs;
use std::path::Path;

/// The name under which a meeting is counted.
pub(crate) fn cell(step: &str, fault: Fault, role: Role) -> String {
    format!("@{step} {fault:?} {role:?}")
}

/// Adds a round to `counts.json` in this directory, and writes `report.txt` anew.
pub(crate) fn add(dir: &Path, round: &Counts) {
    let path = dir.join("counts.json");
    let mut counts: Counts = fs::read(&path)
        .map(|bytes| serde_json::from_slice(&bytes).unwrap())
        .unwrap_or_default();
    for (counter, count) in round {
        *counts.entry(counter.clone()).or_default() += count;
    }
    fs::write(path, serde_json::to_vec_pretty(&counts).unwrap()).unwrap();
    fs::write(
        dir.join("report.txt"),
        coverage(&counts) + &figures(&counts),
    )
    .unwrap();
}

pub(crate) fn figures(counts: &Counts) -> String {
    counts
        .iter()
        .filter(|(counter, _)| !counter.starts_with('@'))
        .map(|(counter, count)| format!("{count:>9}  {counter}\n"))
        .collect()
}

fn coverage(counts: &Counts) -> String {
    let count = |step, fault, role| counts.get(&cell(step, fault, role));
    let mut text = String::from(
        "Faults by step, on source/target/leader/other. '.': not reached; '-': not possible.\n",
    );

    let mut reached = 0;
    let mut possible = 0;
    for faults in FAULTS.chunks(7) {
        let mut table = comfy_table::Table::new();
        table.load_style(comfy_table::presets::NOTHING).set_header(
            ["step".into()]
                .into_iter()
                .chain(faults.iter().map(|fault| format!("{fault:?}"))),
        );

        for step in STEPS.into_iter().chain([ANY_TIME]) {
            let cells = faults.iter().map(|&fault| {
                ROLES
                    .map(|role| {
                        if fault.needs_step()
                            && (step == ANY_TIME || ![side(step), Role::Leader].contains(&role))
                        {
                            return "-".into();
                        }
                        possible += 1;
                        count(step, fault, role)
                            .inspect(|_| reached += 1)
                            .map_or(".".into(), u64::to_string)
                    })
                    .join("/")
            });
            table.add_row([step.to_owned()].into_iter().chain(cells));
        }
        text += &format!("\n{table}\n");
    }

    let basic = STEPS
        .into_iter()
        .flat_map(|step| BASIC.map(|fault| (step, fault)));
    let missed: Vec<_> = basic
        .filter(|&(step, fault)| count(step, fault, side(step)).is_none())
        .map(|(step, fault)| format!("{step} x {fault:?}"))
        .collect();
    format!(
        "{text}\n{reached} of {possible} cells reached.\nOf {BASIC:?} on each step's own side, {} not reached: {}\n\n",
        missed.len(),
        missed.join(", ")
    )
}

#[test]
fn what_was_not_reached_is_printed() {
    let text = coverage(&[(cell("flip", Fault::Kill, Role::Target), 3)].into());
    assert!(
        text.contains("./3/./.")
            && text.contains("\n1 of ")
            && text.contains("flip x Pause")
            && !text.contains("flip x Kill"),
        "{text}"
    );
}

#[test]
fn every_failpoint_has_its_row() {
    let quoted = |source: &'static str| source.split('"').skip(1).step_by(2);
    let shard = [
        include_str!("../../shard/src/moves/requests.rs"),
        include_str!("../../shard/src/moves/retire.rs"),
    ];
    let names: std::collections::BTreeSet<_> =
        quoted(include_str!("../../base/src/failpoint/steps.rs"))
            .filter(|text| text.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
            .chain(
                shard
                    .into_iter()
                    .flat_map(quoted)
                    .filter(|text| text.starts_with("source_")),
            )
            .collect();
    assert_eq!(names, STEPS.into());
}
