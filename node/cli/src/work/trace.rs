//! Finds the error's message in a command's standard error, among log lines and stack frames. It
//! knows the usual traces of Python, Node.js, Go, Java, Ruby and Rust.
//!
//! Invariants: each line is read once, and memory is bounded however long a trace is. A trace
//! counts only near the end of the output, since a program may log one and go on.

mod lines;
#[cfg(test)]
mod tests;

use lines::{is_frame, is_indented, is_log, is_trailer};

/// What a node keeps of a detail.
pub(super) const EXCERPT_BYTES: usize = 4 << 10;
/// A longer message is cut, so that its cause fits into a reason too.
const MESSAGE_BEFORE_CAUSE_BYTES: usize = 300;
/// The most lines of a message that frames will follow.
const MESSAGE_LINES_MAX: usize = 200;
/// The same for Python, where nothing tells the message's end from the output after it.
const PYTHON_MESSAGE_LINES_MAX: usize = 40;
/// The other lines that may follow an uncaught error, such as a shutdown's log or Go's registers.
const LINES_AFTER_UNCAUGHT_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Python,
    PythonGroup,
    Go,
    Ruby,
    RustPanic,
    /// A message, and then frames or causes: Node.js, Java, and an error from Rust's `main`.
    Exception,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    BeforeMessage,
    Message,
    /// The list under Rust's `Caused by:`.
    Causes,
    Frames,
}

struct Trace {
    kind: Kind,
    stage: Stage,
    /// Whether the trace shows that the program did not handle the error.
    is_uncaught: bool,
    message: String,
    message_lines: usize,
    /// The innermost cause so far.
    cause: String,
    /// The output from the message on. It stops growing beyond [`EXCERPT_BYTES`].
    excerpt: String,
    /// The lines that have followed, and are not part of it.
    other_lines: usize,
}

impl Trace {
    fn new(kind: Kind, is_uncaught: bool, message: &str) -> Self {
        Self {
            kind,
            stage: match message.is_empty() {
                true => Stage::BeforeMessage,
                false => Stage::Message,
            },
            is_uncaught,
            message: message.into(),
            message_lines: 0,
            cause: String::new(),
            excerpt: String::new(),
            other_lines: 0,
        }
    }

    /// The trace that certainly begins with this line.
    fn beginning(line: &str) -> Option<Self> {
        match line {
            "Traceback (most recent call last):" => Some(Self::new(Kind::Python, false, "")),
            "  + Exception Group Traceback (most recent call last):" => {
                Some(Self::new(Kind::PythonGroup, true, ""))
            }
            _ if is_indented(line) => None,
            _ => {
                let java = |message| Self::new(Kind::Exception, true, message);
                let ruby = |message| Self::new(Kind::Ruby, true, message);
                let is_main = || line.starts_with("thread 'main'");
                let rust = |message| Self::new(Kind::RustPanic, is_main(), message);

                (lines::java_message(line).map(java))
                    .or_else(|| lines::rust_panic(line).map(rust))
                    .or_else(|| lines::ruby_message(line).map(ruby))
            }
        }
    }

    /// The trace that begins with this line if frames follow.
    fn possible_beginning(line: &str) -> Option<Self> {
        if lines::is_go_message(line) {
            Some(Self::new(Kind::Go, true, line))
        } else if lines::is_exception(line) {
            Some(Self::new(Kind::Exception, false, line))
        } else if lines::is_pointer(line) {
            Some(Self::new(Kind::Exception, false, ""))
        } else {
            None
        }
    }

    fn is_confirmed_by(&self, line: &str) -> bool {
        match self.kind {
            Kind::Go => lines::is_go_stack(line),
            _ => is_frame(line) || lines::is_rust_section(line) || lines::is_node_version(line),
        }
    }

    /// Reads the next line. Returns whether the trace can still be why the program has ended.
    fn read(&mut self, line: &str) -> bool {
        let is_own = match self.kind {
            _ if line.is_empty() => true,
            Kind::PythonGroup => self.read_group(line),
            _ => self.read_plain(line),
        };
        self.keep(line);

        self.other_lines += usize::from(!is_own);
        self.other_lines == 0 || (self.is_uncaught && self.other_lines <= LINES_AFTER_UNCAUGHT_MAX)
    }

    /// Returns whether the line is part of the trace.
    fn read_plain(&mut self, line: &str) -> bool {
        self.is_uncaught |= lines::is_node_version(line);

        match self.stage {
            Stage::BeforeMessage if self.kind == Kind::Python && is_indented(line) => {}
            Stage::BeforeMessage => self.add_to_message(line),
            _ if line == "Caused by:" => self.stage = Stage::Causes,
            Stage::Causes if is_indented(line) => self.cause = lines::rust_cause(line).into(),
            _ if self.kind == Kind::Go && lines::is_go_frame(line) => self.other_lines = 0,
            _ if is_frame(line) || is_trailer(line) => self.stage = Stage::Frames,
            Stage::Message if self.is_message_continued_by(line) => self.add_to_message(line),
            _ => {
                self.stage = Stage::Frames;
                let Some(cause) = lines::cause(line) else {
                    return is_indented(line);
                };
                self.cause = cause.into();
            }
        }
        true
    }

    /// As [`Self::read_plain`]. A group's own message says little, so this takes its first error.
    fn read_group(&mut self, line: &str) -> bool {
        let drawn = line.trim_start();
        if self.stage == Stage::Frames {
            return drawn.starts_with(['|', '+']);
        }

        let text = drawn.strip_prefix("| ").unwrap_or(drawn);
        if drawn.starts_with("+-+") || text.ends_with("(most recent call last):") {
            self.stage = Stage::BeforeMessage;
            self.message.clear();
            self.excerpt.clear();
        } else if drawn.starts_with("+--") {
            self.stage = Stage::Frames;
        } else if text != "|" && (self.stage == Stage::Message || !is_indented(text)) {
            self.add_to_message(text);
        }
        true
    }

    fn is_message_continued_by(&self, line: &str) -> bool {
        let most = match self.kind {
            Kind::Python => PYTHON_MESSAGE_LINES_MAX,
            _ => MESSAGE_LINES_MAX,
        };
        self.message_lines < most && !is_log(line) && lines::cause(line).is_none()
    }

    fn add_to_message(&mut self, line: &str) {
        self.stage = Stage::Message;
        self.message_lines += 1;

        if self.message.len() < EXCERPT_BYTES {
            self.message
                .extend((!self.message.is_empty()).then_some(' '));
            self.message.push_str(line.trim());
        }
    }

    fn keep(&mut self, line: &str) {
        if self.stage != Stage::BeforeMessage && self.excerpt.len() <= EXCERPT_BYTES {
            self.excerpt.push_str(line);
            self.excerpt.push('\n');
        }
    }

    /// Takes in a trace that follows this one at once, if it tells of the same failure.
    fn absorb(&mut self, next: &Self) -> bool {
        if self.kind != next.kind || self.other_lines > 0 {
            return false;
        }

        match self.kind {
            Kind::Ruby => self.cause.clone_from(&next.message),
            // A thread's panic makes those panic that wait for it, with less to say.
            Kind::RustPanic => self.is_uncaught |= next.is_uncaught,
            _ => return false,
        }
        self.stage = Stage::Frames;
        true
    }
}

/// What is worth keeping of a command's standard error.
#[derive(Default)]
pub(super) struct ErrorOutput {
    last_line: String,
    /// The last lines: all, or more than [`EXCERPT_BYTES`] of them.
    tail: String,
    trace: Option<Trace>,
    /// Lines that may turn out to be the beginning of a trace.
    possible: Option<Trace>,
}

impl ErrorOutput {
    /// Reads a line of plain text. The caller bounds its length.
    pub(super) fn read(&mut self, line: &str) {
        let line = line.trim_end();
        self.follow_traces(line);

        if !line.is_empty() {
            line.trim_start().clone_into(&mut self.last_line);
        }

        self.tail.push_str(line);
        self.tail.push('\n');
        if self.tail.len() > 4 * EXCERPT_BYTES {
            let start = self.tail.len() - 2 * EXCERPT_BYTES;
            self.tail.drain(..self.tail.floor_char_boundary(start));
        }
    }

    /// Advances the current trace and the possible one by a line, or begins a new one.
    fn follow_traces(&mut self, line: &str) {
        if let Some(new_trace) = Trace::beginning(line) {
            // Python reports errors of destructors while it shuts down.
            let is_ignored = self.last_line.starts_with("Exception ignored ");
            match &mut self.trace {
                Some(trace) if is_ignored => {
                    trace.stage = Stage::Frames;
                    trace.is_uncaught = true;
                }
                trace => {
                    let is_absorbed = trace.as_mut().is_some_and(|trace| trace.absorb(&new_trace));
                    if !is_absorbed {
                        *trace = Some(new_trace);
                    }
                }
            }

            if let Some(trace) = &mut self.trace {
                trace.keep(line);
            }
            self.possible = None;
            return;
        }

        if let Some(trace) = self.possible.take_if(|trace| trace.is_confirmed_by(line)) {
            self.trace = Some(trace);
        }
        // Each trace reads the line, and is dropped if it can no longer be why the program has
        // ended.
        self.trace.take_if(|trace| !trace.read(line));
        self.possible.take_if(|trace| !trace.read(line));

        if let Some(mut trace) = Trace::possible_beginning(line) {
            trace.keep(line);
            self.possible = Some(trace);
        }
    }

    /// The message of the trace at the end, with its innermost cause.
    pub(super) fn message(&self) -> Option<String> {
        let Trace { message, cause, .. } = self.trace.as_ref()?;
        if message.contains(cause.as_str()) {
            return (!message.is_empty()).then(|| message.clone());
        }

        let message = &message[..message.floor_char_boundary(MESSAGE_BEFORE_CAUSE_BYTES)];
        Some(format!("{message}; caused by {cause}"))
    }

    /// The last line that has any text.
    pub(super) fn last_line(&self) -> &str {
        &self.last_line
    }

    /// The end of the output, or the part from the trace's message on if that lies before the end.
    /// It has whole lines, unless one alone is too long.
    pub(super) fn excerpt(&self) -> &str {
        let from_message = self.trace.as_ref().map_or("", |trace| &trace.excerpt);
        if from_message.len() > EXCERPT_BYTES {
            let start = &from_message[..from_message.floor_char_boundary(EXCERPT_BYTES)];
            return start.rsplit_once('\n').map_or(start, |(lines, _)| lines);
        }

        let tail = self.tail.trim_end();
        let start = tail.ceil_char_boundary(tail.len().saturating_sub(EXCERPT_BYTES));
        let (before, end) = tail.split_at(start);
        match before.is_empty() || before.ends_with('\n') {
            true => end,
            false => end.split_once('\n').map_or(end, |(_, lines)| lines),
        }
    }
}
