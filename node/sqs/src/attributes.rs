//! A queue's attributes and tags, as its topic's settings and [`SqsQueueMetadata`].
//!
//! Invariants: an attribute that has a topic setting is read from that setting, so changes by other
//! clients show too.

mod policy;

use crate::error::{Error, Kind, Result};
use crate::limits::{DELAY_S, IN_FLIGHT_MAX, MESSAGE_MAX_BYTES, TAGS_MAX, VISIBILITY_S, WAIT_S};
use crate::names::{self, FIFO_SUFFIX, NAME_RULE, Site};
use crate::text::{is_message_text, shown, whole_number};
use narad_core::defaults::{CONFIGURABLE_LEASES_MAX, DEFAULT_PARTITIONS};
use narad_core::ids::{TopicName, WallMs};
use narad_core::meta::{SqsQueueMetadata, Topic, TopicSettings};
use std::ops::RangeInclusive;

const RETENTION_S: RangeInclusive<u32> = 60..=14 * 86_400;
const DEFAULT_RETENTION_MS: u64 = 4 * 86_400_000;
const THROUGHPUT: &str = "FifoThroughputLimit";
pub(crate) const POLICY: &str = "Policy";
const REDRIVE: &str = "RedrivePolicy";
const REDRIVE_ALLOW: &str = "RedriveAllowPolicy";
const KMS_KEY: &str = "KmsMasterKeyId";
const KMS_REUSE: &str = "KmsDataKeyReusePeriodSeconds";
const NO_ENCRYPTION: &str =
    "Narad does not encrypt what it stores; leave this out, and encrypt the nodes' disks";
/// The counts, which the owners of the partitions know: visible, in flight, and delayed.
pub const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
];

/// A queue as it is, or as it is to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Draft {
    /// Its name.
    pub name: TopicName,
    /// Its topic's settings.
    pub settings: TopicSettings,
    /// The rest.
    pub queue: SqsQueueMetadata,
}

pub(crate) fn bad_value(name: &str, reason: impl std::fmt::Display) -> Error {
    Kind::InvalidAttributeValue.says(format!(
        "Invalid value for the parameter {name}. Reason: {reason}."
    ))
}

/// The refusal of a name that is no attribute of this queue.
pub fn unknown(name: &str) -> Error {
    Kind::InvalidAttributeName.says(format!("Unknown Attribute {}.", shown(name)))
}

/// As [`unknown`], with the cause where the name is that of an attribute.
fn not_settable(name: &str) -> Error {
    let why = match name {
        "FifoQueue" | "ContentBasedDeduplication" | "DeduplicationScope" | THROUGHPUT => {
            " Only a FIFO queue has it; leave it out."
        }
        _ if COUNTS.contains(&name)
            || ["QueueArn", "CreatedTimestamp", "LastModifiedTimestamp"].contains(&name) =>
        {
            " It can only be read; leave it out."
        }
        _ => "",
    };
    Kind::InvalidAttributeName.says(unknown(name).message + why)
}

fn number(name: &str, text: &str, range: RangeInclusive<u32>) -> Result<u32> {
    whole_number(text, &range).map_err(|why| bad_value(name, why))
}

/// Whether a text is the second of two words.
fn choice(name: &str, text: &str, words @ [first, second]: [&str; 2]) -> Result<bool> {
    let at = words
        .iter()
        .position(|word| word.eq_ignore_ascii_case(text.trim()));
    at.map(|at| at == 1).ok_or_else(|| {
        bad_value(
            name,
            format_args!("it must be {first} or {second}, not {:?}", shown(text)),
        )
    })
}

fn truth(name: &str, text: &str) -> Result<bool> {
    choice(name, text, ["false", "true"])
}

impl Draft {
    /// A topic as it is.
    pub fn of(topic: &Topic) -> Self {
        Self {
            name: topic.name.clone(),
            settings: topic.settings.clone(),
            queue: topic.queue.as_deref().cloned().unwrap_or_default(),
        }
    }

    /// A new queue, with the defaults of SQS and these attributes.
    ///
    /// # Errors
    /// For a name or an attribute that is not taken.
    pub fn new(name: &str, attributes: &[(&str, &str)], now: WallMs) -> Result<Self> {
        let fifo_attribute = attributes.iter().find(|(name, _)| *name == "FifoQueue");
        let is_fifo = fifo_attribute.map_or(Ok(false), |(name, text)| truth(name, text))?;
        let name_defect = match (names::is_queue(name), is_fifo, name.ends_with(FIFO_SUFFIX)) {
            (false, ..) => Some(format!("it {NAME_RULE}")),
            (_, true, false) => Some("FifoQueue is true, so the name must end in .fifo".into()),
            (_, false, true) => Some("it ends in .fifo, so FifoQueue must be true".into()),
            _ => None,
        };
        if let Some(why) = name_defect {
            return Err(Error::invalid("QueueName", name, why));
        }

        let mut draft = Self {
            name: TopicName(name.into()),
            settings: TopicSettings {
                retention_ms: Some(DEFAULT_RETENTION_MS),
                ordered: is_fifo,
                delete_acked: true,
                ..TopicSettings::default()
            },
            queue: SqsQueueMetadata {
                created: now,
                ..SqsQueueMetadata::default()
            },
        };
        draft.settings.max_leases =
            (IN_FLIGHT_MAX / draft.partitions()).min(CONFIGURABLE_LEASES_MAX);
        draft.queue.dedup.across_keys = is_fifo;

        draft.set(attributes, now)?;
        Ok(draft)
    }

    /// The partitions of a new queue. A FIFO queue has one, whose owner sees the dedup ids of all
    /// groups.
    pub const fn partitions(&self) -> u32 {
        if self.settings.ordered {
            1
        } else {
            DEFAULT_PARTITIONS
        }
    }

    /// Sets attributes.
    ///
    /// # Errors
    /// For the first that is not taken.
    pub fn set(&mut self, attributes: &[(&str, &str)], now: WallMs) -> Result<()> {
        attributes
            .iter()
            .try_for_each(|(name, text)| self.set_one(name, text))?;
        if self.queue.dedup.across_keys && self.queue.texts.contains_key(THROUGHPUT) {
            return Err(bad_value(
                THROUGHPUT,
                "perMessageGroupId needs the DeduplicationScope messageGroup",
            ));
        }
        self.queue.modified = now;
        Ok(())
    }

    /// Sets one attribute. Those of FIFO queues are refused for any other.
    fn set_one(&mut self, name: &str, text: &str) -> Result<()> {
        let settings = &mut self.settings;
        let queue = &mut self.queue;
        let seconds = |range| number(name, text, range).map(|seconds| u64::from(seconds) * 1_000);
        match name {
            "VisibilityTimeout" => settings.visibility_ms = seconds(VISIBILITY_S)?.max(1),
            "MessageRetentionPeriod" => settings.retention_ms = Some(seconds(RETENTION_S)?),
            "MaximumMessageSize" => {
                settings.max_record_bytes = number(name, text, 1_024..=MESSAGE_MAX_BYTES as u32)?
            }
            "DelaySeconds" => queue.delay_s = number(name, text, DELAY_S)?,
            "ReceiveMessageWaitTimeSeconds" => queue.wait_s = number(name, text, WAIT_S)?,
            "FifoQueue" if settings.ordered && !truth(name, text)? => {
                return Err(bad_value(
                    name,
                    "a queue keeps the type that it was made with",
                ));
            }
            // The type may be repeated, though not changed.
            "FifoQueue" if settings.ordered => {}
            "ContentBasedDeduplication" if settings.ordered => {
                queue.dedup_by_content = truth(name, text)?
            }
            "DeduplicationScope" if settings.ordered => {
                queue.dedup.across_keys = choice(name, text, ["messageGroup", "queue"])?
            }
            THROUGHPUT if settings.ordered => {
                let is_per_group = choice(name, text, ["perQueue", "perMessageGroupId"])?;
                // The default, `perQueue`, is not stored.
                let stored_text = if is_per_group {
                    "perMessageGroupId"
                } else {
                    ""
                };
                self.keep(name, stored_text);
            }
            "SqsManagedSseEnabled" if truth(name, text)? => {
                return Err(bad_value(name, NO_ENCRYPTION));
            }
            KMS_KEY if !text.is_empty() => return Err(bad_value(name, NO_ENCRYPTION)),
            "SqsManagedSseEnabled" | KMS_KEY => {}
            KMS_REUSE => self.keep(name, &number(name, text, 60..=86_400)?.to_string()),
            POLICY => {
                policy::check(text)?;
                self.keep(name, text);
            }
            REDRIVE => {
                (settings.dead_letter, settings.max_deliveries) =
                    policy::redrive(&self.name, text)?.unzip();
                self.keep(name, text);
            }
            REDRIVE_ALLOW => {
                queue.allowed_sources = policy::allowed_sources(text)?;
                self.keep(name, text);
            }
            _ => return Err(not_settable(name)),
        }
        Ok(())
    }

    /// Stores an attribute's text. An empty one removes it.
    pub(crate) fn keep(&mut self, name: &str, text: &str) {
        match text {
            "" => self.queue.texts.remove(name),
            _ => self.queue.texts.insert(name.into(), text.into()),
        };
    }

    /// Every attribute but the [`COUNTS`]. Those that the queue does not have are `None`.
    pub fn attributes(&self, site: &Site<'_>) -> Vec<(&'static str, Option<String>)> {
        let Self {
            settings, queue, ..
        } = self;
        let text = |name| queue.texts.get(name).cloned();
        let seconds = |ms: u64| Some((ms / 1_000).to_string());
        let of_fifo = |text: String| settings.ordered.then_some(text);
        let scope = if queue.dedup.across_keys {
            "queue"
        } else {
            "messageGroup"
        };

        vec![
            ("QueueArn", Some(site.arn(self.name.as_str()))),
            ("CreatedTimestamp", seconds(queue.created.0)),
            (
                "LastModifiedTimestamp",
                seconds(queue.modified.max(queue.created).0),
            ),
            ("VisibilityTimeout", seconds(settings.visibility_ms)),
            (
                "MaximumMessageSize",
                Some(settings.max_record_bytes.to_string()),
            ),
            (
                "MessageRetentionPeriod",
                settings.retention_ms.and_then(seconds),
            ),
            ("DelaySeconds", Some(queue.delay_s.to_string())),
            (
                "ReceiveMessageWaitTimeSeconds",
                Some(queue.wait_s.to_string()),
            ),
            ("SqsManagedSseEnabled", Some("false".into())),
            (KMS_KEY, None),
            (KMS_REUSE, text(KMS_REUSE)),
            (POLICY, text(POLICY)),
            (REDRIVE, self.redrive_policy(site)),
            (REDRIVE_ALLOW, text(REDRIVE_ALLOW)),
            ("FifoQueue", of_fifo("true".into())),
            (
                "ContentBasedDeduplication",
                of_fifo(queue.dedup_by_content.to_string()),
            ),
            ("DeduplicationScope", of_fifo(scope.into())),
            (
                THROUGHPUT,
                of_fifo(text(THROUGHPUT).unwrap_or_else(|| "perQueue".into())),
            ),
        ]
    }

    /// The text as it was set, unless the settings have been altered since.
    fn redrive_policy(&self, site: &Site<'_>) -> Option<String> {
        let now = self
            .settings
            .dead_letter
            .clone()
            .zip(self.settings.max_deliveries);
        let stored = self
            .queue
            .texts
            .get(REDRIVE)
            .filter(|text| policy::redrive(&self.name, text).as_ref() == Ok(&now));
        stored.cloned().or_else(|| {
            let (to, count) = now?;
            Some(serde_json::json!({ "deadLetterTargetArn": site.arn(to.as_str()), "maxReceiveCount": count }).to_string())
        })
    }

    /// Refuses to call this queue new unless it has these attributes already.
    ///
    /// # Errors
    /// `QueueNameExists`, with the first that differs.
    pub fn check_same(&self, attributes: &[(&str, &str)], site: &Site<'_>) -> Result<()> {
        let value_of = |draft: &Self, name: &str| {
            let mut attributes = draft.attributes(site).into_iter();
            let text = attributes.find(|attribute| attribute.0 == name)?.1?;
            // A policy is compared as JSON, so that its layout does not matter.
            Some(serde_json::from_str(&text).unwrap_or(serde_json::Value::String(text)))
        };

        for (name, text) in attributes {
            let mut changed_draft = self.clone();
            let is_same = changed_draft.set_one(name, text).is_ok()
                && if *name == REDRIVE {
                    changed_draft.settings == self.settings
                } else {
                    value_of(&changed_draft, name) == value_of(self, name)
                };
            if !is_same {
                let message = format!(
                    "The queue {} exists, with another value for the attribute {name}.",
                    self.name
                );
                return Err(Kind::QueueNameExists.says(message));
            }
        }
        Ok(())
    }

    /// Adds or replaces tags.
    ///
    /// # Errors
    /// When one is too long, or there would be too many.
    pub fn tag(&mut self, tags: &[(&str, &str)]) -> Result<()> {
        for (key, value) in tags {
            let fits = |text: &str, chars: RangeInclusive<usize>| {
                chars.contains(&text.chars().count()) && is_message_text(text)
            };
            if !fits(key, 1..=128) || !fits(value, 0..=256) {
                return Err(Error::invalid(
                    "Tags",
                    key,
                    "a tag has a key of 1 to 128 and a value of up to 256 characters of text",
                ));
            }
            self.queue.tags.insert((*key).into(), (*value).into());
        }
        match self.queue.tags.len() {
            0..=TAGS_MAX => Ok(()),
            count => Err(Kind::InvalidParameterValue
                .says(format!("A queue has at most {TAGS_MAX} tags, not {count}."))),
        }
    }
}
