//! A record as a line of JSON. The batch route and `narad produce --from-json` both read it, in
//! HTTP's form and in the command line's.

use super::extras::{GivenHeaders, parse_delay_and_due_time};
use super::input_error::{InputError, merge_alias_fields};
use super::payload::{Encoding, decode_json_to_bytes};
use crate::user_input::number::parse_integer;
use narad_core::ids::WallMs;
use narad_core::record::{Extras, Fields, RESERVED_HEADER_PREFIX, RecordRef};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;

/// The JSON fields that HTTP and the command line print for a record. Produce accepts them, so
/// output can be resent.
pub const PRINTED_RECORD_FIELDS: &[&str] = &[
    "topic",
    "partition",
    "offset",
    "key",
    "key_encoding",
    "key_hex",
    "payload",
    "payload_encoding",
    "value",
    "value_hex",
    "timestamp",
    "timestamp_ms",
    "time_ms",
    "headers",
    "at_ms",
    "dedup_id",
    "receipt_handle",
    "deliveries",
    "alone",
];

/// The further fields that HTTP and the command line print in a list of jobs.
pub const LISTED_JOB_FIELDS: &[&str] = &[
    "state",
    "held_ms",
    "due_in_ms",
    "holder",
    "consumer",
    "user",
    "address",
    "reason",
    "reason_kept",
    "detail",
];

/// An object with one of these is a record that was read. Its printed fields ask for nothing.
pub(super) const READ_RECORD_MARKS: [&str; 3] = ["offset", "receipt_handle", "deliveries"];

/// The printed fields that [`NewRecord::decode_json_fields`] checks in any other object.
pub(super) const SELF_CHECKED_FIELDS: [&str; 2] = ["partition", "timestamp"];

/// A record to produce. It needs `payload`, `value` or `value_hex`. Records that were read can be
/// sent again as they are.
#[derive(Deserialize, JsonSchema)]
pub struct NewRecord<'a> {
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_encoding: Option<Encoding>,
    /// The key's bytes in hexadecimal.
    key_hex: Option<String>,
    /// The payload: a string is stored as its text, other JSON as it is written.
    #[serde(
        borrow,
        default,
        deserialize_with = "even_null",
        skip_serializing_if = "Option::is_none"
    )]
    payload: Option<&'a RawValue>,
    payload_encoding: Option<Encoding>,
    /// The same as `payload`.
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    /// The payload's bytes in hexadecimal.
    value_hex: Option<String>,
    /// The record's timestamp; default: the node's clock.
    timestamp_ms: Option<u64>,
    /// The same as `timestamp_ms`.
    time_ms: Option<u64>,
    /// Names and values: a string, or `{"base64":"…"}` for other bytes. Other JSON is stored as it
    /// is written. A list of pairs is taken too.
    #[serde(borrow)]
    headers: Option<GivenHeaders<'a>>,
    /// How long to delay the record's delivery, as in `10m`.
    #[serde(borrow)]
    delay: Option<&'a RawValue>,
    /// The same as `delay`.
    delay_ms: Option<u64>,
    /// Not delivered before this time: RFC 3339, or seconds or ms since 1970.
    #[serde(borrow)]
    at: Option<&'a RawValue>,
    /// The same as `at`.
    at_ms: Option<u64>,
    /// Within the topic's window, a further record with this key and id is not stored. Ignored in a
    /// record that was read.
    #[serde(borrow)]
    dedup_id: Option<&'a RawValue>,
    /// Marks a record that was read from a topic. Its `partition` and `timestamp` are then
    /// informational.
    #[serde(borrow)]
    #[schemars(skip)]
    offset: Option<&'a RawValue>,
    #[serde(borrow)]
    #[schemars(skip)]
    partition: Option<&'a RawValue>,
    #[serde(borrow)]
    #[schemars(skip)]
    timestamp: Option<&'a RawValue>,
}

/// Deserializes JSON `null` as a present value, because it is a valid payload.
pub(super) fn even_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    Deserialize::deserialize(from).map(Some)
}

/// A record to produce, decoded from one JSON input line.
pub struct DecodedJsonRecord<'a> {
    /// The record's timestamp; 0 if the line has none.
    pub time: WallMs,
    pub key: Option<Cow<'a, [u8]>>,
    pub value: Cow<'a, [u8]>,
    pub extras: Extras,
}

impl DecodedJsonRecord<'_> {
    pub fn as_ref(&self) -> RecordRef<'_> {
        RecordRef {
            time: self.time,
            key: self.key.as_deref(),
            value: &self.value,
            extras: self.extras.as_ref(),
        }
    }
}

type Field<'a> = (&'static str, Option<Cow<'a, [u8]>>);

pub(super) fn from_json<'a>(
    name: &'static str,
    json: Option<&'a RawValue>,
    encoding: Option<Encoding>,
) -> Result<Field<'a>, InputError> {
    let bytes = json
        .map(|json| decode_json_to_bytes(json, encoding))
        .transpose();
    let wrong = |why| {
        InputError::new(
            why,
            "write text as a JSON string, and other bytes in base64",
        )
        .with_location(name)
    };
    Ok((name, bytes.map_err(wrong)?))
}

fn from_hex(name: &'static str, hex: Option<&str>) -> Result<Field<'static>, InputError> {
    let bytes = hex.map(|hex| {
        let decoded = data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes());
        decoded.map(Cow::Owned).map_err(|_| {
            InputError::new("no hexadecimal bytes", "write two digits a byte").with_location(name)
        })
    });
    Ok((name, bytes.transpose()?))
}

impl<'a> NewRecord<'a> {
    /// Validates this JSON line and decodes it into a record. `partition` is the one that the whole
    /// request names.
    pub fn decode_json_fields(
        &self,
        partition: Option<u32>,
    ) -> Result<DecodedJsonRecord<'a>, InputError> {
        let time_ms = merge_alias_fields([
            ("timestamp_ms", self.timestamp_ms),
            ("time_ms", self.time_ms),
        ])?;
        // In a record that was read, which has an offset, `partition` and `timestamp` only inform.
        if self.offset.is_none() {
            let differs_from_request = |line_partition: &RawValue| {
                partition.is_none()
                    || parse_integer(line_partition.get().trim_matches('"')).ok() != partition
            };
            if self.partition.is_some_and(differs_from_request) {
                return Err(InputError::new(
                    "\"partition\" is not taken here",
                    "name one partition for all lines, with ?partition= or --partition",
                ));
            }
            if self.timestamp.is_some() && time_ms.is_none() {
                return Err(InputError::new(
                    "\"timestamp\" is not taken here; did you mean timestamp_ms?",
                    "write timestamp_ms, in ms since 1970",
                ));
            }
        }

        let key = merge_alias_fields([
            from_json("key", self.key, self.key_encoding)?,
            from_hex("key_hex", self.key_hex.as_deref())?,
        ])?;
        let value = merge_alias_fields([
            from_json("payload", self.payload, self.payload_encoding)?,
            from_json("value", self.value, self.payload_encoding)?,
            from_hex("value_hex", self.value_hex.as_deref())?,
        ])?;

        let no_value_error = || {
            InputError::new(
                "it has no payload, value or value_hex",
                r#"write a record as {"payload":…}"#,
            )
        };
        Ok(DecodedJsonRecord {
            time: WallMs(time_ms.unwrap_or(0)),
            key,
            value: value.ok_or_else(no_value_error)?,
            extras: self.extras()?,
        })
    }

    /// Whether the line has a dedup id that its record does not get, because it was read from a
    /// topic.
    pub fn drops_dedup_id(&self) -> bool {
        self.offset.is_some() && self.dedup_id.is_some()
    }

    /// Encodes the line's delay, due time, dedup id and headers.
    fn extras(&self) -> Result<Extras, InputError> {
        for (name, json) in [
            ("delay", self.delay),
            ("at", self.at),
            ("dedup_id", self.dedup_id),
        ] {
            if json.is_some_and(|json| json.get() == r#""""#) {
                return Err(InputError::empty_value(name));
            }
        }

        let [(_, delay), (_, at)] = [
            from_json("delay", self.delay, None)?,
            from_json("at", self.at, None)?,
        ];
        let [delay, at] = [&delay, &at].map(|bytes| str::from_utf8(bytes.as_deref()?).ok());
        let mut fields = parse_delay_and_due_time((delay, self.delay_ms), (at, self.at_ms))?;
        // A re-submitted record has already served its delay, so the request-wide delay applies to
        // it too.
        fields
            .at
            .take_if(|at| self.offset.is_some() && *at <= crate::wall_clock::wall_ms());

        // A consumed record is re-submitted on purpose, so its old dedup id must not make it a
        // duplicate.
        let (_, dedup_id) = from_json(
            "dedup_id",
            self.dedup_id.filter(|_| self.offset.is_none()),
            None,
        )?;
        let fields = Fields {
            dedup_id: dedup_id.as_deref(),
            ..fields
        };

        // The dead-letter headers of a re-submitted record are informational too, and are dropped.
        let is_dead_letter_header =
            |name: &str| self.offset.is_some() && name.starts_with(RESERVED_HEADER_PREFIX);
        match &self.headers {
            Some(headers) => headers.encode_as_record_extras(fields, is_dead_letter_header),
            None if fields == Fields::default() => Ok(Extras::default()),
            None => Ok(Extras::new(fields, std::iter::empty())),
        }
    }
}
