//! The program's exit code for wrong usage. This test also makes Cargo build the program, which the
//! node's tests run.

#[test]
fn wrong_usage_ends_with_2() {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_narad-bench"))
        .args(["check", "--http"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
}
