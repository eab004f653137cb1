//! Recognises single lines of the traces that runtimes print.

/// How the lines begin that are neither message nor frame, and are part of a trace or follow it:
/// headings, hints, and the remarks of the tools that start programs.
const TRAILERS: [&str; 16] = [
    "During handling of the above exception",
    "The above exception was the direct cause",
    "Exception ignored ",
    "(Use `node ",
    "Node.js v",
    "goroutine ",
    "runtime stack:",
    "stack backtrace:",
    "Stack backtrace:",
    "note: ",
    "exit status ",
    "npm ERR! ",
    "npm error",
    "error Command failed",
    "make: ",
    "make[",
];
const LOG_LEVELS: [&str; 7] = [
    "TRACE", "DEBUG", "INFO", "WARN", "ERROR", "CRITICAL", "FATAL",
];

pub(super) fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

pub(super) fn is_trailer(line: &str) -> bool {
    line == "}" || TRAILERS.iter().any(|start| line.starts_with(start))
}

/// Whether the line begins as a log's do: with a level, a date, a time or a JSON object.
pub(super) fn is_log(line: &str) -> bool {
    let text = line.trim_start_matches('[');
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let has_time = text.len() - rest.len() >= 2 && rest.starts_with(['-', '/', ':']);

    has_time || line.starts_with("{\"") || LOG_LEVELS.iter().any(|level| text.starts_with(level))
}

/// A frame of Node.js, Java, Rust or Ruby.
pub(super) fn is_frame(line: &str) -> bool {
    let text = line.trim_start();
    let has_place = || text.contains([':', '(']);

    is_indented(line) && (text.starts_with("at ") || text.starts_with("from ")) && has_place()
}

/// A line such as `TypeError: …` or `java.io.IOException`.
pub(super) fn is_exception(line: &str) -> bool {
    let name = line.split([':', ' ', '\t']).next().unwrap_or_default();
    name.ends_with("Error") || name.ends_with("Exception")
}

/// The line with which Node.js points at the source that has thrown.
pub(super) fn is_pointer(line: &str) -> bool {
    line.ends_with('^') && line.trim_start().bytes().all(|byte| byte == b'^')
}

pub(super) fn is_node_version(line: &str) -> bool {
    line.starts_with("Node.js v")
}

/// The cause that a line of Java or Node.js names.
pub(super) fn cause(line: &str) -> Option<&str> {
    let of_node = || line.trim_start().strip_prefix("[cause]: ");
    line.strip_prefix("Caused by: ").or_else(of_node)
}

pub(super) fn java_message(line: &str) -> Option<&str> {
    let (_thread, message) = line
        .strip_prefix("Exception in thread \"")?
        .split_once("\" ")?;
    Some(message)
}

pub(super) fn is_go_message(line: &str) -> bool {
    let starts = ["panic: ", "fatal error: ", "SIGSEGV: ", "SIGABRT: "];
    starts.iter().any(|start| line.starts_with(start))
}

pub(super) fn is_go_stack(line: &str) -> bool {
    line.starts_with("goroutine ") || line == "runtime stack:"
}

pub(super) fn is_go_frame(line: &str) -> bool {
    line.starts_with('\t') && (line.contains(".go:") || line.contains(".s:"))
}

/// The message of a line such as `job.rb:3:in 'run': no stock (RuntimeError)`.
pub(super) fn ruby_message(line: &str) -> Option<&str> {
    let (place, rest) = line.split_once(":in ")?;
    let (_method, message) = rest.strip_prefix(['`', '\''])?.split_once("': ")?;

    let has_line_number = place.ends_with(|c: char| c.is_ascii_digit());
    (has_line_number && !is_log(line)).then_some(message)
}

/// A panic's first line, without the thread.
pub(super) fn rust_panic(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("thread '")?;
    Some(&rest[rest.find("panicked at ")?..])
}

/// A heading under the error that Rust's `main` has returned.
pub(super) fn is_rust_section(line: &str) -> bool {
    matches!(line, "Caused by:" | "Stack backtrace:")
}

/// An entry under `Caused by:`, without its number.
pub(super) fn rust_cause(line: &str) -> &str {
    let text = line.trim_start();
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    rest.strip_prefix(": ").unwrap_or(text)
}
