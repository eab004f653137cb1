//! Records from a file or standard input, one a line, or generated; read on a thread of its own so
//! that a slow source never holds up the connection.
//!
//! Invariants: memory is bounded (a batch is bounded by count and bytes, and few batches wait); a
//! line that is too long is an error with its number, never cut. Every whole line that was read
//! reaches the receiver, also those after an error, so that they can be saved.

use super::source::{Source, Stop};
use crate::error::{CliError, CliResult};
use encoding_rs_io::DecodeReaderBytes;
use std::io::{self, BufRead, BufReader, Read};
use std::thread::JoinHandle;
use tokio::sync::mpsc;

/// Most records per batch. A batch is one produce request, and stays well within the node's limit.
pub(super) const BATCH_RECORDS_MAX: usize = 2_000;
/// Bytes of one batch, after which it is closed: small enough to share group commits with others.
pub(super) const BATCH_TARGET_BYTES: usize = 1 << 20;
/// Batches read ahead of the ones that are being sent.
const BATCHES_AHEAD: usize = 2;
/// Size of the read buffer for the input. A batch ends with the buffer, and keys cut it into a part
/// for each partition. Small parts cost a node more writes for their bytes.
const READ_BUFFER_BYTES: usize = BATCH_TARGET_BYTES;
/// Room beside a record for its byte order mark and its line end.
const LINE_EXTRA_BYTES: usize = 8;

/// How the input is divided into records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputForm {
    /// Lines of text, without byte order marks, the CR of CRLF, and empty lines.
    Text,
    /// Lines that keep every byte but their LF.
    Raw,
    /// One record that keeps every byte.
    Whole,
}

impl InputForm {
    /// Whether this line yields no record.
    pub(super) fn skips(self, line: &[u8]) -> bool {
        self == Self::Text && line.trim_ascii().is_empty()
    }

    pub(super) fn line_end(self) -> Option<u8> {
        (self != Self::Whole).then_some(b'\n')
    }

    fn without_line_end(self, line: &[u8]) -> &[u8] {
        line.strip_suffix(self.line_end().as_slice())
            .unwrap_or(line)
    }
}

/// Input lines that are sent to the cluster in one produce request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InputLineBatch {
    /// The number of the first line, counted from 1.
    first: u64,
    /// The lines, without their line ends, and where in this text each one ends.
    text: Vec<u8>,
    ends: Vec<usize>,
}

impl InputLineBatch {
    fn starting_at(first: u64) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }

    fn push(&mut self, line: &[u8]) {
        self.text.extend_from_slice(line);
        self.ends.push(self.text.len());
    }

    /// The number of the line that follows the batch.
    fn next_number(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    /// Takes the lines out, and leaves the empty batch that follows them.
    fn take(&mut self) -> Self {
        let next = Self::starting_at(self.next_number());
        std::mem::replace(self, next)
    }

    fn is_full(&self, bounds: BatchLimits) -> bool {
        self.ends.len() >= BATCH_RECORDS_MAX
            || self.size_bytes(bounds.key_bytes + bounds.extras_bytes) >= bounds.batch_bytes
    }

    /// The lines with their numbers.
    pub(super) fn lines(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let starts = std::iter::once(&0).chain(&self.ends);
        let lines = starts
            .zip(&self.ends)
            .map(|(start, end)| &self.text[*start..*end]);
        (self.first..).zip(lines)
    }

    /// Copies of the lines whose numbers are wanted.
    pub(super) fn copy_lines(&self, is_wanted: impl Fn(u64) -> bool) -> Vec<(u64, Vec<u8>)> {
        let wanted = self.lines().filter(|(number, _)| is_wanted(*number));
        wanted
            .map(|(number, line)| (number, line.to_vec()))
            .collect()
    }

    /// Bytes of all records, each with a key of `key_bytes`.
    pub(super) fn size_bytes(&self, key_bytes: usize) -> usize {
        self.text.len() + self.ends.len() * key_bytes
    }
}

/// Where `narad produce` gets its records.
#[derive(Debug)]
pub(super) enum ProduceInput {
    /// Records are read from a file or standard input.
    Read(Source),
    /// Synthetic records are generated, with a given count and size.
    Generated {
        /// The number of records.
        count: u64,
        /// Bytes per record.
        size: usize,
    },
}

/// Size limits for input records and batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchLimits {
    /// The largest allowed record value, in bytes.
    pub record_max: usize,
    /// A batch is closed when its records have so many bytes.
    pub batch_bytes: usize,
    /// Bytes of the key that every record gets.
    pub key_bytes: usize,
    /// Bytes of every record's headers and due time, which the limit for a record does not count.
    pub extras_bytes: usize,
}

/// The thread that reads the input.
pub(super) struct InputReader {
    /// Ends after the last batch. What follows an error is only to be saved.
    pub batches: mpsc::Receiver<CliResult<InputLineBatch>>,
    stop: Stop,
    /// Returns the number of the first line that it has not read, if the input has not ended.
    thread: JoinHandle<Option<u64>>,
}

/// What was read of the input and never sent.
pub(super) struct UnsentInput {
    pub batches: Vec<InputLineBatch>,
    /// The number of the first line that was not read, unless the input had ended.
    pub unread_from: Option<u64>,
}

impl InputReader {
    /// Starts reading, in batches of at most [`BATCH_RECORDS_MAX`] and within `bounds`.
    ///
    /// # Panics
    /// When no thread can be made.
    pub(super) fn start(input: ProduceInput, form: InputForm, bounds: BatchLimits) -> Self {
        let (sender, batches) = mpsc::channel(BATCHES_AHEAD);
        let send = move |batch| sender.blocking_send(batch).is_ok();
        let stop = match &input {
            ProduceInput::Read(source) => source.stop(),
            ProduceInput::Generated { .. } => Stop::default(),
        };

        let thread = std::thread::Builder::new()
            .name("input".into())
            .spawn(move || match input {
                ProduceInput::Read(source) => {
                    let stop = source.stop();
                    read(source, form, bounds, &stop, send)
                }
                ProduceInput::Generated { count, size } => {
                    generate(count, size, bounds, send);
                    None
                }
            })
            .expect("a thread for the input can be made");
        Self {
            batches,
            stop,
            thread,
        }
    }

    /// Ends the reading of a [`Source`], and collects the lines that are still on their way.
    pub(super) async fn stop(mut self) -> UnsentInput {
        self.stop.request();
        let mut batches = Vec::new();
        while let Some(batch) = self.batches.recv().await {
            batches.extend(batch.ok());
        }

        let unread_from = self.thread.join().expect("a panic ends the process");
        UnsentInput {
            batches,
            unread_from,
        }
    }
}

fn too_long(what: &str, bounds: BatchLimits) -> CliError {
    let BatchLimits {
        record_max,
        key_bytes,
        ..
    } = bounds;
    let beside = match key_bytes {
        0 => "",
        _ => " beside its key",
    };
    let most = record_max + key_bytes >= narad_core::defaults::RECORD_MAX_BYTES as usize;
    CliError::new(
        "too_large",
        format!("{what} has more than {record_max} bytes, the largest record{beside}"),
        if most {
            narad_wire::error::LARGE_PAYLOAD_HINT
        } else {
            "split it, or raise the topic's limit: narad topic alter TOPIC --max-record-bytes, 1MiB at most"
        },
    )
}

fn cannot_read(number: u64, error: &io::Error) -> CliError {
    CliError::new(
        "input",
        format!("cannot read the input at line {number}: {error}"),
        "check the file or pipe; what was read before has been sent",
    )
}

/// The input in UTF-8, unless its bytes are to be kept.
struct Decoded<'a> {
    text: Box<dyn Read + 'a>,
    is_from_utf16: bool,
}

/// Turns text that begins with the byte order mark of UTF-16 into UTF-8.
fn decoded<'a>(input: impl Read + 'a, form: InputForm) -> io::Result<Decoded<'a>> {
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    // The decoder waits for three bytes, which would hold up a first line of one letter.
    let is_from_utf16 = form == InputForm::Text && matches!(input.fill_buf()?, [0xfe | 0xff, ..]);

    let text: Box<dyn Read> = match is_from_utf16 {
        true => Box::new(DecodeReaderBytes::new(input)),
        false => Box::new(input),
    };
    Ok(Decoded {
        text,
        is_from_utf16,
    })
}

/// The decoder has no strict mode, and puts U+FFFD in the place of what it cannot decode.
fn check_undamaged(number: u64, line: &[u8]) -> CliResult {
    if !String::from_utf8_lossy(line).contains(char::REPLACEMENT_CHARACTER) {
        return Ok(());
    }
    Err(CliError::new(
        "input",
        format!("line {number} is damaged UTF-16"),
        "mend it, or save the input as UTF-8; the lines before it are stored",
    ))
}

/// A line of text, without what an editor adds to it.
fn clean_text(number: u64, line: &[u8]) -> CliResult<&[u8]> {
    // Files that were joined have a byte order mark before any line, which this strips too.
    let fault = match narad_wire::text::utf8(line).map(|text| text.trim_end_matches('\r')) {
        Err(_) => "is not UTF-8",
        Ok(text) if text.contains('\0') => "has a NUL byte, so it is not UTF-8 text",
        Ok(text) if text.contains('\r') => "has a CR that ends no line",
        Ok(text) => return Ok(text.as_bytes()),
    };
    Err(CliError::new(
        "input",
        format!("line {number} {fault}"),
        "save the input as UTF-8 with LF or CRLF, or keep each byte with --raw or --whole; \
         the lines before it are stored",
    ))
}

/// What is stored of a line as it was read.
fn checked_line(
    number: u64,
    line: &[u8],
    form: InputForm,
    bounds: BatchLimits,
) -> CliResult<&[u8]> {
    let mut content = form.without_line_end(line);
    // A longer line was cut, perhaps inside a character.
    if form == InputForm::Text && content.len() < bounds.record_max + LINE_EXTRA_BYTES {
        content = clean_text(number, content)?;
    }

    match (form, content.len() > bounds.record_max) {
        (_, false) => Ok(content),
        (InputForm::Whole, true) => Err(too_long("the input", bounds)),
        (_, true) => Err(too_long(&format!("line {number}"), bounds)),
    }
}

/// Splits the input into batches of lines, until it ends, a line is refused, or `send` returns
/// false. Returns the number of the first line that it has not read, if the input has not ended.
fn read(
    input: impl Read,
    form: InputForm,
    bounds: BatchLimits,
    stop: &Stop,
    mut send: impl FnMut(CliResult<InputLineBatch>) -> bool,
) -> Option<u64> {
    let Decoded {
        text,
        is_from_utf16,
    } = match decoded(input, form) {
        Ok(decoded) => decoded,
        Err(error) => {
            send(Err(cannot_read(1, &error)));
            return Some(1);
        }
    };
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, text);
    let mut batch = InputLineBatch::starting_at(1);
    let mut line = Vec::new();

    let error = loop {
        let number = batch.next_number();
        // Reading a little beyond the limit shows that a line is too long, without holding all of
        // it.
        let read_max_bytes = (bounds.record_max + LINE_EXTRA_BYTES) as u64;
        let mut limited = input.by_ref().take(read_max_bytes);
        line.clear();
        let outcome = match form.line_end() {
            Some(line_end) => limited.read_until(line_end, &mut line),
            None => limited.read_to_end(&mut line),
        };

        match outcome.map(|_| checked_line(number, &line, form, bounds)) {
            Err(error) => break cannot_read(number, &error),
            Ok(Err(error)) => break error,
            Ok(Ok(_)) if line.is_empty() => return None,
            Ok(Ok(content)) if !is_from_utf16 => batch.push(content),
            Ok(Ok(content)) => match check_undamaged(number, content) {
                Ok(()) => batch.push(content),
                Err(error) => break error,
            },
        }

        // Send slow input line by line. Keep filling the batch only while another line is already
        // buffered, so a batch never waits for a read.
        let has_buffered_line = input.buffer().contains(&b'\n');
        if (batch.is_full(bounds) || !has_buffered_line) && !send(Ok(batch.take())) {
            return Some(batch.next_number());
        }
        // A terminal would go on after the Ctrl-D that has ended its record.
        if form == InputForm::Whole {
            return None;
        }
    };

    if !batch.ends.is_empty() {
        send(Ok(batch.take()));
    }
    send(Err(error));

    stop.request();
    let has_ended = read_rest(input, line, form, &mut batch);
    let unread_from = (!has_ended).then_some(batch.next_number());
    send(Ok(batch));
    unread_from
}

/// Adds to `batch` the whole lines that a stopped input still yields, unchecked. `text` is what was
/// read of the first one. Returns whether the input has ended.
fn read_rest(
    mut input: impl Read,
    mut text: Vec<u8>,
    form: InputForm,
    batch: &mut InputLineBatch,
) -> bool {
    let has_ended = input.read_to_end(&mut text).is_ok();
    for line in text.split_inclusive(|byte| Some(*byte) == form.line_end()) {
        let content = form.without_line_end(line);
        if has_ended || content.len() < line.len() {
            batch.push(content);
        }
    }
    has_ended
}

/// Sends `count` generated records of `size` bytes in batches, until `send` returns false.
fn generate(
    count: u64,
    size: usize,
    bounds: BatchLimits,
    mut send: impl FnMut(CliResult<InputLineBatch>) -> bool,
) {
    if size > bounds.record_max {
        send(Err(CliError::usage(
            format!(
                "--size is more than {} bytes, the largest record",
                bounds.record_max
            ),
            "choose a smaller --size",
        )));
        return;
    }

    let mut batch = InputLineBatch::starting_at(1);
    for number in 0..count {
        batch.push(&generated(number, size));
        let is_last = number + 1 == count;
        if (batch.is_full(bounds) || is_last) && !send(Ok(batch.take())) {
            return;
        }
    }
}

/// A record of exactly `size` bytes that begins with its number, as far as that fits.
fn generated(number: u64, size: usize) -> Vec<u8> {
    let mut value = format!("{number:020} ").into_bytes();
    value.truncate(size);
    let letters = (0..).map(|at: u64| b'a' + u8::try_from((at + number) % 26).expect("a letter"));
    value.extend(letters.take(size - value.len()));
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(record_max: usize, key_bytes: usize) -> BatchLimits {
        BatchLimits {
            record_max,
            batch_bytes: BATCH_TARGET_BYTES,
            key_bytes,
            extras_bytes: 0,
        }
    }

    fn all(input: &[u8], record_max: usize) -> Vec<CliResult<InputLineBatch>> {
        let mut got = Vec::new();
        let bounds = bounds(record_max, 0);
        read(input, InputForm::Text, bounds, &Stop::default(), |batch| {
            got.push(batch);
            true
        });
        got
    }

    fn values(batches: Vec<CliResult<InputLineBatch>>) -> Vec<Vec<u8>> {
        let batches = batches.into_iter().map(|batch| batch.expect("read"));
        let lines = batches.flat_map(|batch| batch.copy_lines(|_| true));
        lines.map(|(_, line)| line).collect()
    }

    #[test]
    fn batches_are_bounded_and_numbered() {
        let got = all(&b"x\n".repeat(3 * BATCH_RECORDS_MAX), 10);
        let batches = got.into_iter().map(|batch| batch.expect("read"));
        let shapes = Vec::from_iter(batches.map(|batch| (batch.first, batch.ends.len())));
        assert_eq!(shapes, [(1, 2000), (2001, 2000), (4001, 2000)]);
        assert!(all(b"", 100).is_empty());
    }

    #[test]
    fn keys_count_in_the_bytes_of_a_batch() {
        let key_bytes = 10_000;
        let most = |batch: CliResult<InputLineBatch>| {
            let bytes = batch.expect("read").size_bytes(key_bytes);
            assert!(bytes <= BATCH_TARGET_BYTES + key_bytes + 10, "{bytes}");
            true
        };
        let input = b"x\n".repeat(BATCH_RECORDS_MAX);
        let bounds = bounds(10, key_bytes);
        read(&input[..], InputForm::Text, bounds, &Stop::default(), most);
        generate(BATCH_RECORDS_MAX as u64, 10, bounds, most);
    }

    #[test]
    fn a_line_that_is_too_long_is_named() {
        let mut got = all(b"ok\n12345678901\nnever", 10);
        assert_eq!(values(got.split_off(2)), [&b"12345678901"[..], b"never"]);
        let error = got.pop().expect("an end").expect_err("too long");
        assert!(error.message.contains("line 2"), "{error}");
        assert!(error.hint.contains("topic alter"), "{}", error.hint);
        let most = narad_core::defaults::RECORD_MAX_BYTES as usize;
        let error = too_long("line 1", bounds(most - 3, 3));
        assert!(error.hint.contains("no topic takes"), "{}", error.hint);
        assert_eq!(values(got), [b"ok"]);
        assert_eq!(
            values(all(b"\xef\xbb\xbf1234567890\r\n1234567890", 10)).len(),
            2,
            "the limit itself is allowed"
        );
    }

    #[test]
    fn generated_records_have_their_size() {
        let mut sizes = Vec::new();
        generate(5, 33, bounds(100, 0), |batch| {
            sizes.extend(batch.expect("made").lines().map(|(_, line)| line.len()));
            true
        });
        assert_eq!(sizes, [33; 5]);
        assert_eq!(generated(3, 4), b"0000");
        assert_ne!(generated(3, 64), generated(4, 64));
    }
}
