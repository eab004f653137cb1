//! How the scripts treat a machine: only Linux, builds at idle priority, and one run at a time.

use crate::support::wait_for;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const LIBRARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/lib");

fn first_line(pipe: Option<impl Read>) -> String {
    let mut line = String::new();
    BufReader::new(pipe.unwrap()).read_line(&mut line).unwrap();
    line.trim_end().to_owned()
}

fn at_idle_priority(script: &str) -> Command {
    let mut command = Command::new(format!("{LIBRARY}/idle.sh"));
    command.args(["sh", "-c", script]);
    command
}

fn printed_at_idle_priority(script: &str) -> String {
    let output = at_idle_priority(script).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_scripts_of_the_readme_tell_another_system_that_a_node_needs_linux() {
    // `uname -s` then prints something other than Linux.
    let dir = tempfile::tempdir().unwrap();
    symlink("/bin/echo", dir.path().join("uname")).unwrap();
    let path = format!("{}:/usr/bin:/bin", dir.path().display());

    for script in ["test.sh", "quickstart.sh"] {
        let mut command = Command::new(format!("{LIBRARY}/../{script}"));
        let output = command.arg("--help").env("PATH", &path).output().unwrap();

        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains("a Narad node needs Linux"), "{message}");
    }
}

#[test]
fn a_build_has_the_idle_policy() {
    let policy = printed_at_idle_priority("chrt --pid $$");
    assert!(policy.contains("SCHED_IDLE"), "{policy}");
}

#[test]
fn a_build_lowers_a_scheduling_group_of_its_own() {
    let own_group = || std::fs::read_to_string("/proc/self/autogroup").ok();
    // A kernel without autogroups has nothing to lower.
    let Some(before) = own_group() else { return };

    let lowered = printed_at_idle_priority("cat /proc/self/autogroup");

    assert!(lowered.ends_with(" nice 19\n"), "{lowered}");
    assert_eq!(own_group(), Some(before));
}

#[test]
fn a_failed_build_keeps_its_exit_code() {
    let status = at_idle_priority("exit 101").status().unwrap();
    assert_eq!(status.code(), Some(101));
}

#[test]
fn a_build_and_its_children_end_with_a_killed_script() {
    let mut command = at_idle_priority("sleep 3600 & echo $!; wait");
    let mut script = command.stdout(Stdio::piped()).spawn().unwrap();
    let compiler_id = first_line(script.stdout.take());

    script.kill().unwrap();
    script.wait().unwrap();

    wait_for("the compiler has ended", || {
        // A process that has ended names no program, even before it is collected.
        let program = std::fs::read_link(format!("/proc/{compiler_id}/exe"));
        program.is_err().then_some(())
    });
}

/// Starts a script that takes the lock in `dir`, as if it were the machine's, and then runs `then`.
fn run_locked(dir: &Path, then: &str) -> Child {
    let script = format!(r#"source "$0/lib.sh"; MACHINE_LOCK="$1"; lock_machine; {then}"#);
    let mut command = Command::new("bash");
    command.args(["-c", &script, LIBRARY]).arg(dir);
    command.env_remove("NARAD_MACHINE_LOCKED");
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

fn wait_success(script: &mut Child) {
    let status = wait_for("the script ends", || script.try_wait().unwrap());
    assert!(status.success());
}

#[test]
fn a_second_run_waits_until_the_first_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = run_locked(dir.path(), "echo runs; read");
    assert_eq!(first_line(first.stdout.take()), "runs");

    let mut second = run_locked(dir.path(), "true");
    let notice = first_line(second.stderr.take());
    assert!(notice.contains("waiting for its lock"), "{notice}");
    assert!(second.try_wait().unwrap().is_none());

    first.kill().unwrap();
    first.wait().unwrap();
    wait_success(&mut second);
}

#[test]
fn a_script_shares_the_lock_of_its_caller() {
    let dir = tempfile::tempdir().unwrap();
    let inner = r#"bash -c 'source "$0/lib.sh"; MACHINE_LOCK="$1"; lock_machine' "$0" "$1"; true"#;

    wait_success(&mut run_locked(dir.path(), inner));
}

#[test]
fn a_node_that_outlives_its_script_keeps_no_lock() {
    let dir = tempfile::tempdir().unwrap();
    // `cat` stands for the node. It ends when this test closes its input.
    let mut first = run_locked(dir.path(), "cat <&0 &");
    wait_success(&mut first);

    wait_success(&mut run_locked(dir.path(), "true"));
}
