//! Turns a job's data into a record and back.

use crate::Record;
use ciborium::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::ser::Error;

/// A payload that is stored as it is, instead of as JSON. Node.js receives it as a `Buffer`.
///
/// ```no_run
/// # use narad_client::RawBytes;
/// # async fn example(client: narad_client::Client) -> anyhow::Result<()> {
/// let images = client.queue::<RawBytes>("images");
/// images.add(&RawBytes::from(vec![0xff, 0xd8])).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawBytes(Vec<u8>);

impl From<Vec<u8>> for RawBytes {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl From<RawBytes> for Vec<u8> {
    fn from(raw: RawBytes) -> Self {
        raw.0
    }
}

impl std::ops::Deref for RawBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// The data that a [`Queue`](crate::Queue) can store: any [`Serialize`] as JSON, or [`RawBytes`].
#[diagnostic::on_unimplemented(note = "derive `serde::Serialize` for `{Self}`")]
pub trait Encode {
    #[doc(hidden)]
    fn to_record(&self) -> serde_json::Result<Record>;
}

/// The data that a [`Worker`](crate::Worker) can read: any [`DeserializeOwned`] from JSON, or
/// [`RawBytes`].
#[diagnostic::on_unimplemented(note = "derive `serde::Deserialize` for `{Self}`")]
pub trait Decode: Sized {
    #[doc(hidden)]
    fn from_payload(payload: &[u8]) -> serde_json::Result<Self>;
}

impl<T: Serialize> Encode for T {
    fn to_record(&self) -> serde_json::Result<Record> {
        let json = serde_json::to_string(self)?;

        // serde_json writes NaN and infinity as `null`, which a worker would read as `None`. CBOR's
        // values keep them, but cost a second pass, so only data with a `null` is looked at.
        let is_changed = json.contains("null")
            && Value::serialized(self).is_ok_and(|value| has_non_finite_number(&value));
        if is_changed {
            return Err(Error::custom(
                "it has a NaN or an infinity; send None or a string instead",
            ));
        }
        Ok(Record::new(json.into_bytes()))
    }
}

fn has_non_finite_number(value: &Value) -> bool {
    match value {
        Value::Float(number) => !number.is_finite(),
        Value::Array(items) => items.iter().any(has_non_finite_number),
        Value::Map(fields) => fields.iter().any(|(_, field)| has_non_finite_number(field)),
        _ => false,
    }
}

impl<T: DeserializeOwned> Decode for T {
    fn from_payload(payload: &[u8]) -> serde_json::Result<Self> {
        // Windows tools begin a file with a byte order mark.
        serde_json::from_slice(payload.strip_prefix(b"\xef\xbb\xbf").unwrap_or(payload))
    }
}

impl Encode for RawBytes {
    fn to_record(&self) -> serde_json::Result<Record> {
        // Without this header, Node.js would parse bytes that happen to look like JSON.
        Ok(Record::new(self.0.clone()).header("content-type", "application/octet-stream"))
    }
}

impl Decode for RawBytes {
    fn from_payload(payload: &[u8]) -> serde_json::Result<Self> {
        Ok(Self(payload.to_vec()))
    }
}
