//! The program's exit codes. These tests also make Cargo build the program, which the node's tests
//! run.

use std::process::{Command, Output};

// As the build script asks the linker to.
narad_wire::runtime_hooks!();

fn check(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_narad-check"))
        .env_clear()
        .args(args)
        .output()
        .unwrap()
}

#[test]
fn wrong_usage_ends_with_2() {
    assert_eq!(check(&["--http"]).status.code(), Some(2));
}

#[test]
fn a_check_without_text_ends_with_1_and_says_why() {
    // The input is read before any node is called.
    let output = check(&["--topic=t", "--input=/dev/null"]);

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        errors.contains("narad-check: /dev/null has no text"),
        "{errors}"
    );
    assert_eq!(output.status.code(), Some(1));
}
