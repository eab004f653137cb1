//! Records from a file or standard input, one a line, or generated; read on a thread of its own so
//! that a slow source never holds up the connection.
//!
//! Invariants: memory is bounded (a batch is bounded by count and bytes, and few batches wait); a
//! line that is too long is an error with its number, never cut. UTF-16 and UTF-32 are refused,
//! since their line ends are not bytes.

use crate::error::{CliError, CliResult};
use narad_wire::text::{self, WideEncoding};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Stdin};
use std::path::Path;
use tokio::sync::mpsc;

/// Most records per batch. A batch is one produce request, and stays well within the node's limit.
pub(super) const BATCH_RECORDS_MAX: usize = 2_000;
/// Bytes of one batch, after which it is closed: small enough to share group commits with others.
pub(super) const BATCH_TARGET_BYTES: usize = 1 << 20;
/// Batches read ahead of the ones that are being sent.
const BATCHES_AHEAD: usize = 2;
/// Size of the read buffer for the input.
const READ_BUFFER_BYTES: usize = 256 << 10;

/// Input lines that are sent to the cluster in one produce request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InputLineBatch {
    /// The line number of the batch's first record, counted from 1.
    pub first: u64,
    /// The contents of the batch's input lines.
    pub values: Vec<Vec<u8>>,
}

impl InputLineBatch {
    /// Bytes of all records, each with a key of `key_bytes`.
    pub(super) fn size_bytes(&self, key_bytes: usize) -> usize {
        self.values
            .iter()
            .map(|value| value.len() + key_bytes)
            .sum()
    }
}

/// Where `narad produce` gets its records.
#[derive(Debug)]
pub(super) enum ProduceInput {
    /// Records are read from standard input.
    Stdin,
    /// Records are read from a file.
    File(File),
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

impl ProduceInput {
    /// Opens a file; `-` is standard input.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub(super) fn open_file(path: &Path) -> CliResult<Self> {
        if path.as_os_str() == "-" {
            return Ok(Self::Stdin);
        }
        let file = File::open(path).map_err(|error| CliError::file_access(path, &error))?;
        Ok(Self::File(file))
    }

    /// Starts reading, in batches of at most [`BATCH_RECORDS_MAX`] and within `bounds`. The
    /// receiver ends after the last batch, or after an error.
    ///
    /// # Panics
    /// When no thread can be made.
    #[must_use]
    pub(super) fn spawn_reader_thread(
        self,
        bounds: BatchLimits,
    ) -> mpsc::Receiver<CliResult<InputLineBatch>> {
        let (sender, receiver) = mpsc::channel(BATCHES_AHEAD);
        let send = move |batch| sender.blocking_send(batch).is_ok();
        std::thread::Builder::new()
            .name("input".into())
            .spawn(move || match self {
                Self::Stdin => read(
                    BufReader::<Stdin>::with_capacity(READ_BUFFER_BYTES, io::stdin()),
                    bounds,
                    send,
                ),
                Self::File(file) => {
                    read(
                        BufReader::with_capacity(READ_BUFFER_BYTES, file),
                        bounds,
                        send,
                    );
                }
                Self::Generated { count, size } => generate(count, size, bounds, send),
            })
            .expect("a thread for the input can be made");
        receiver
    }
}

fn too_long(line: u64, bounds: BatchLimits) -> CliError {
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
        format!("line {line} has more than {record_max} bytes, the largest record{beside}"),
        if most {
            "split it, or keep it elsewhere and send its name: no topic takes larger records"
        } else {
            "split it, or raise the topic's limit: narad topic alter TOPIC --max-record-bytes, 1MiB at most"
        },
    )
}

/// Refuses UTF-16 and UTF-32 at the first line, or where a byte order mark shows that a file was
/// appended. `line` has its line end. Only bytes that have arrived are looked at, so that a slow
/// source is not waited for.
fn check_encoding(number: u64, line: &[u8], ahead: &[u8]) -> CliResult {
    if number > 1
        && !matches!(
            line,
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 0, 0xfe, 0xff, ..]
        )
    {
        return Ok(());
    }

    let sample = line.iter().chain(ahead).take(text::SAMPLE_BYTES);
    match WideEncoding::of(&sample.copied().collect::<Vec<u8>>()) {
        Some(encoding) if encoding.certain => Err(CliError::new(
            "input",
            format!(
                "the input is {} from line {number} on, and that is not stored",
                encoding.name
            ),
            format!(
                "{}; for binary records use --from-json with value_hex",
                encoding.advice()
            ),
        )),
        _ => Ok(()),
    }
}

/// Splits the input into batches of lines, until it ends, a line is refused, or `send` returns
/// false.
fn read<R: Read>(
    mut input: BufReader<R>,
    bounds: BatchLimits,
    mut send: impl FnMut(CliResult<InputLineBatch>) -> bool,
) {
    let mut batch = InputLineBatch {
        first: 1,
        ..InputLineBatch::default()
    };
    let mut line_number = 0_u64;
    let mut batch_bytes = 0;

    loop {
        let mut value = Vec::new();
        // Reading a little beyond the limit shows that a line is too long, without holding all of
        // it.
        let read_max_bytes = bounds.record_max as u64 + 2;
        match input
            .by_ref()
            .take(read_max_bytes)
            .read_until(b'\n', &mut value)
        {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) => {
                send(Err(CliError::new(
                    "input",
                    format!("cannot read the input after line {line_number}: {error}"),
                    "check the file or pipe; what was read before has been sent",
                )));
                return;
            }
        }

        line_number += 1;
        let mut validity = check_encoding(line_number, &value, input.buffer());
        if value.last() == Some(&b'\n') {
            value.pop();
        }
        if value.len() > bounds.record_max {
            validity = validity.and(Err(too_long(line_number, bounds)));
        }

        if let Err(error) = validity {
            if !batch.values.is_empty() {
                send(Ok(batch));
            }
            send(Err(error));
            return;
        }

        batch_bytes += value.len() + bounds.key_bytes + bounds.extras_bytes;
        batch.values.push(value);
        // Send slow input line by line. Keep filling the batch only while another line is already
        // buffered.
        let has_buffered_line = input.buffer().contains(&b'\n');
        if batch.values.len() >= BATCH_RECORDS_MAX
            || batch_bytes >= bounds.batch_bytes
            || !has_buffered_line
        {
            let next_batch = InputLineBatch {
                first: line_number + 1,
                ..InputLineBatch::default()
            };
            batch_bytes = 0;
            if !send(Ok(std::mem::replace(&mut batch, next_batch))) {
                return;
            }
        }
    }

    if !batch.values.is_empty() {
        send(Ok(batch));
    }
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

    let record_bytes = (size + bounds.key_bytes + bounds.extras_bytes).max(1);
    let batch_records_max =
        BATCH_RECORDS_MAX.min((bounds.batch_bytes / record_bytes).max(1)) as u64;
    let mut sent_count = 0;
    while sent_count < count {
        let batch_records = batch_records_max.min(count - sent_count);
        let values = (sent_count..sent_count + batch_records)
            .map(|number| generated(number, size))
            .collect();
        if !send(Ok(InputLineBatch {
            first: sent_count + 1,
            values,
        })) {
            return;
        }
        sent_count += batch_records;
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
        let input = BufReader::with_capacity(64, input);
        read(input, bounds(record_max, 0), |batch| {
            got.push(batch);
            true
        });
        got
    }

    fn values(batches: Vec<CliResult<InputLineBatch>>) -> Vec<Vec<u8>> {
        let batches = batches.into_iter().map(|batch| batch.expect("read"));
        batches.flat_map(|batch| batch.values).collect()
    }

    #[test]
    fn lines_are_taken_as_they_are() {
        let got = values(all(b"one\n\n\xff two\r\nlast", 100));
        assert_eq!(got, [&b"one"[..], b"", b"\xff two\r", b"last"]);
        assert!(all(b"", 100).is_empty());
    }

    #[test]
    fn batches_are_bounded_and_numbered() {
        let input = b"x\n".repeat(3 * BATCH_RECORDS_MAX);
        let mut got = Vec::new();
        let input = BufReader::with_capacity(1 << 20, &input[..]);
        read(input, bounds(10, 0), |batch| {
            got.push(batch.expect("read"));
            true
        });
        assert!(
            got.iter()
                .all(|batch| batch.values.len() <= BATCH_RECORDS_MAX)
        );
        let firsts: Vec<u64> = got.iter().map(|batch| batch.first).collect();
        assert_eq!(firsts, [1, 2001, 4001]);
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
        let input = BufReader::with_capacity(1 << 20, &input[..]);
        read(input, bounds(10, key_bytes), most);
        generate(BATCH_RECORDS_MAX as u64, 10, bounds(10, key_bytes), most);
    }

    #[test]
    fn a_line_that_is_too_long_is_named() {
        let mut got = all(b"ok\n12345678901\nnever", 10);
        let error = got.pop().expect("an end").expect_err("too long");
        assert!(error.message.contains("line 2"), "{error}");
        assert!(error.hint.contains("topic alter"), "{}", error.hint);
        let most = narad_core::defaults::RECORD_MAX_BYTES as usize;
        let error = too_long(1, bounds(most - 3, 3));
        assert!(error.hint.contains("no topic takes"), "{}", error.hint);
        assert_eq!(values(got), [b"ok"]);
        assert_eq!(
            values(all(b"1234567890\n1234567890", 10)).len(),
            2,
            "the limit itself is allowed"
        );
    }

    #[test]
    fn generated_records_have_their_size() {
        let mut sizes = Vec::new();
        generate(5, 33, bounds(100, 0), |batch| {
            sizes.extend(batch.expect("made").values.iter().map(Vec::len));
            true
        });
        assert_eq!(sizes, [33; 5]);
        assert_eq!(generated(3, 4), b"0000");
        assert_ne!(generated(3, 64), generated(4, 64));
    }
}
