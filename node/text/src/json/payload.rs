//! Keys and payloads in JSON: text as a string, other bytes in base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;

#[derive(Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Encoding {
    Base64,
}

pub fn encode_text_or_base64(bytes: &[u8]) -> (String, Option<Encoding>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.into(), None),
        Err(_) => (BASE64_STANDARD.encode(bytes), Some(Encoding::Base64)),
    }
}

/// Decodes a key or payload from JSON: a string gives its text or its base64 bytes, and other JSON
/// is kept verbatim.
pub fn decode_json_to_bytes(
    value: &RawValue,
    encoding: Option<Encoding>,
) -> Result<Cow<'_, [u8]>, String> {
    let json = value.get();
    let string_content = json
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let text: Cow<'_, [u8]> = match string_content {
        None => json.as_bytes().into(),
        // Without escapes, the text is borrowed as it stands.
        Some(plain) if !plain.contains('\\') => plain.as_bytes().into(),
        Some(_) => serde_json::from_str::<String>(json)
            // A lone surrogate is the only possible error in a string that the JSON parser has
            // accepted.
            .map_err(|_| "it has half of a surrogate pair, which is no character")?
            .into_bytes()
            .into(),
    };

    match encoding {
        None => Ok(text),
        Some(Encoding::Base64) => BASE64_STANDARD
            .decode(text)
            .map(Cow::from)
            .map_err(|why| format!("no base64: {why}")),
    }
}
