//! Decodes a Go Narad's HTTP response back into the bytes that were produced.
//!
//! The answer is not always JSON. A key may have Go's escapes, and a payload that Go takes for JSON
//! stands in it byte for byte, with its white space and with any invalid UTF-8. Other text is
//! quoted, and the rest is in base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::ids::WallMs;
use narad_wire::client::Record;
use serde::de::IgnoredAny;

/// The deepest nesting that Go's JSON parser accepts.
const GO_NESTING_MAX: usize = 10_000;

/// How exactly a payload can be recovered from the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImportedPayloadFidelity {
    /// The payload's exact bytes are recovered, whichever source node responded.
    Exact,
    /// A JSON payload. Its bytes are exact only if the partition's owner responded; other nodes
    /// reformat JSON.
    Json,
    /// The payload is treated as plain text, although a JSON string with that content gives the
    /// same response.
    Ambiguous,
}

pub(super) struct DecodedSourceRecord {
    pub(super) record: Record,
    pub(super) form: ImportedPayloadFidelity,
}

impl DecodedSourceRecord {
    /// With `json_strings`, a payload that may be text or a JSON string is taken for the JSON
    /// string.
    pub(super) fn from_http_response(answer: &[u8], json_strings: bool) -> Option<Self> {
        let fields = Fields::split(answer)?;
        let seconds: u64 = str::from_utf8(fields.timestamp?).ok()?.parse().ok()?;
        let time = WallMs(seconds.saturating_mul(1_000));

        let key = match fields.key {
            Some(key) => Some(decode_string(key, fields.key_encoding)?),
            None => None,
        };
        let (value, form) = fields.decode_payload(json_strings)?;

        let record = Record {
            time,
            key,
            value,
            ..Record::default()
        };
        Some(Self { record, form })
    }
}

/// The values of a response, exactly as they are written.
#[derive(Default)]
struct Fields<'a> {
    key: Option<&'a [u8]>,
    key_encoding: Option<&'a [u8]>,
    payload: Option<&'a [u8]>,
    payload_encoding: Option<&'a [u8]>,
    timestamp: Option<&'a [u8]>,
    /// Whether the source is one of our nodes, under `/go`. Those escape less, and rewrite no JSON
    /// when they forward it.
    is_ours: bool,
}

impl<'a> Fields<'a> {
    /// Finds the fields in any order, and passes over those that it does not know.
    fn split(answer: &'a [u8]) -> Option<Self> {
        let mut fields = Self::default();
        let mut rest = answer.strip_prefix(b"{")?;
        loop {
            let (name, after_name) = unquote(rest.strip_prefix(b"\"")?)?;
            let from_value = after_name.strip_prefix(b":")?;
            let (value, after_value) = from_value.split_at(measure_value(from_value).length_bytes);

            match name.as_slice() {
                b"key" => fields.key = Some(value),
                b"key_encoding" => fields.key_encoding = Some(value),
                b"payload" => fields.payload = Some(value),
                b"payload_encoding" => fields.payload_encoding = Some(value),
                b"timestamp" => fields.timestamp = Some(value),
                b"timestamp_ms" => fields.is_ours = true,
                _ => {}
            }

            if after_value.trim_ascii_end() == b"}" {
                return Some(fields);
            }
            rest = after_value.strip_prefix(b",")?;
        }
    }

    fn decode_payload(&self, json_strings: bool) -> Option<(Vec<u8>, ImportedPayloadFidelity)> {
        let payload = self.payload?;
        if self.payload_encoding.is_some() {
            let bytes = decode_string(payload, self.payload_encoding)?;
            return Some((bytes, ImportedPayloadFidelity::Exact));
        }

        match as_text(payload, self.is_ours).filter(|_| !json_strings) {
            Some(text) => Some((text.into_bytes(), ImportedPayloadFidelity::Ambiguous)),
            None if self.is_ours => Some((payload.to_vec(), ImportedPayloadFidelity::Exact)),
            None if is_json(payload) => Some((payload.to_vec(), ImportedPayloadFidelity::Json)),
            None => None,
        }
    }
}

/// `None` for an unknown encoding, since a guess would store other bytes.
fn decode_string(quoted: &[u8], encoding: Option<&[u8]>) -> Option<Vec<u8>> {
    let (text, _) = unquote(quoted.strip_prefix(b"\"")?)?;
    match encoding {
        None => Some(text),
        Some(br#""base64""#) => BASE64_STANDARD.decode(text).ok(),
        Some(_) => None,
    }
}

/// The bytes up to the closing quote of a Go string, and what follows it.
fn unquote(quoted: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut bytes = quoted.iter();
    let mut text = Vec::new();
    let read_hex = |bytes: &mut std::slice::Iter<'_, u8>, digits| {
        (0..digits).try_fold(0, |sum, _| {
            Some(sum << 4 | char::from(*bytes.next()?).to_digit(16)?)
        })
    };

    loop {
        match *bytes.next()? {
            b'"' => return Some((text, bytes.as_slice())),
            b'\\' => match *bytes.next()? {
                b'x' => text.push(read_hex(&mut bytes, 2)? as u8),
                letter @ (b'u' | b'U') => {
                    let code = read_hex(&mut bytes, if letter == b'u' { 4 } else { 8 })?;
                    text.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes());
                }
                letter => {
                    // These escape letters stand for the ASCII codes from 7 on.
                    let control = b"abtnvfr".iter().position(|&escape| escape == letter);
                    text.push(control.map_or(letter, |index| 7 + index as u8));
                }
            },
            plain => text.push(plain),
        }
    }
}

/// The plain-text payload, if any, that the source would have encoded as exactly these bytes.
fn as_text(payload: &[u8], is_ours: bool) -> Option<String> {
    let text: String = serde_json::from_slice(payload).ok()?;
    let mut quoted = serde_json::to_string(&text).ok()?;
    if !is_ours {
        for special in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
            quoted = quoted.replace(special, &format!("\\u{:04x}", u32::from(special)));
        }
    }

    // The Go Narad takes no empty payload, and no source quotes text that is JSON.
    let would_be_quoted = (is_ours || !text.is_empty()) && !is_json(text.as_bytes());
    (would_be_quoted && quoted.as_bytes() == payload).then_some(text)
}

/// Whether Go accepts the bytes as JSON: strings may hold invalid UTF-8 and lone surrogates.
fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_str::<IgnoredAny>(&String::from_utf8_lossy(bytes)).is_ok()
        && measure_value(bytes).nesting <= GO_NESTING_MAX
}

struct ValueSize {
    length_bytes: usize,
    nesting: usize,
}

/// Measures the value at the start of `json`, with the white space around it.
fn measure_value(json: &[u8]) -> ValueSize {
    let mut length_bytes = 0;
    let mut in_string = false;
    let mut depth = 0;
    let mut nesting = 0;
    while let Some(byte) = json.get(length_bytes) {
        match byte {
            b'\\' => length_bytes += 1,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b',' | b']' | b'}' if depth == 0 => break,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        length_bytes += 1;
        nesting = depth.max(nesting);
    }

    ValueSize {
        length_bytes: length_bytes.min(json.len()),
        nesting,
    }
}
