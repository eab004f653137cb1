//! The log goes to standard error, and its latest lines are kept for bug reports.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

/// How many recent log lines are kept in memory, and how many bytes of each: 1 MiB at most.
const LINES: usize = 1_000;
const LINE_BYTES: usize = 1 << 10;

static LATEST: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// The log writer. It expects one line per write, and appends the topic's name to lines that contain a topic id.
pub struct StderrLogWriter;

impl Write for StderrLogWriter {
    fn write(&mut self, given: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(given);
        // Append no topic name to an audit log line, which must end with its JSON.
        let topic = crate::names::topic_in_log_line(&text).filter(|_| !text.ends_with("}\n"));
        let named = topic.map(|topic| format!("{} topic={topic}\n", text.trim_end()));
        let line = named.as_ref().map_or(given, String::as_bytes);
        let kept = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES)])
            .trim_end()
            .to_owned();
        let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.len() == LINES {
            latest.pop_front();
        }
        latest.push_back(kept);
        drop(latest);
        io::stderr().write_all(line).map(|()| given.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn recent_lines() -> VecDeque<String> {
    LATEST
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}
