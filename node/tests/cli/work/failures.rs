//! The reason and the detail of a command that fails.

use super::Queue;
use crate::json_lines;
use crate::setup::produce;

#[test]
fn a_failure_names_its_signal_or_message_and_has_the_end_of_standard_error() {
    let queue = Queue::new("--max-deliveries 1 --dead-letter dead");
    let panic = r"printf '\033[31mpanic: no\033[m\r\n\ngoroutine 1:\n\ta.go:3\n' >&2; exit 65";

    for (flags, script, reason, detail) in [
        (
            "",
            "echo loading >&2; kill -KILL $$",
            "killed by signal 9 (SIGKILL); last line: loading",
            Some("loading"),
        ),
        (
            "",
            "exit 137",
            "exit code 137, probably killed by signal 9 (SIGKILL)",
            None,
        ),
        ("", "exit 255", "exit code 255", None),
        (
            "",
            panic,
            "panic: no",
            Some("panic: no\n\ngoroutine 1:\n\ta.go:3"),
        ),
        (
            "--reject-on 65",
            panic,
            "panic: no",
            Some("panic: no\n\ngoroutine 1:\n\ta.go:3"),
        ),
        (
            "--time-limit 2s",
            "printf waiting >&2; exec sleep 1000",
            "ran longer than 2s",
            Some("waiting"),
        ),
    ] {
        produce(&queue.server, "t", "job\n");
        let worker = queue.work(&format!("--count 1 {flags}"), script);
        assert_eq!(worker.code(), Some(0));
        queue.wait_told(reason);

        let dead = json_lines(&queue.ok("consume dead --json --follow --count 1"));
        assert_eq!(dead[0]["headers"]["narad.reason"], reason);
        assert_eq!(dead[0]["headers"]["narad.detail"].as_str(), detail);
    }
}
