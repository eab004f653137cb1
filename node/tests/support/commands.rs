//! The program's commands, as tests run them.

use std::io::Write;
use std::process::{Command, Output, Stdio};

/// A command against these servers. It is ended if it hangs.
pub fn narad(server: &str, args: &[&str]) -> Command {
    let mut command = Command::new(super::program());
    command.args(args).env("NARAD_SERVER", server);
    command.env(narad_launch::ALLOW_VOLATILE_DISK, "true");
    // A produce that fails saves its lines there.
    command.env("XDG_STATE_HOME", env!("CARGO_TARGET_TMPDIR"));
    narad_launch::process::limit_time(command.stdin(Stdio::null()), super::HANG);
    command
}

pub fn output(server: &str, args: &[&str]) -> Output {
    narad(server, args).output().expect("narad runs")
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// As [`ok`], with spaces between the arguments.
#[track_caller]
pub fn run(server: &str, line: &str) -> String {
    ok(server, &words(line))
}

pub fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&both).into_owned()
}

/// Runs a command that must succeed; what it printed.
#[track_caller]
pub fn ok(server: &str, args: &[&str]) -> String {
    let output = output(server, args);
    assert!(output.status.success(), "narad {args:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a command that must fail; everything that it printed.
#[track_caller]
pub fn fails(server: &str, args: &[&str]) -> String {
    let output = output(server, args);
    assert!(
        output.status.code() > Some(0),
        "narad {args:?}: {}",
        text(&output)
    );
    text(&output)
}

/// Runs a command that must succeed; the JSON that it printed.
#[track_caller]
pub fn json(server: &str, args: &[&str]) -> serde_json::Value {
    serde_json::from_str(&ok(server, &[args, &["--json"]].concat())).expect("JSON")
}

/// Runs a command that must succeed; its lines, and what it said beside them.
pub fn lines_and_notes(server: &str, args: &[&str]) -> (Vec<String>, String) {
    let output = output(server, args);
    assert!(output.status.success(), "narad {args:?}: {}", text(&output));
    let lines = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(String::from)
        .collect();
    (lines, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
pub fn says(told: &str, parts: &[&str]) {
    for part in parts {
        assert!(told.contains(part), "{part:?} is missing:\n{told}");
    }
}

/// Starts to produce these lines; further arguments as given.
pub fn producing(server: &str, args: &[&str], lines: &[String]) -> std::process::Child {
    let mut child = narad(server, args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("narad runs");
    let mut input = child.stdin.take().expect("a pipe");
    let text = lines.join("\n");
    std::thread::spawn(move || {
        // A command that gives up early closes its end.
        let _ = input.write_all(text.as_bytes());
    });
    child
}

pub fn produce(server: &str, topic: &str, lines: &[String]) {
    let child = producing(server, &["produce", topic], lines);
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}", text(&output));
}
