//! The features with which Cargo builds the program. It is only asked; nothing is compiled.

use std::collections::BTreeSet;
use std::process::Command;

/// Every crate of a build of these packages, with its features.
fn crates_of(selection: &[&str], edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["tree", "--locked", "--offline", "--prefix=none"])
        .args(["--format={p} [{f}]", "--edges", edges])
        .args(selection)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.replace(" (*)", "")).collect()
}

fn has_failpoints(crates: &BTreeSet<String>) -> bool {
    crates.iter().any(|line| line.contains("failpoints"))
}

#[test]
fn only_tests_turn_failpoints_on() {
    assert!(!has_failpoints(&crates_of(
        &["--workspace"],
        "normal,build"
    )));
    assert!(has_failpoints(&crates_of(
        &["--workspace"],
        "normal,build,dev"
    )));
}

#[test]
fn the_quickstart_compiles_nothing_that_the_install_has_compiled() {
    let install = crates_of(&["-p", "narad"], "normal,build");
    let quickstart = crates_of(&["-p", "narad", "-p", "narad-check"], "normal,build");

    let changed = Vec::from_iter(install.difference(&quickstart));
    assert!(
        changed.is_empty(),
        "narad-check adds features to {changed:?}; ask for them in node/Cargo.toml too"
    );
}

#[test]
fn the_quickstart_adds_only_the_checker_and_three_small_crates() {
    let install = crates_of(&["-p", "narad"], "normal,build");
    let quickstart = crates_of(&["-p", "narad", "-p", "narad-check"], "normal,build");

    let added: Vec<_> = quickstart
        .difference(&install)
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert_eq!(
        added,
        ["byteorder", "hdrhistogram", "hyper-util", "narad-check"]
    );
}
