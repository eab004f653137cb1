//! From what a command has read to a record.

use super::args::ProduceArgs;
use super::error::{CliError, CliResult};
use crate::clock::wall_ms;
use narad_core::ids::WallMs;
use narad_wire::client::Record;
use narad_wire::view::TopicView;

/// A node refuses record times beyond the retention. This allows for the way there and for its clock.
const MARGIN_MS: u64 = 60_000;
/// JSON writes a control character in six bytes.
const JSON_GROWTH: usize = 6;
/// Room for field names and numbers.
const JSON_FIELDS_BYTES: usize = 1 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

#[derive(serde::Deserialize)]
struct Printed {
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    #[serde(default)]
    time_ms: u64,
}

/// A copied record keeps its time, or gets the oldest that the topic takes.
pub(super) fn within_retention(mut record: Record, topic: &TopicView) -> Record {
    if topic.settings.retention_ms > 0 && record.time > WallMs(0) {
        record.time = record.time.max(WallMs(
            wall_ms()
                .0
                .saturating_sub(topic.settings.retention_ms.saturating_sub(MARGIN_MS)),
        ));
    }
    record
}

fn bytes(text: Option<String>, hex: Option<String>) -> Result<Option<Vec<u8>>, String> {
    let Some(hex) = hex else {
        return Ok(text.map(String::into_bytes));
    };
    let bytes: Option<_> = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok())
        .collect();
    bytes.map(Some).ok_or("no hexadecimal bytes".into())
}

impl ProduceArgs {
    /// Whether each line is a value, byte for byte.
    fn is_plain(&self) -> bool {
        !self.from_json && self.key_separator.is_none()
    }

    /// The longest line that a record of so many bytes can take.
    pub(super) fn line_max(&self, record_bytes: usize) -> usize {
        if self.from_json {
            record_bytes * JSON_GROWTH + JSON_FIELDS_BYTES
        } else {
            record_bytes + self.key_separator.as_ref().map_or(0, String::len)
        }
    }

    /// What an editor has probably added to a file, seen in its first line, if that becomes a part of records.
    pub(super) fn stored_by_mistake(&self, first_line: &[u8]) -> Option<&'static str> {
        match (
            self.is_plain() && first_line.starts_with(BYTE_ORDER_MARK),
            !self.from_json && first_line.ends_with(b"\r"),
        ) {
            (true, true) => Some("a byte order mark and CRLF line ends"),
            (true, false) => Some("a byte order mark"),
            (false, true) => Some("CRLF line ends"),
            (false, false) => None,
        }
    }

    /// The record of a line; `None` for a blank line between structured ones.
    pub(super) fn record(&self, number: u64, line: Vec<u8>) -> CliResult<Option<Record>> {
        if self.is_plain() {
            return Ok(Some(Record {
                key: self.key.clone().map(String::into_bytes),
                ..Record::new(line)
            }));
        }
        let line = line
            .strip_prefix(BYTE_ORDER_MARK)
            .filter(|_| number == 1)
            .unwrap_or(&line);
        if line.trim_ascii().is_empty() {
            return Ok(None);
        }
        self.parse(line).map(Some).map_err(|why| {
            CliError::new(
                "input",
                format!("line {number}: {why}"),
                "the lines before it are stored; correct it and go on from there",
            )
        })
    }

    fn parse(&self, line: &[u8]) -> Result<Record, String> {
        if let Some(separator) = &self.key_separator {
            let separator = if separator == r"\t" { "\t" } else { separator };
            let at = line
                .windows(separator.len())
                .position(|part| part == separator.as_bytes())
                .ok_or_else(|| format!("no {separator:?} after the key"))?;
            return Ok(Record {
                key: (at > 0).then(|| line[..at].to_vec()),
                ..Record::new(&line[at + separator.len()..])
            });
        }
        let printed: Printed = serde_json::from_slice(line)
            .map_err(|why| format!("no record in JSON and UTF-8: {why}"))?;
        Ok(Record {
            time: WallMs(printed.time_ms),
            key: bytes(printed.key, printed.key_hex)?,
            value: bytes(printed.value, printed.value_hex)?.ok_or("neither value nor value_hex")?,
        })
    }
}
