//! What a command prints: tables for people, JSON for programs.
//!
//! Invariants: standard output carries results only; everything else goes to standard error. Tables
//! stay within 100 columns. A reader that goes away ends the command quietly. On a terminal,
//! control characters in records are escaped.

use crate::error::CliResult;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use narad_core::plural::count_with_noun;
use nix::errno::Errno;
use serde::Serialize;
use std::cell::Cell;
use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};
use std::time::{Duration, Instant};

/// Widest table, in columns.
pub(crate) const TABLE_WIDTH_MAX: u16 = 100;
/// Narrowest table, in columns: below it, cells of a table with many columns would be broken into
/// single letters.
const MIN_WIDTH: u16 = 60;

/// Standard output, buffered.
pub struct BufferedStdout {
    writer: BufWriter<StdoutLock<'static>>,
    terminal: bool,
}

impl BufferedStdout {
    /// Takes standard output for the rest of the command.
    pub fn new() -> Self {
        Self {
            writer: BufWriter::with_capacity(64 << 10, io::stdout().lock()),
            terminal: io::stdout().is_terminal(),
        }
    }

    /// Writes one line of text to standard output.
    ///
    /// # Errors
    /// When it cannot be written; a gone reader is [`crate::error::CliError::broken_pipe`].
    pub fn write_line(&mut self, text: impl std::fmt::Display) -> CliResult {
        writeln!(self.writer, "{text}")?;
        Ok(())
    }

    /// Writes a record's bytes and a newline. The bytes are escaped only on a terminal.
    ///
    /// # Errors
    /// As [`BufferedStdout::write_line`].
    pub fn write_record_line(&mut self, bytes: &[u8]) -> CliResult {
        if self.terminal {
            return self.write_line(escape_bytes(bytes));
        }
        self.writer.write_all(bytes)?;
        self.writer.write_all(b"\n")?;
        Ok(())
    }

    /// Writes bytes without escaping.
    ///
    /// # Errors
    /// As [`BufferedStdout::write_line`].
    pub fn write_unescaped(&mut self, bytes: &[u8]) -> CliResult {
        self.writer.write_all(bytes)?;
        Ok(())
    }

    /// Writes a value as one line of JSON.
    ///
    /// # Errors
    /// As [`BufferedStdout::write_line`].
    pub fn write_json_line(&mut self, value: &impl Serialize) -> CliResult {
        if self.terminal {
            // JSON serialization does not escape DEL and the C1 control characters.
            let text = serde_json::to_string(value)?;
            return self.write_line(escaped(&text, |c| format!("\\u{:04x}", u32::from(c))));
        }
        serde_json::to_writer(&mut self.writer, value)?;
        self.writer.write_all(b"\n")?;
        Ok(())
    }

    /// The underlying writer, for code that formats its own output.
    pub fn writer(&mut self) -> &mut dyn Write {
        &mut self.writer
    }

    /// Flushes standard output.
    ///
    /// # Errors
    /// As [`BufferedStdout::write_line`].
    pub fn flush(&mut self) -> CliResult {
        self.writer.flush()?;
        Ok(())
    }

    /// Flushes standard output and, if it is a file, waits until a power cut cannot undo that.
    pub(crate) fn sync(&mut self) -> CliResult {
        self.flush()?;
        match nix::unistd::fdatasync(io::stdout()) {
            // A terminal and /dev/null have nothing to sync.
            Ok(()) | Err(Errno::EINVAL) => Ok(()),
            Err(errno) => Err(io::Error::from(errno).into()),
        }
    }
}

/// Bytes with control characters and what is not UTF-8 written as `\x1b`.
pub(crate) fn escape_bytes(bytes: &[u8]) -> String {
    let escape = |c: char| c.to_string().as_bytes().escape_ascii().to_string();
    let parts = bytes
        .utf8_chunks()
        .map(|part| escaped(part.valid(), escape) + &part.invalid().escape_ascii().to_string());
    parts.collect()
}

fn escaped(text: &str, escape: impl Fn(char) -> String) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && c != '\t' {
            out.push_str(&escape(c));
        } else {
            out.push(c);
        }
    }
    out
}

impl Default for BufferedStdout {
    fn default() -> Self {
        Self::new()
    }
}

/// The width available to tables and notes: the terminal's, at most [`TABLE_WIDTH_MAX`]. A wider
/// table would lose its last columns, which hold the error details.
pub(crate) fn usable_terminal_width() -> u16 {
    let columns = u16::try_from(TerminalSize::of_stdout().columns).unwrap_or(TABLE_WIDTH_MAX);
    columns.clamp(MIN_WIDTH, TABLE_WIDTH_MAX)
}

/// A table with these column heads; those that begin with `>` are numeric and right-aligned.
pub fn table_with_headers(heads: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(usable_terminal_width())
        .set_header(heads.iter().map(|head| head.trim_start_matches('>')));
    for (at, head) in heads.iter().enumerate() {
        let column = table.column_mut(at).expect("a head makes a column");
        column.set_padding((0, 2));
        // The first column has names, which can be neither found nor copied once broken.
        if at == 0 {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
        if head.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Renders rows under these heads. A column whose head ends in `?` is left out if no row has
/// anything to say in it.
pub(crate) fn render_rows(heads: &[&str], rows: &[Vec<String>]) -> String {
    let is_idle = |cell: &str| ["", "-", "0", "?", "0+?"].contains(&cell);
    let is_shown =
        |at: &usize| !heads[*at].ends_with('?') || !rows.iter().all(|row| is_idle(&row[*at]));
    let shown = Vec::from_iter((0..heads.len()).filter(is_shown));
    let heads = Vec::from_iter(shown.iter().map(|at| heads[*at].trim_end_matches('?')));
    let mut table = table_with_headers(&heads);
    // A line that is too long reads better than a number or a head that is broken in two.
    for (column, head) in table.column_iter_mut().zip(&heads).skip(1) {
        let head_width = Width::Fixed(head.len() as u16 + column.padding_width());
        column.set_constraint(match head.starts_with('>') {
            true => ColumnConstraint::ContentWidth,
            false => ColumnConstraint::LowerBoundary(head_width),
        });
    }
    for row in rows {
        table.add_row(shown.iter().map(|at| &row[*at]));
    }
    render_table(&table)
}

/// Renders a table as text, without trailing spaces.
pub fn render_table(table: &Table) -> String {
    table
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Wraps text to `usable_terminal_width` columns and indents continuation lines. Longer words are
/// not split.
pub fn wrap_text(text: &str) -> String {
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    let options = textwrap::Options::new(usable_terminal_width().into())
        .subsequent_indent("  ")
        .break_words(false)
        .word_splitter(textwrap::WordSplitter::NoHyphenation);
    textwrap::fill(&words, options)
}

/// Interval between progress lines when standard error is not a terminal.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// Progress output on standard error: one updating line on a terminal, periodic lines elsewhere,
/// nothing with `--json`.
pub struct ProgressDisplay {
    bar: ProgressBar,
    /// When the last progress line was written, if progress is printed as separate lines.
    lines: Option<Cell<Instant>>,
    as_json: bool,
}

impl ProgressDisplay {
    /// Creates the progress output of a command.
    ///
    /// # Panics
    /// Never: the template is a constant.
    pub fn new(as_json: bool) -> Self {
        let terminal = io::stderr().is_terminal();
        let bar = if as_json || !terminal {
            ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden())
        } else {
            let bar = ProgressBar::new_spinner();
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        };
        let style = ProgressStyle::with_template("{spinner} {wide_msg} {elapsed}");
        bar.set_style(style.expect("the template is right"));
        let lines = (!as_json && !terminal).then(|| Cell::new(Instant::now()));
        Self {
            bar,
            lines,
            as_json,
        }
    }

    /// Progress output for a command that streams results. It is hidden if those go to a terminal.
    pub(crate) fn for_streaming_output(as_json: bool) -> Self {
        let progress = Self::new(as_json);
        if io::stdout().is_terminal() {
            progress.bar.set_draw_target(ProgressDrawTarget::hidden());
        }
        progress
    }

    /// Prints an important message at once on a permanent line; with `--json` as one JSON document.
    pub fn print_notice(&self, message: &str) {
        self.print_notice_with_fields(message, serde_json::json!({}));
    }

    /// As [`Self::print_notice`]; with `--json` the document also has the fields of the object
    /// `fields`.
    pub(crate) fn print_notice_with_fields(&self, message: &str, fields: serde_json::Value) {
        self.bar
            .suspend(|| write_notice(message, fields, self.as_json));
        if let Some(last) = &self.lines {
            last.set(Instant::now());
        }
    }

    /// Takes the progress line away while a result is printed.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Updates the progress message.
    pub fn set_message(&self, message: impl Into<String>) {
        let message = message.into();
        if let Some(last) = &self.lines
            && last.get().elapsed() >= LOG_EVERY
        {
            last.set(Instant::now());
            stderr_line!("narad: {message}");
        }
        self.set_message_if_terminal(message);
    }

    /// Updates the progress message only on a terminal.
    pub(crate) fn set_message_if_terminal(&self, message: String) {
        self.bar.set_message(message);
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Prints a warning in the form of a notice. Unlike a progress display it starts no thread, so it
/// can be used before signals are blocked.
pub fn print_warning(message: &str, as_json: bool) {
    write_notice(
        &format!("warning: {message}"),
        serde_json::json!({}),
        as_json,
    );
}

fn write_notice(message: &str, mut fields: serde_json::Value, as_json: bool) {
    if as_json {
        fields["progress"] = message.into();
        stderr_line!("{fields}");
    } else {
        stderr_line!("narad: {message}");
    }
}

/// Prints a command's result as JSON or as text.
pub fn print_result(
    as_json: bool,
    value: &impl Serialize,
    text: impl std::fmt::Display,
) -> CliResult {
    let mut out = BufferedStdout::new();
    if as_json {
        out.write_json_line(value)?;
    } else {
        out.write_line(text)?;
    }
    out.flush()
}

/// Bytes as text for JSON, or as hexadecimal when they are no text: (field name suffix, text).
pub(crate) fn bytes_as_text_or_hex(bytes: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("", text.to_owned()),
        Err(_) => ("_hex", data_encoding::HEXLOWER.encode(bytes)),
    }
}

/// The dimensions of a terminal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TerminalSize {
    /// The terminal's width, in characters.
    pub columns: usize,
    /// The terminal's height, in lines.
    pub rows: usize,
}

impl TerminalSize {
    /// The current size of the terminal on standard output. It changes when the window is resized.
    pub(crate) fn of_stdout() -> Self {
        let mut told = nix::libc::winsize {
            ws_row: 0,
            ws_col: 0,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        // SAFETY: the call writes to `told` alone, which has the layout that it expects.
        let done = unsafe {
            nix::libc::ioctl(
                nix::libc::STDOUT_FILENO,
                nix::libc::TIOCGWINSZ,
                std::ptr::from_mut(&mut told),
            )
        };

        let known = |count: u16| (done == 0 && count > 0).then_some(usize::from(count));
        let columns = || std::env::var("COLUMNS").ok()?.parse().ok();
        Self {
            columns: known(told.ws_col)
                .or_else(columns)
                .unwrap_or(usize::from(TABLE_WIDTH_MAX)),
            rows: known(told.ws_row).unwrap_or(usize::MAX),
        }
    }

    /// Clips the lines of `text` to the terminal's size, leaving the last row for the cursor.
    pub(crate) fn clip_lines(self, text: &str) -> Vec<String> {
        let all = text.lines().count();
        let room = self.rows.saturating_sub(1).max(1);
        let shown = if all > room { room - 1 } else { all };
        let line = |line: &str| line.chars().take(self.columns).collect();
        let mut lines: Vec<String> = text.lines().take(shown).map(line).collect();
        if shown < all {
            let hidden = all - shown;
            lines.push(line(&format!(
                "{} not shown: the window is too low",
                count_with_noun(hidden, "more row is", "more rows are")
            )));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_stay_within_their_width() {
        let mut wide = table_with_headers(&["id", ">bytes", "reason"]);
        wide.add_row(vec!["n1", "12", &"word ".repeat(60)]);
        let text = render_table(&wide);
        assert!(text.lines().count() > 2, "long cells wrap:\n{text}");
        for line in text.lines() {
            assert!(
                line.chars().count() <= usize::from(TABLE_WIDTH_MAX),
                "{line}"
            );
        }
    }

    #[test]
    fn a_long_name_stays_whole() {
        let name = "n".repeat(usize::from(TABLE_WIDTH_MAX));
        let row = vec![name.clone(), "a few words".to_owned()];

        assert!(render_rows(&["topic", "note"], &[row]).contains(&name));
    }

    #[test]
    fn long_sentences_wrap_between_words() {
        assert_eq!(wrap_text("short enough"), "short enough");
        let text = format!("n1 is held by: {}{}", "word ".repeat(60), "x".repeat(120));
        let wrapped = wrap_text(&text);
        assert_eq!(
            wrapped.split_whitespace().collect::<Vec<_>>(),
            text.split_whitespace().collect::<Vec<_>>()
        );
        for line in wrapped.lines() {
            let fits = line.chars().count() <= usize::from(TABLE_WIDTH_MAX);
            assert!(fits || line.trim().starts_with("xxx"), "{line}");
        }
        assert!(wrapped.lines().skip(1).all(|line| line.starts_with("  ")));
    }

    #[test]
    fn bytes_that_are_no_text_are_hexadecimal() {
        assert_eq!(bytes_as_text_or_hex(b"abc"), ("", "abc".to_owned()));
        assert_eq!(
            bytes_as_text_or_hex(&[0xff, 0x00]),
            ("_hex", "ff00".to_owned())
        );
    }
}
