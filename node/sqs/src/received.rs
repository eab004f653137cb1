//! Any record as a message that is received.

use crate::answer::Answer;
use crate::error::Result;
use crate::handles::{Receipt, is_uuid, uuid};
use crate::message::{ATTRIBUTES, Attribute, TRACE, base_type, digest, header, sequence_number};
use crate::names::Site;
use crate::params::Params;
use crate::text::{is_message_text, message_text};
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::meta::Topic;
use narad_core::record::{RESERVED_HEADER_PREFIX, RecordRef, header as story};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The attribute that marks a body which is the base64 of a value that no message may have.
const ENCODING: &str = "narad.encoding";

/// The attributes that a receive asks for.
pub struct Wanted<'a> {
    system: Vec<&'a str>,
    attributes: Vec<&'a str>,
}

impl<'a> Wanted<'a> {
    /// Reads them.
    ///
    /// # Errors
    /// When a list holds something else than texts.
    pub fn read(params: Params<'a>) -> Result<Self> {
        let mut system = params.texts(["AttributeNames", "AttributeName"])?;
        system.extend(params.texts(["MessageSystemAttributeNames", "MessageSystemAttributeName"])?);
        Ok(Self {
            system,
            attributes: params.texts(["MessageAttributeNames", "MessageAttributeName"])?,
        })
    }

    fn has_system(&self, name: &str) -> bool {
        self.system
            .iter()
            .any(|wanted| *wanted == name || *wanted == "All")
    }

    /// A dead letter's story comes only by name, so that a worker which sends all attributes on is
    /// not refused.
    fn has(&self, name: &str) -> bool {
        self.attributes.iter().any(|wanted| match *wanted {
            "All" | "*" | ".*" => !name.starts_with(RESERVED_HEADER_PREFIX),
            wanted => wanted
                .strip_suffix(".*")
                .map_or(wanted == name, |prefix| name.starts_with(prefix)),
        })
    }
}

fn text<'a>(record: RecordRef<'a>, name: &str) -> Option<&'a str> {
    message_text(record.extras.header(name)?)
}

fn number<T: std::str::FromStr>(record: RecordRef<'_>, name: &str) -> Option<T> {
    text(record, name)?.parse().ok()
}

/// A record's message id. One that SQS has not sent gets a hash of its place, or of the place where
/// it became a dead letter.
pub fn message_id<'a>(
    topic: &str,
    place: (PartitionIndex, Offset),
    record: RecordRef<'a>,
) -> Cow<'a, str> {
    if let Some(id) = text(record, header::ID).filter(|id| is_uuid(id)) {
        return id.into();
    }
    let origin = || {
        Some((
            text(record, story::TOPIC)?,
            number(record, story::PARTITION)?,
            number(record, story::OFFSET)?,
        ))
    };
    let (topic, partition, offset): (_, u32, u64) =
        origin().unwrap_or((topic, place.0.0, place.1.0));
    // The time tells a topic from an earlier one of its name.
    let hash = Md5::digest(format!("{topic}/{partition}/{offset}/{}", record.time));
    uuid(u128::from_be_bytes(hash.into())).into()
}

/// A leased record.
pub struct Received<'a> {
    /// The record.
    pub record: RecordRef<'a>,
    /// Its lease.
    pub receipt: Receipt,
    /// Its deliveries from this topic, this one included.
    pub deliveries: u32,
    /// The time of the first of them, where its owner knows that.
    pub first_delivered: Option<WallMs>,
}

/// Writes the messages of a receive.
pub fn write(
    answer: &mut Answer,
    messages: &[Received<'_>],
    topic: &Topic,
    wanted: &Wanted<'_>,
    site: &Site<'_>,
) {
    let bodies: Vec<_> = messages.iter().map(Received::body).collect();
    let all = messages
        .iter()
        .zip(&bodies)
        .zip(crate::digests::of_bodies(&bodies));
    answer.list(
        ["Messages", "Message"],
        all,
        |fields, ((message, body), digest)| {
            message.write(fields, body, &digest, topic, wanted, site);
        },
    );
}

impl<'a> Received<'a> {
    /// The value itself, or else its base64.
    fn body(&self) -> Cow<'a, str> {
        let value = self.record.value;
        message_text(value).map_or_else(|| BASE64_STANDARD.encode(value).into(), Cow::from)
    }

    /// Writes the fields of one message, with the attributes that are wanted.
    fn write(
        &self,
        answer: &mut Answer,
        body: &str,
        body_digest: &str,
        topic: &Topic,
        wanted: &Wanted<'_>,
        site: &Site<'_>,
    ) {
        let place = (self.receipt.partition, self.receipt.offset);
        let id = message_id(topic.name.as_str(), place, self.record);

        let mut attributes = self.attributes(wanted);
        // Base64 is longer than what it encodes, so the length shows that the body is encoded.
        if body.len() != self.record.value.len() {
            attributes.push(Attribute {
                name: ENCODING,
                data_type: "String".into(),
                value: b"base64".into(),
            });
        }
        attributes.sort_unstable_by_key(|attribute| attribute.name);

        answer.text("MessageId", &id);
        answer.text("ReceiptHandle", &self.receipt.handle());
        answer.text("MD5OfBody", body_digest);
        answer.text("Body", body);

        if !wanted.system.is_empty() {
            let system_attributes = self.system_attributes(&id, topic, site).into_iter();
            let wanted_attributes = system_attributes.filter_map(|(name, value)| {
                Some((name, value.filter(|_| wanted.has_system(name))?))
            });
            answer.text_map(["Attributes", "Attribute"], "Name", wanted_attributes);
        }

        answer.optional("MD5OfMessageAttributes", digest(&attributes));
        answer.struct_map(
            ATTRIBUTES,
            attributes
                .iter()
                .map(|attribute| (attribute.name, attribute)),
            |value, attribute| {
                match attribute.is_binary() {
                    true => value.text("BinaryValue", &BASE64_STANDARD.encode(&attribute.value)),
                    false => value.text("StringValue", &String::from_utf8_lossy(&attribute.value)),
                }
                value.text("DataType", &attribute.data_type);
            },
        );
    }

    /// SQS has no empty values, so such headers are left out.
    fn attributes(&self, wanted: &Wanted<'_>) -> Vec<Attribute<'_>> {
        if wanted.attributes.is_empty() {
            return Vec::new();
        }

        let types = self
            .record
            .extras
            .header(header::TYPES)
            .and_then(|json| serde_json::from_slice(json).ok());
        let mut types: BTreeMap<String, String> = types.unwrap_or_default();
        let headers = self.record.extras.headers().filter(|(name, value)| {
            wanted.has(name)
                && !name.starts_with(header::PREFIX)
                && !value.is_empty()
                && is_message_text(name)
        });

        // Any producer can write the header of types, so a type counts only if it fits the value.
        let mut data_type = |name: &str, value: &[u8]| {
            let is_text = message_text(value).is_some();
            let fits_value = |stored_type: &String| {
                base_type(stored_type).is_some_and(|base| is_text || base == "Binary")
            };
            let default_type = if is_text { "String" } else { "Binary" };
            types
                .remove(name)
                .filter(fits_value)
                .map_or(Cow::from(default_type), Cow::from)
        };

        let attributes = headers.map(|(name, value)| Attribute {
            name,
            data_type: data_type(name, value),
            value: value.into(),
        });
        attributes.collect()
    }

    /// Every system attribute; `None` for one that this message does not have.
    fn system_attributes(
        &self,
        id: &str,
        topic: &Topic,
        site: &Site<'_>,
    ) -> [(&'static str, Option<String>); 9] {
        let record = self.record;
        let is_fifo = topic.settings.ordered;
        // A dead letter's deliveries from its earlier topic count too.
        let receive_count = self
            .deliveries
            .saturating_add(number(record, story::DELIVERIES).unwrap_or(0));
        let due_time = record.extras.at().unwrap_or(record.time);
        // If the owner does not know when a repeated message was first delivered, its due time
        // stands in.
        let first_received = self.first_delivered.unwrap_or(if self.deliveries == 1 {
            self.receipt.received
        } else {
            due_time
        });
        let first_received = first_received.min(self.receipt.received).max(record.time);

        let dedup_id = record
            .extras
            .fields()
            .dedup_id
            .and_then(message_text)
            .unwrap_or(id);
        let place = (self.receipt.partition, self.receipt.offset);

        [
            (
                "SenderId",
                Some(text(record, header::SENDER).unwrap_or("anonymous").into()),
            ),
            ("SentTimestamp", Some(record.time.to_string())),
            ("ApproximateReceiveCount", Some(receive_count.to_string())),
            (
                "ApproximateFirstReceiveTimestamp",
                Some(first_received.to_string()),
            ),
            (
                "MessageGroupId",
                record.key.map(|key| {
                    message_text(key).map_or_else(|| BASE64_STANDARD.encode(key), Into::into)
                }),
            ),
            ("MessageDeduplicationId", is_fifo.then(|| dedup_id.into())),
            ("SequenceNumber", is_fifo.then(|| sequence_number(place))),
            (
                "DeadLetterQueueSourceArn",
                text(record, story::TOPIC).map(|name| site.arn(name)),
            ),
            (TRACE, text(record, header::TRACE).map(Into::into)),
        ]
    }
}

/// Puts a FIFO queue's messages group by group. Groups that come again go last, since a worker may
/// stop at a failure.
pub fn sort_groups(messages: &mut [Received<'_>]) {
    let rank = |message: &Received<'_>| {
        let same = |other: &&Received<'_>| {
            message.record.key.is_some() && other.record.key == message.record.key
        };
        let head = messages.iter().find(same).unwrap_or(message);
        (
            head.deliveries > 1,
            head.receipt.partition,
            head.receipt.offset,
        )
    };
    let ranks: BTreeMap<_, _> = messages
        .iter()
        .map(|message| {
            (
                (message.receipt.partition, message.receipt.offset),
                rank(message),
            )
        })
        .collect();
    messages.sort_by_key(|message| ranks[&(message.receipt.partition, message.receipt.offset)]);
}
