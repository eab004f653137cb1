//! Decodes a Go Narad's HTTP response back into the bytes that were produced.
//!
//! The answer is not always JSON. A key has Go's escapes, and a payload that Go takes for JSON
//! stands in it byte for byte, with its white space and with any invalid UTF-8. Other text is
//! quoted, and the rest is in base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::ids::WallMs;
use narad_text::json::payload::{Encoding, decode_json_to_bytes};
use narad_wire::client::Record;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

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
        from_go(answer, json_strings).or_else(|| from_json(answer))
    }
}

/// Parses a response in the Go server's exact layout.
fn from_go(answer: &[u8], json_strings: bool) -> Option<DecodedSourceRecord> {
    let (_, rest) = unquote(answer.strip_prefix(br#"{"topic":""#)?)?;
    let (_, rest) = number(rest.strip_prefix(br#","partition":"#)?)?;
    let (_, rest) = number(rest.strip_prefix(br#","offset":"#)?)?;
    let (key, rest) = match rest.strip_prefix(br#","key":""#) {
        Some(quoted) => unquote(quoted).map(|(key, rest)| (Some(key), rest))?,
        None => (None, rest),
    };

    // The payload may contain commas, so its end is found from behind, at the timestamp.
    let rest = rest.strip_prefix(br#","payload":"#)?;
    let (payload, last_field) = rest.split_at(rest.iter().rposition(|&byte| byte == b',')?);
    let (seconds, end) = number(last_field.strip_prefix(br#","timestamp":"#)?)?;
    if end.trim_ascii_end() != b"}" {
        return None;
    }

    let (value, form) = match payload.strip_suffix(br#"","payload_encoding":"base64""#) {
        Some(quoted) => {
            let bytes = BASE64_STANDARD.decode(quoted.strip_prefix(b"\"")?);
            (bytes.ok()?, ImportedPayloadFidelity::Exact)
        }
        None if !is_json(payload) => return None,
        None => match as_text(payload).filter(|_| !json_strings) {
            Some(text) => (text.into_bytes(), ImportedPayloadFidelity::Ambiguous),
            None => (payload.to_vec(), ImportedPayloadFidelity::Json),
        },
    };

    let time = WallMs(seconds.saturating_mul(1_000));
    let record = Record { time, key, value };
    Some(DecodedSourceRecord { record, form })
}

/// Parses a response that is not in the Go server's exact layout, such as one from our `/go`
/// compatibility routes.
fn from_json(answer: &[u8]) -> Option<DecodedSourceRecord> {
    #[derive(Deserialize)]
    struct Fields {
        key: Option<Box<RawValue>>,
        key_encoding: Option<Encoding>,
        payload: Box<RawValue>,
        payload_encoding: Option<Encoding>,
        timestamp: u64,
    }
    let fields: Fields = serde_json::from_slice(answer).ok()?;
    let key = fields.key.as_deref();
    let key = key.map(|key| decode_json_to_bytes(key, fields.key_encoding));
    let record = Record {
        time: WallMs(fields.timestamp.saturating_mul(1_000)),
        key: key.transpose().ok()?.map(Vec::from),
        value: decode_json_to_bytes(&fields.payload, fields.payload_encoding)
            .ok()?
            .into(),
    };
    let form = ImportedPayloadFidelity::Exact;
    Some(DecodedSourceRecord { record, form })
}

fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| !byte.is_ascii_digit())?);
    Some((str::from_utf8(digits).ok()?.parse().ok()?, rest))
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

/// The plain-text payload, if any, that the Go server would have encoded as exactly these bytes.
fn as_text(payload: &[u8]) -> Option<String> {
    let text: String = serde_json::from_slice(payload).ok()?;
    let mut quoted = serde_json::to_string(&text).ok()?;
    for special in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        quoted = quoted.replace(special, &format!("\\u{:04x}", u32::from(special)));
    }
    // The Go Narad takes no empty payload, and does not quote text that is JSON.
    (quoted.as_bytes() == payload && !text.is_empty() && !is_json(text.as_bytes())).then_some(text)
}

/// Whether Go accepts the bytes as JSON: strings may hold invalid UTF-8 and lone surrogates.
fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_str::<IgnoredAny>(&String::from_utf8_lossy(bytes)).is_ok()
        && nesting(bytes) <= GO_NESTING_MAX
}

fn nesting(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut in_string = false;
    let mut depth = 0usize;
    let mut deepest = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
