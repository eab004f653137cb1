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

#[test]
fn a_login_for_no_server_is_wrong_usage() {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_narad-bench"))
        .args(["freeze", "--user=ann", "--narad=/no such program"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}
