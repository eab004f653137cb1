//! A message that is sent, and the record that it becomes.
//!
//! The body is the value, the group id is the key, and each attribute is a header. What else SQS
//! keeps of a message goes into the headers of [`header`], whose prefix no attribute may have.

use crate::answer::Answer;
use crate::error::{Error, Kind, Result};
use crate::limits::{ATTRIBUTES_MAX, DELAY_S};
use crate::params::{Names, Params};
use crate::text::{hex, is_message_text, shown};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use md5::{Digest, Md5};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::meta::Topic;
use narad_core::record::{Extras, ExtrasRef, Fields, Record, RecordRef};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The headers that hold what is no attribute.
pub mod header {
    /// What their names begin with.
    pub const PREFIX: &str = "AWS.";
    /// The message's id.
    pub const ID: &str = "AWS.MessageId";
    /// The user who has sent it.
    pub const SENDER: &str = "AWS.SenderId";
    /// Its X-Ray header.
    pub const TRACE: &str = "AWS.TraceHeader";
    /// A JSON object with the type of each attribute that is no plain `String`.
    pub const TYPES: &str = "AWS.DataTypes";
}

pub(crate) const ATTRIBUTES: Names = ["MessageAttributes", "MessageAttribute"];
pub(crate) const TRACE: &str = "AWSTraceHeader";
/// Longest name or type of an attribute.
const NAME_MAX_BYTES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attribute<'a> {
    pub(crate) name: &'a str,
    pub(crate) data_type: Cow<'a, str>,
    pub(crate) value: Cow<'a, [u8]>,
}

/// `String`, `Number` or `Binary`, without a custom suffix.
pub(crate) fn base_type(data_type: &str) -> Option<&str> {
    let base = data_type.split('.').next()?;
    let is_text = data_type.len() <= NAME_MAX_BYTES && is_message_text(data_type);
    (is_text && ["String", "Number", "Binary"].contains(&base)).then_some(base)
}

fn is_attribute_name(name: &str) -> bool {
    let is_reserved = |prefix: &str| {
        name.get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    let is_word = |word: &str| {
        !word.is_empty()
            && word
                .chars()
                .all(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
    };
    name.len() <= NAME_MAX_BYTES
        && name.split('.').all(is_word)
        && !is_reserved("aws.")
        && !is_reserved("amazon.")
}

/// Bytes, unless there are none. Some encoders wrap their lines, and some leave the padding out.
fn unbase64(text: &str) -> Option<Vec<u8>> {
    let joined: String = text.split_ascii_whitespace().collect();
    let bytes = BASE64_STANDARD_NO_PAD.decode(joined.trim_end_matches('='));
    bytes.ok().filter(|bytes| !bytes.is_empty())
}

impl<'a> Attribute<'a> {
    /// Reads a message attribute, and checks its value against its type.
    fn read(name: &'a str, params: Params<'a>) -> Result<Self> {
        let invalid = |why: &str| {
            Kind::InvalidParameterValue
                .says(format!("The message attribute {:?} {why}.", shown(name)))
        };
        if !is_attribute_name(name) {
            return Err(invalid(
                "needs a name of up to 256 letters, digits, hyphens, underscores and inner dots, which begins with neither AWS. nor Amazon.",
            ));
        }

        let data_type = params.text("DataType")?.unwrap_or_default();
        let base_name = base_type(data_type).ok_or_else(|| {
            invalid("needs the DataType String, Number or Binary; a dot and a suffix may follow")
        })?;

        let value_field = if base_name == "Binary" {
            "BinaryValue"
        } else {
            "StringValue"
        };
        let text = params.text(value_field)?.filter(|text| !text.is_empty());
        let text =
            text.ok_or_else(|| invalid(&format!("needs a {value_field} that is not empty")))?;
        let value = match base_name {
            "Binary" => unbase64(text)
                .ok_or_else(|| invalid("has a BinaryValue that is not base64"))?
                .into(),
            "Number" if !text.trim().parse().is_ok_and(f64::is_finite) => {
                return Err(invalid(&format!(
                    "has the value {:?}, which is no finite number as in -1234.5 or 1e6",
                    shown(text)
                )));
            }
            _ if !is_message_text(text) => {
                return Err(invalid(
                    "has a character that no message may have; send it as Binary",
                ));
            }
            _ => text.as_bytes().into(),
        };

        Ok(Self {
            name,
            data_type: data_type.into(),
            value,
        })
    }

    pub(crate) fn is_binary(&self) -> bool {
        self.data_type.starts_with("Binary")
    }
}

/// The digest of attributes that are in the order of their names.
pub(crate) fn digest(attributes: &[Attribute<'_>]) -> Option<String> {
    let mut md5 = Md5::new();
    for attribute in attributes {
        let length = |bytes: &[u8]| (bytes.len() as u32).to_be_bytes();
        for part in [attribute.name.as_bytes(), attribute.data_type.as_bytes()] {
            md5.update(length(part));
            md5.update(part);
        }
        md5.update([1 + u8::from(attribute.is_binary())]);
        md5.update(length(&attribute.value));
        md5.update(&attribute.value);
    }
    (!attributes.is_empty()).then(|| hex(&md5.finalize()))
}

/// It grows within a group and differs between partitions. With 20 digits, as at AWS, it also sorts
/// as text.
pub(crate) fn sequence_number((partition, offset): (PartitionIndex, Offset)) -> String {
    format!("{}{:04}", offset.0.saturating_add(1 << 50), partition.0)
}

/// A group's, a dedup or an attempt's id.
///
/// # Errors
/// When it is not made of the characters that such an id may have.
pub fn read_id<'a>(params: Params<'a>, name: &str) -> Result<Option<&'a str>> {
    let is_id =
        |id: &str| (1..=128).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic());
    match params.text(name)? {
        Some(id) if !is_id(id) => Err(Error::invalid(
            name,
            id,
            "it needs 1 to 128 ASCII letters, digits or punctuation marks",
        )),
        id => Ok(id),
    }
}

/// Refuses a message to a FIFO queue that lacks an id, or that a later one would replace. In a
/// batch, that fails the whole call.
///
/// # Errors
/// What is wrong.
pub fn check_fifo(params: Params<'_>, topic: &Topic) -> Result<()> {
    let by_content = topic
        .queue
        .as_ref()
        .is_some_and(|queue| queue.dedup_by_content);
    if !topic.settings.ordered {
        Ok(())
    } else if topic.settings.replace_waiting {
        Err(Kind::InvalidParameterValue.says("This topic has replace_waiting, so it would drop messages that a FIFO queue must deliver."))
    } else if params.text("MessageGroupId")?.is_none() {
        Err(Error::missing("MessageGroupId"))
    } else if params.text("MessageDeduplicationId")?.is_none() && !by_content {
        Err(Kind::InvalidParameterValue.says("A message needs a MessageDeduplicationId, unless its queue has ContentBasedDeduplication."))
    } else {
        Ok(())
    }
}

/// A message that has been checked, but for its size.
#[derive(Debug)]
pub struct Message<'a> {
    body: &'a str,
    group: Option<&'a str>,
    dedup_id: Option<Cow<'a, str>>,
    delay_s: u32,
    /// In the order of their names.
    attributes: Vec<Attribute<'a>>,
    trace: Option<Attribute<'a>>,
}

impl<'a> Message<'a> {
    /// Reads a message, and fills in what its queue decides.
    ///
    /// # Errors
    /// What SQS would refuse it for.
    pub fn read(params: Params<'a>, topic: &Topic) -> Result<Self> {
        let body = params.required("MessageBody")?;
        if !is_message_text(body) {
            return Err(Kind::InvalidMessageContents.says(
                "A body may have tab, line feed, carriage return and the characters from U+0020 on, but for U+FFFE and U+FFFF; send other bytes as base64.",
            ));
        }

        let is_fifo = topic.settings.ordered;
        let queue = topic.queue.as_deref();
        let delay_s = match params.number("DelaySeconds", DELAY_S)? {
            Some(seconds @ 1..) if is_fifo => {
                return Err(Error::invalid(
                    "DelaySeconds",
                    &seconds.to_string(),
                    "a FIFO queue has one delay for all its messages",
                ));
            }
            Some(seconds) if !is_fifo => seconds,
            _ => queue.map_or(0, |queue| queue.delay_s),
        };

        let dedup_id = match read_id(params, "MessageDeduplicationId")? {
            Some(id) if !is_fifo => {
                return Err(Error::invalid(
                    "MessageDeduplicationId",
                    id,
                    "only a FIFO queue takes it",
                ));
            }
            // Without an id, a FIFO queue recognises a repeat by the digest of its body.
            None if is_fifo => {
                let body_digest =
                    aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body.as_bytes());
                Some(hex(body_digest.as_ref()).into())
            }
            id => id.map(Cow::from),
        };

        Ok(Self {
            body,
            group: read_id(params, "MessageGroupId")?,
            dedup_id,
            delay_s,
            attributes: read_attributes(params)?,
            trace: read_trace(params)?,
        })
    }

    /// Its body.
    pub const fn body(&self) -> &'a str {
        self.body
    }

    /// The size that SQS limits.
    pub fn bytes(&self) -> usize {
        let sizes = self.attributes.iter().map(|attribute| {
            attribute.name.len() + attribute.data_type.len() + attribute.value.len()
        });
        self.body.len() + sizes.sum::<usize>()
    }

    /// Refuses a message that is too large for its queue.
    ///
    /// # Errors
    /// Its size, and the limit.
    pub fn check_size(self, topic: &Topic) -> Result<Self> {
        match (self.bytes(), topic.settings.max_record_bytes as usize) {
            (bytes, limit) if bytes > limit => Err(Kind::InvalidParameterValue.says(format!(
                "The message has {bytes} bytes with its attributes, and the queue's MaximumMessageSize is {limit}."
            ))),
            _ => Ok(self),
        }
    }

    /// The extras of its record. `trace` is the request's, which counts where the message has none.
    pub fn extras(&self, id: &str, sender: Option<&str>, trace: Option<&str>) -> Extras {
        // Only the types other than a plain `String` are stored.
        let typed_attributes = self
            .attributes
            .iter()
            .filter(|attribute| attribute.data_type != "String");
        let types: BTreeMap<_, _> = typed_attributes
            .map(|attribute| (attribute.name, &*attribute.data_type))
            .collect();
        let types =
            (!types.is_empty()).then(|| serde_json::to_vec(&types).expect("texts are JSON"));

        let message_trace = self.trace.as_ref().map(|attribute| &*attribute.value);
        let system_headers = [
            (header::ID, Some(id.as_bytes())),
            (header::SENDER, sender.map(str::as_bytes)),
            (header::TRACE, message_trace.or(trace.map(str::as_bytes))),
            (header::TYPES, types.as_deref()),
        ];
        let system_headers = system_headers
            .into_iter()
            .filter_map(|(name, value)| Some((name.as_bytes(), value?)));

        let fields = Fields {
            delay_ms: u64::from(self.delay_s) * 1_000,
            dedup_id: self.dedup_id.as_deref().map(str::as_bytes),
            ..Fields::default()
        };
        let attribute_headers = self
            .attributes
            .iter()
            .map(|attribute| (attribute.name.as_bytes(), &*attribute.value));
        Extras::new(fields, attribute_headers.chain(system_headers))
    }

    /// Its record, with its [`Self::extras`].
    pub fn record<'b>(&'b self, extras: &'b Extras) -> RecordRef<'b> {
        RecordRef {
            time: WallMs(0),
            key: self.group.map(str::as_bytes),
            value: self.body.as_bytes(),
            extras: extras.as_ref(),
        }
    }

    /// Writes what its sender is told. A message of a FIFO queue has a `place`.
    pub fn write_sent(
        &self,
        answer: &mut Answer,
        id: &str,
        body_digest: &str,
        place: Option<(PartitionIndex, Offset)>,
    ) {
        answer.text("MessageId", id);
        answer.text("MD5OfMessageBody", body_digest);
        answer.optional("MD5OfMessageAttributes", digest(&self.attributes));
        answer.optional(
            "MD5OfMessageSystemAttributes",
            digest(self.trace.as_slice()),
        );
        answer.optional("SequenceNumber", place.map(sequence_number));
    }
}

/// Reads a message's attributes, in the order of their names.
fn read_attributes(params: Params<'_>) -> Result<Vec<Attribute<'_>>> {
    let entries = params.struct_map(ATTRIBUTES)?;
    if entries.len() > ATTRIBUTES_MAX {
        let message = format!(
            "A message has at most {ATTRIBUTES_MAX} attributes, not {}.",
            entries.len()
        );
        return Err(Kind::InvalidParameterValue.says(message));
    }

    let mut attributes = entries
        .into_iter()
        .map(|(name, params)| Attribute::read(name, params))
        .collect::<Result<Vec<_>>>()?;
    attributes.sort_unstable_by_key(|attribute| attribute.name);

    match attributes
        .windows(2)
        .find(|pair| pair[0].name == pair[1].name)
    {
        Some(pair) => Err(Error::invalid(
            "MessageAttributes",
            pair[0].name,
            "two attributes have this name",
        )),
        None => Ok(attributes),
    }
}

fn read_trace(params: Params<'_>) -> Result<Option<Attribute<'_>>> {
    let given = params.struct_map(["MessageSystemAttributes", "MessageSystemAttribute"])?;
    let read = |(name, params)| match Attribute::read(name, params)? {
        trace if name == TRACE && trace.data_type == "String" => Ok(trace),
        _ => Err(Error::invalid(
            "MessageSystemAttributes",
            name,
            "only AWSTraceHeader can be sent, as a String",
        )),
    };
    Ok(given
        .into_iter()
        .map(read)
        .collect::<Result<Vec<_>>>()?
        .pop())
}

/// When a message was sent to a FIFO queue. `None` for a record that came another way, so that it
/// keeps its own due time.
pub fn sent_at(extras: ExtrasRef<'_>) -> Option<WallMs> {
    let Fields { accepted, at, .. } = extras.fields();
    // Any producer can write the header. The factor allows for the clock of a node that has
    // forwarded the message.
    let longest_ms = 2 * 1_000 * u64::from(*DELAY_S.end());
    let may_be_queues =
        |sent: &WallMs| at.is_none_or(|at| at.0.saturating_sub(sent.0) <= longest_ms);
    accepted.filter(|sent| may_be_queues(sent) && extras.header(header::ID).is_some())
}

/// A dead letter as a move task sends it on: a new message, with a new id and age.
pub fn moved(record: Record) -> Record {
    let Record {
        key, value, extras, ..
    } = record.without_delivery_metadata();
    let kept = extras
        .as_ref()
        .raw_headers()
        .filter(|(name, _)| *name != header::ID.as_bytes());
    Record {
        time: WallMs(0),
        key,
        value,
        extras: Extras::new(Fields::default(), kept),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_taken_with_line_ends_and_without_padding() {
        for text in ["YWJjZA==", "YWJjZA", "YWJj\r\nZA==\n"] {
            assert_eq!(unbase64(text).as_deref(), Some(&b"abcd"[..]), "{text}");
        }
        for text in ["\n", "==", "Y", "YW=j", "a-b_"] {
            assert_eq!(unbase64(text), None, "{text}");
        }
    }
}
