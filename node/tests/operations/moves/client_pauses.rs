//! The benchmark of the pause that clients see in a move. Its counts are checked, not its times.

use crate::support::program;
use serde_json::Value;

/// The report of one turn with small partitions.
fn measure(more: &[&str]) -> Value {
    let output = crate::bench()
        .args("--json freeze --only cases --case-sizes 300x1kB --moves 1".split(' '))
        .args(["--narad", program(), "--dir", env!("CARGO_TARGET_TMPDIR")])
        .args(more)
        .output()
        .expect("cargo test --workspace builds the benchmark");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn every_case_is_probed_beyond_its_move_and_keeps_its_ids() {
    let report = measure(&[]);
    let cases = report["figures"]["pauses"].as_array().unwrap();
    let wanted = [
        ("plain", 0),
        ("ids", 3),
        ("until-done", 3),
        ("ordered", 0),
        ("ordered-ids", 3),
        ("scheduled-keys", 0),
        ("replacing", 0),
        ("fair", 0),
    ];
    assert_eq!(cases.len(), wanted.len());

    for (case, (name, repeats)) in cases.iter().zip(wanted) {
        let moved = &case["moves"][0];
        assert_eq!(case["case"], name);
        assert_eq!(moved["dropped_repeats"], repeats, "{case}");
        assert!(moved["jobs_after_move"].as_u64() >= Some(20), "{case}");
        assert!(moved["longest_gap_ms"].as_f64() > Some(0.0), "{case}");
    }

    let bars = report["bars"].as_array().unwrap();
    assert_eq!(bars.len(), 2 * wanted.len());
    assert!(bars.iter().all(|bar| bar["bound"]["at_most"] == 300.0));
}

#[test]
fn a_baseline_is_measured_beside_our_program() {
    let report = measure(&["--cases", "plain", "--baseline", program()]);
    let bars = report["bars"].as_array().unwrap();

    for figure in ["freeze", "copy speed"] {
        let name = format!("{figure} / baseline: plain, 300 x 1000");
        let bar = bars.iter().find(|bar| bar["name"] == name).expect(&name);
        assert!(bar["value"].as_f64() > Some(0.0), "{bar}");
    }
}
