//! Headers and due times in JSON and in queries. The command line reads and prints the same JSON.

use super::input_error::{InputError, merge_alias_fields, quote_truncated};
use super::payload::{Encoding, decode_json_to_bytes};
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::ids::WallMs;
use narad_core::record::{Extras, ExtrasRef, Fields};
use schemars::JsonSchema;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Most headers parsed from one line. A record with more is refused anyway.
const READ_MAX: usize = 256;

/// A header's value: text, or other bytes.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum HeaderValue {
    Text(String),
    Bytes { base64: String },
}

/// A record's headers as they are printed; `None` if it has none.
pub fn record_headers_as_json(extras: ExtrasRef<'_>) -> Option<BTreeMap<String, HeaderValue>> {
    let all = extras.headers().map(|(name, value)| {
        let value = match str::from_utf8(value) {
            Ok(text) => HeaderValue::Text(text.into()),
            Err(_) => HeaderValue::Bytes {
                base64: BASE64_STANDARD.encode(value),
            },
        };
        (name.to_owned(), value)
    });
    Some(all.collect::<BTreeMap<_, _>>()).filter(|all| !all.is_empty())
}

/// The record headers in a JSON input line. They are a list, so that a repeated name is detected.
#[derive(Default, JsonSchema)]
#[schemars(with = "HeaderForms")]
pub(super) struct GivenHeaders<'a>(Vec<(String, Cow<'a, RawValue>)>);

#[derive(JsonSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "only its schema is used")]
enum HeaderForms {
    Object(BTreeMap<String, serde_json::Value>),
    List(Vec<serde_json::Value>),
}

/// An item of a list of headers: `["a","1"]`, `{"name":"a","value":"1"}` or `"a: 1"`.
fn listed(item: &RawValue) -> Option<(String, Cow<'_, RawValue>)> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Pair<'a> {
        #[serde(alias = "key", alias = "Name", alias = "Key")]
        name: String,
        #[serde(borrow, alias = "Value")]
        value: &'a RawValue,
    }
    // Serde reads a struct from a list of its fields too.
    if let Ok(Pair { name, value }) = serde_json::from_str(item.get()) {
        return Some((name, Cow::Borrowed(value)));
    }
    let line: String = serde_json::from_str(item.get()).ok()?;
    let (name, value) = crate::user_input::header(line.as_bytes())?;
    let value = serde_json::value::to_raw_value(str::from_utf8(value).ok()?).ok()?;
    Some((str::from_utf8(name).ok()?.into(), Cow::Owned(value)))
}

impl<'de: 'a, 'a> Deserialize<'de> for GivenHeaders<'a> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(Self::default())
    }
}

impl<'de: 'a, 'a> Visitor<'de> for GivenHeaders<'a> {
    type Value = Self;

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("an object of names and values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            self.0
                .extend((self.0.len() < READ_MAX).then_some((name, Cow::Borrowed(value))));
        }
        Ok(self)
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element::<&RawValue>()? {
            let header = listed(item).ok_or_else(|| {
                serde::de::Error::custom(format_args!(
                    "{} is no name with a value; send an object of names and values, or a list of pairs",
                    quote_truncated(item.get())
                ))
            })?;
            self.0.extend((self.0.len() < READ_MAX).then_some(header));
        }
        Ok(self)
    }

    // Typed clients send an empty text for what is not set.
    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Self, E> {
        match text {
            "" => Ok(self),
            _ => Err(E::invalid_type(
                serde::de::Unexpected::Other("a string"),
                &self,
            )),
        }
    }
}

impl GivenHeaders<'_> {
    /// Encodes the headers with the record's other optional fields, skipping those that are `null`
    /// or whose name `is_dropped`.
    pub(super) fn encode_as_record_extras(
        &self,
        fields: Fields<'_>,
        is_dropped: impl Fn(&str) -> bool,
    ) -> Result<Extras, InputError> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Bytes<'a> {
            #[serde(borrow)]
            base64: &'a RawValue,
        }

        let mut decoded_headers = Vec::new();
        for (name, json) in &self.0 {
            if json.get() == "null" || is_dropped(name) {
                continue;
            }

            let value = match serde_json::from_str::<Bytes<'_>>(json.get()) {
                // Serde reads the struct from a list too, but a list is stored as it is written.
                Ok(bytes) if json.get().starts_with('{') => {
                    decode_json_to_bytes(bytes.base64, Some(Encoding::Base64))
                }
                _ => decode_json_to_bytes(json, None),
            };
            let value = value.map_err(|why| {
                let hint = r#"write text as a JSON string, and other bytes as {"base64":"…"}"#;
                InputError::new(why, hint)
                    .with_location(format!("header {}", quote_truncated(name)))
            })?;
            decoded_headers.push((name, value));
        }

        let headers = decoded_headers
            .iter()
            .map(|(name, value)| (name.as_bytes(), &**value));
        Ok(Extras::new(fields, headers))
    }
}

/// Parses a record's delay and due time. An empty string or 0 means unset.
pub fn parse_delay_and_due_time(
    (delay, delay_ms): (Option<&str>, Option<u64>),
    (at, at_ms): (Option<&str>, Option<u64>),
) -> Result<Fields<'static>, InputError> {
    let is_given = |text: &&str| !text.is_empty();
    let delay = delay.filter(is_given).map(|text| {
        let hint = "write it with its unit, as in 500ms, 10m or 2h30m";
        crate::units::parse_duration_requiring_unit(text)
            .map_err(|why| InputError::new(why, hint).with_location("delay"))
    });
    let at = at.filter(is_given).map(|text| {
        let parsed = crate::time_parsing::parse_due_time(text);
        parsed
            .map_err(|why| InputError::new(why, "correct it, or give a delay").with_location("at"))
    });

    let is_set = |ms: &u64| *ms > 0;
    let delay_ms = merge_alias_fields([
        ("delay", delay.transpose()?.filter(is_set)),
        ("delay_ms", delay_ms.filter(is_set)),
    ])?;
    let at_ms = merge_alias_fields([
        ("at", at.transpose()?.filter(is_set)),
        ("at_ms", at_ms.filter(is_set)),
    ])?;

    Ok(Fields {
        at: at_ms.map(WallMs),
        delay_ms: delay_ms.unwrap_or(0),
        ..Fields::default()
    })
}

/// Merges a record's own headers and options over the request-wide defaults.
pub fn merge_request_wide_options(own: ExtrasRef<'_>, all: ExtrasRef<'_>) -> Extras {
    let mut fields = own.fields();
    if fields.at.is_none() && fields.delay_ms == 0 {
        fields.at = all.fields().at;
        fields.delay_ms = all.fields().delay_ms;
    }
    fields.dedup_id = fields.dedup_id.or(all.fields().dedup_id);
    let is_open = |name: &[u8]| own.raw_headers().all(|(other, _)| other != name);
    let shared = all.raw_headers().filter(|(name, _)| is_open(name));
    Extras::new(fields, own.raw_headers().chain(shared))
}

/// The error for one dedup id that is given to several records.
pub fn shared_dedup_id_error() -> InputError {
    InputError::new(
        "one dedup id is given for several records, which would drop all but the first",
        "give each its own, as dedup_id in lines of JSON",
    )
}
