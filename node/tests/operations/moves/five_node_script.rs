//! The scripted working day on five nodes, each in a network namespace of its own.

use std::path::Path;
use std::process::{Command, Stdio};

#[test]
fn a_working_day_on_five_nodes_ends_as_planned_and_loses_nothing_as_root() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/session.sh");
    let output = Command::new(script)
        .env("NARAD", crate::support::program())
        .env_remove("NARAD_SERVER")
        .stdin(Stdio::null())
        .output()
        .expect("bash runs");
    let text = crate::text(&output);
    assert!(output.status.success(), "{text}");
    // Who reads it knows what happened, and in which order.
    let mut told = text.lines().filter(|line| line.contains("  == "));
    for event in [
        "three founders",
        "join while records come in",
        "are drained at once",
        "is killed in the middle",
        "is cancelled",
        "comes back on its disk",
        "is cut off",
        "is back on the network",
        "ends",
        "what is owned by whom",
    ] {
        assert!(told.any(|line| line.contains(event)), "{event}:\n{text}");
    }
    let last = text.lines().rfind(|line| line.starts_with("acknowledged:"));
    assert!(last.is_some_and(|line| line.ends_with("lost: 0")), "{text}");
}
