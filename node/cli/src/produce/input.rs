//! The options of `narad produce`, and the conversion of input lines to records.

use super::lines::{InputForm, InputLineBatch};
use crate::LineNames;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use clap::Args;
use narad_core::ids::WallMs;
use narad_core::record::{EXTRAS_MAX_BYTES, Extras, Fields, Record, Sender};
use narad_text::json::extras::{merge_request_wide_options, shared_dedup_id_error};
use narad_text::json::fields::{self, CheckedJsonParser};
use narad_text::json::input_error::InputError;
use narad_text::json::line::NewRecord;
use narad_text::units::{parse_byte_rate_limit, parse_size};
use narad_text::user_input::tilde_path_parser;
use std::path::PathBuf;

/// JSON escapes a control character as six bytes, the most that one input byte can grow.
const JSON_GROWTH: usize = 6;
/// Bytes allowed for field names and numbers in a line of JSON input.
const JSON_FIELDS_BYTES: usize = 1 << 10;

/// Parses a delay in ms. Other queues count seconds, so a bare number would run a job far too
/// early.
pub(super) fn parse_delay(text: &str) -> Result<u64, String> {
    narad_text::units::parse_duration_requiring_unit(text)
}

/// The arguments of `narad produce`.
#[derive(Debug, Args)]
pub struct ProduceArgs {
    /// The topic
    pub topic: String,
    /// Read records from this file instead of standard input, one per line
    #[arg(long, value_name = "FILE", value_parser = tilde_path_parser(), conflicts_with = "count")]
    pub file: Option<PathBuf>,
    /// Key of every record; records of one key go to one partition
    #[arg(long, value_name = "KEY", conflicts_with = "partition")]
    pub key: Option<String>,
    /// Each line is a key, this text, and the value; \t is a tab
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["key", "count"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub key_separator: Option<String>,
    /// Each line is a record as consume, peek and replay print it with --json
    ///
    /// Such a record is stored as a new one, without its dedup id. To move records from one topic
    /// to another, use topic redrive --to.
    #[arg(long, conflicts_with_all = ["key", "key_separator", "count"])]
    pub from_json: bool,
    /// Keep each byte of a line but its LF, and store empty lines too; the input need not be text
    #[arg(long, conflicts_with_all = ["from_json", "count"])]
    pub raw: bool,
    /// Store all input as one record, byte for byte
    #[arg(long, conflicts_with_all = ["from_json", "key_separator", "count"])]
    pub whole: bool,
    /// Partition to append to; by default, the key or the node decides
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// A header of every record, also as 'Name: value'; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = crate::records::parse_header)]
    pub header: Vec<(String, String)>,
    /// Deliver each record this long after it is stored, as in 10m; at most 365d
    #[arg(long, value_name = "TIME", value_parser = parse_delay, conflicts_with = "at")]
    pub delay: Option<u64>,
    /// Deliver the records no earlier than this, as in 2027-01-31T06:00:00Z
    #[arg(long, value_name = "TIME", value_parser = narad_text::time_parsing::parse_due_time)]
    pub at: Option<u64>,
    /// The dedup id of a single record; within the topic's window, or until it is done, a repeat
    /// with this key and id is not stored
    #[arg(long, value_name = "ID")]
    pub dedup_id: Option<String>,
    /// Give each record a random dedup id, so that this command's own retries store nothing twice
    #[arg(long, conflicts_with = "dedup_id")]
    pub auto_dedup: bool,
    /// Produce this many generated records instead of reading lines
    #[arg(long, value_name = "N", requires = "size", value_parser = whole::<u64>(..))]
    pub count: Option<u64>,
    /// Bytes of each generated record, as in 1KiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "count",
          conflicts_with_all = ["file", "key_separator", "from_json", "raw", "whole"])]
    pub size: Option<u64>,
    /// Produce no faster than this, as in 2MiB/s
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate_limit)]
    pub rate: Option<u64>,
}

impl ProduceArgs {
    /// The headers and other optional fields that the flags set on every record.
    pub(super) fn optional_record_fields(&self) -> CliResult<Extras> {
        let fields = Fields {
            at: self.at.map(WallMs),
            delay_ms: self.delay.unwrap_or(0),
            dedup_id: self.dedup_id.as_deref().map(str::as_bytes),
            accepted: None,
        };
        let headers = self.header.iter();
        let extras = Extras::new(
            fields,
            headers.map(|(name, value)| (name.as_bytes(), value.as_bytes())),
        );
        let checked = extras.as_ref().check(Sender::Producer);
        checked.map_err(|breach| CliError::usage(breach.to_string(), breach.hint()))?;
        Ok(extras)
    }

    /// Gives random dedup ids to the records for a named partition, or ensures that only one record
    /// gets `--dedup-id`. `used` tracks whether one has.
    pub(super) fn apply_dedup_ids(
        &self,
        records: &mut Vec<(u64, Record)>,
        used: &mut bool,
    ) -> CliResult {
        for (at, (number, record)) in records.iter_mut().enumerate() {
            let id = record.extras.dedup_id();
            if self.auto_dedup && id.is_none() && self.partition.is_some() {
                *record = std::mem::take(record).dedup_id(narad_wire::client::random_dedup_id());
            } else if id.is_some()
                && id == self.dedup_id.as_deref().map(str::as_bytes)
                && std::mem::replace(used, true)
            {
                let InputError { message, hint } = shared_dedup_id_error();
                let error = CliError::new(
                    "input",
                    format!("line {number}: {message}"),
                    format!("{hint}; the lines before it are stored"),
                );
                records.truncate(at);
                return Err(error);
            }
        }
        Ok(())
    }

    pub(super) fn input_form(&self) -> InputForm {
        if self.whole {
            InputForm::Whole
        } else if self.raw || self.count.is_some() {
            InputForm::Raw
        } else {
            InputForm::Text
        }
    }

    /// The longest input line that can encode a record of the given size.
    pub(super) fn line_max_bytes(&self, record_bytes: usize) -> usize {
        if self.from_json {
            (record_bytes + EXTRAS_MAX_BYTES) * JSON_GROWTH + JSON_FIELDS_BYTES
        } else {
            record_bytes + self.key_separator.as_ref().map_or(0, String::len)
        }
    }

    /// Converts a batch of input lines to records, up to the first line that cannot be parsed.
    pub(super) fn lines_to_records(
        &self,
        batch: &InputLineBatch,
        line_names: LineNames,
        parsed: &mut ParsedLines,
    ) -> CliResult {
        let mut parser = CheckedJsonParser::new(line_names);
        let extras = self.optional_record_fields()?;
        let form = self.input_form();

        for (number, line) in batch.lines() {
            if form.skips(line) {
                parsed.empty_count += 1;
                continue;
            }

            let record = if self.from_json {
                self.parse(line, &mut parser, &mut parsed.has_dropped_id)
            } else if let Some(separator) = &self.key_separator {
                split(line, separator)
            } else {
                Ok(Record {
                    key: self.key.clone().map(String::into_bytes),
                    ..Record::new(line)
                })
            };
            let mut record = record.map_err(|InputError { message, hint }| {
                CliError::new(
                    "input",
                    format!("line {number}: {message}"),
                    format!("{hint}; the lines before it are stored, so go on from there"),
                )
            })?;

            record.extras = if record.extras.as_ref().is_empty() {
                extras.clone()
            } else {
                merge_request_wide_options(record.extras.as_ref(), extras.as_ref())
            };
            parsed.records.push((number, record));
        }

        Ok(())
    }

    fn parse(
        &self,
        line: &[u8],
        reader: &mut CheckedJsonParser,
        has_dropped_id: &mut bool,
    ) -> Result<Record, InputError> {
        let line: NewRecord<'_> = reader.parse_object(fields::body_as_utf8(line)?)?;
        *has_dropped_id |= line.drops_dedup_id();
        Ok(line
            .decode_json_fields(self.partition)?
            .as_ref()
            .to_record())
    }
}

/// What the lines of a batch have yielded.
#[derive(Default)]
pub(super) struct ParsedLines {
    /// The records, with the numbers of their lines.
    pub records: Vec<(u64, Record)>,
    /// How many lines were skipped as empty.
    pub empty_count: u64,
    /// Whether a line had a dedup id that its record does not get.
    pub has_dropped_id: bool,
}

fn split(line: &[u8], separator: &str) -> Result<Record, InputError> {
    let separator = if separator == r"\t" { "\t" } else { separator };
    let at = line
        .windows(separator.len())
        .position(|part| part == separator.as_bytes())
        .ok_or_else(|| InputError::new(format!("no {separator:?} after the key"), "correct it"))?;
    Ok(Record {
        key: (at > 0).then(|| line[..at].to_vec()),
        ..Record::new(&line[at + separator.len()..])
    })
}
