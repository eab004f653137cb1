//! Finds the messages of the traces in `cases.txt`, and bounds what is kept.

use super::{EXCERPT_BYTES, ErrorOutput};

/// Each case is `=== ` and the message, and then the output. A `-` stands for no message.
const CASES: &str = include_str!("cases.txt");

fn read(text: &str) -> ErrorOutput {
    let mut output = ErrorOutput::default();
    text.lines().for_each(|line| output.read(line));
    output
}

#[test]
fn the_message_is_found_whatever_was_logged_before() {
    let handled = "Error: old\n    at f (a.js:1:1)\nINFO going on\nError: retrying\nloading\n";

    for case in CASES.split("=== ").skip(1) {
        let (wanted, text) = case.split_once('\n').unwrap();
        for before in ["", "loading\n", &handled.repeat(300)] {
            let output = read(&format!("{before}{text}"));
            assert_eq!(output.message().as_deref().unwrap_or("-"), wanted, "{text}");
            assert!(output.excerpt().ends_with(text.trim_end()), "{text}");
        }
    }
}

#[test]
fn a_long_trace_is_kept_from_its_message_on() {
    for (start, frame, end, message) in [
        (
            "panic: no\n\n",
            "goroutine 7 [sleep]:\nmain.f()\n\t/a.go:3 +0x2e\n\n",
            "exit status 2",
            "panic: no",
        ),
        (
            "Exception in thread \"main\" a.Bad: no\n",
            "\tat A.f(A.java:1)\n",
            "Caused by: a.Worse: é",
            "a.Bad: no; caused by a.Worse: é",
        ),
    ] {
        let output = read(&format!("loading\n{start}{}{end}", frame.repeat(20_000)));
        assert_eq!(output.message().unwrap(), message);

        let excerpt = output.excerpt();
        assert!(excerpt.starts_with(start) && excerpt.len() <= EXCERPT_BYTES);
        assert!(output.tail.len() <= 4 * EXCERPT_BYTES);
        assert!(output.trace.unwrap().excerpt.len() <= 2 * EXCERPT_BYTES);
    }
}

#[test]
fn a_trace_long_before_the_end_leaves_the_last_whole_lines() {
    let log = "légère\n".repeat(5_000);

    for case in CASES.split("=== ").skip(1) {
        let output = read(&format!("{case}{log}"));
        assert_eq!(output.message(), None, "{case}");
        assert_eq!(output.last_line(), "légère");
        assert_eq!(output.excerpt(), "légère\n".repeat(455).trim_end());
    }
}
