//! Validates the parameter and field names in a query, a JSON body or a JSON line (each called a
//! "place").
//!
//! A name that the place accepts is parsed, and any other is refused, since the client expects an
//! effect. The accepted names come from the handlers' types. The tables here only find the advice.

use super::input_error::{InputError, quote_truncated};
use super::scalar::NumberOrBoolField;
use crate::user_input::spelling::{MisspellingKind, NormalizedName};

/// Options that no route takes, or that need more advice than the routes which do.
const ADVICE: &[(&[&str], &str)] = &[
    (&["deliver_at"], "a new record takes at, or a delay"),
    (
        &["dry_run"],
        "only purge and the command narad topic redrive have a dry run; GET of a member's decommission or forget shows what it would do",
    ),
    (
        &["cancel"],
        "DELETE of a member's decommission, or of a topic's redrive, cancels it, and POST /v1/topics/{topic}/cancel a job; leave the option out",
    ),
    (
        &["key"],
        "it is for routes such as POST /v1/topics/{topic}/produce, and POST /v1/topics/{topic}/purge-key ends the jobs of one key; without it, this request concerns all keys",
    ),
    (
        &["if_empty", "if_unused"],
        "a delete has no condition; GET of the topic shows its records and children",
    ),
    (
        &["nack", "requeue"],
        "POST /v1/topics/{topic}/nack gives a record back, and nacks many; for requeue=false, POST /v1/topics/{topic}/reject makes a dead letter",
    ),
    (
        &["no_ack", "peek", "ready", "in_flight", "delayed"],
        "GET /v1/topics/{topic}/records reads without leases, and jobs?state=ready, in_flight or delayed lists those; a leased record is acked only on request",
    ),
    (
        &[
            "auto_dedup",
            "buffered",
            "contains",
            "count",
            "fail_empty",
            "follow",
            "for_seconds",
            "force",
            "from",
            "from_json",
            "from_time",
            "history",
            "key_separator",
            "no_password",
            "rate",
            "size",
            "to",
            "watch",
            "yes",
        ],
        "leave it out, or see narad --help for the command that has such a flag",
    ),
];

/// Other queue systems' names for our options. They are recognised only where that option is
/// accepted.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("wait", &["timeout", "wait_time", "long_poll"]),
    ("visibility", &["visibility_timeout", "timeout", "lease"]),
    (
        "max",
        &[
            "limit",
            "count",
            "batch",
            "batch_size",
            "max_records",
            "max_messages",
            "max_number_of_messages",
        ],
    ),
    ("extend", &["ack", "release", "renew"]),
    ("receipt_handle", &["handle", "receipt"]),
    ("key", &["partition_key"]),
    ("partition", &["partition_id"]),
    ("offset", &["from", "from_offset", "start"]),
    (
        "payload_encoding",
        &[
            "encoding",
            "value_encoding",
            "payload_hex",
            "payload_base64",
            "value_base64",
        ],
    ),
    ("key_encoding", &["key_base64"]),
    (
        "at",
        &[
            "deliver_at",
            "due",
            "due_at",
            "eta",
            "not_before",
            "run_at",
            "schedule_time",
            "scheduled_at",
        ],
    ),
    ("delay", &["countdown", "deliver_after", "run_after"]),
    (
        "dedup_id",
        &[
            "dedup",
            "deduplication_id",
            "idempotency_key",
            "message_deduplication_id",
        ],
    ),
    (
        "records_per_s",
        &["rate", "max_number_of_messages_per_second"],
    ),
    ("ordered", &["fifo", "fifo_queue"]),
    ("fanout_delay_ms", &["delay"]),
    ("from_start", &["from"]),
];

/// Field names that identify a query or line as one that settles leases.
const SETTLING: &[&str] = &["receipt_handle", "extend", "reason", "ack"];
/// The field name that identifies a query or line as one that produces records.
const PRODUCING: &[&str] = &["timestamp_ms"];

/// The names with which workers of other queues say how a job has ended.
const VERDICTS: &[&str] = &[
    "ack_mode", "action", "bury", "discard", "error", "failed", "failure", "nak", "outcome",
    "postpone", "reject", "retry", "snooze", "status", "success", "term",
];

/// Options of other queues that have no counterpart: the places, the names and the advice. Many are
/// everyday words, so they count only in those places, and without typo matching.
const FOREIGN: &[(&[&str], &[&str], &str)] = &[
    (
        &["wait"],
        &["ack_mode", "auto_ack"],
        "a leased record is acked only on request; GET /v1/topics/{topic}/records reads without leases",
    ),
    (
        SETTLING,
        VERDICTS,
        "the route alone decides: ack removes a record, nack gives it back and takes a reason, postpone does so without counting the delivery, reject makes a dead letter, extend renews its lease",
    ),
    (
        SETTLING,
        &["unread"],
        "POST /v1/topics/{topic}/unread, or postpone with delay=0, gives records back without counting their delivery",
    ),
    (
        SETTLING,
        &["multiple"],
        "a receipt_handle stands for one record; acks, nacks and extends take many",
    ),
    (
        PRODUCING,
        &["ttl", "time_to_live", "expiration", "expires", "expires_at"],
        "a record has no lifetime of its own; the topic's retention_ms bounds all",
    ),
    (
        PRODUCING,
        &["priority", "pri"],
        "records have no priority; use a topic for each, and a worker of several topics: narad work urgent,normal",
    ),
    (
        PRODUCING,
        &[
            "exchange",
            "message_group_id",
            "ordering_key",
            "routing_key",
        ],
        "the path names the topic, and key chooses the partition; a topic that is created as ordered keeps each key in order",
    ),
    (
        PRODUCING,
        &["attributes", "message_attributes", "properties", "reply_to"],
        "put them into headers: header=NAME=VALUE in the query, or the object headers in a line",
    ),
    (
        PRODUCING,
        &["max_attempts", "max_retries", "ttr"],
        "the topic's max_deliveries and visibility_ms hold for all its records",
    ),
    (
        PRODUCING,
        &["opts", "options"],
        "options are not nested; write delay, at or dedup_id by itself, and leave retries to the topic's settings",
    ),
    (
        PRODUCING,
        &["cron", "repeat", "repeat_job_key"],
        "a record is delivered once; PUT /v1/topics/{topic}/schedules/{name} stores one periodically",
    ),
    (
        PRODUCING,
        &[
            "attempts",
            "backoff",
            "retry_backoff",
            "retry_delay",
            "retry_limit",
        ],
        "the topic's max_deliveries and retry_backoff hold for all its records",
    ),
    (
        PRODUCING,
        &[
            "debounce",
            "deduplication",
            "job_id",
            "job_key",
            "singleton_key",
        ],
        "dedup_id drops repeats; on a topic with dedup_until_done it counts until the job is done, and cancels it",
    ),
    (
        PRODUCING,
        &["lifo"],
        "the oldest record comes first; use a topic for urgent ones, and a worker of several topics: narad work urgent,normal",
    ),
    (
        PRODUCING,
        &["remove_on_complete", "remove_on_fail"],
        "the topic's delete_acked and dead_letter hold for all its records",
    ),
];

/// Whether a name is the caller's own, such as a cache buster's, which asks nothing of Narad.
pub fn is_private_name(name: &str) -> bool {
    name.starts_with('_')
}

/// A known option, against which unknown names are matched.
pub struct KnownRequestOption {
    name: String,
    spelling: NormalizedName,
    /// Whether typos of this name are recognised.
    slips: bool,
    hint: String,
}

impl KnownRequestOption {
    fn new(name: &str, hint: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            spelling: NormalizedName::of_known_name(name),
            slips: false,
            hint: hint.into(),
        }
    }
}

/// Every option of the product. It is a function, because that list is made from the names of all
/// routes.
pub type ListKnownOptionsFn = fn() -> &'static [KnownRequestOption];

/// Every option of the product, given the method, the path and the names of each place of a route.
pub fn collect_known_options<'a>(
    places: impl Iterator<Item = (&'a str, &'a str, &'a AcceptedFieldNames)>,
) -> Vec<KnownRequestOption> {
    let advised = ADVICE.iter().flat_map(|(names, hint)| {
        names
            .iter()
            .map(|name| KnownRequestOption::new(name, *hint))
    });
    let mut all: Vec<KnownRequestOption> = advised.collect();
    for (method, path, names) in places {
        for name in &names.own {
            if all.iter().all(|known| known.name != *name) {
                let hint = format!("leave it out; it is for routes such as {method} {path}");
                all.push(KnownRequestOption::new(name, hint));
            }
        }
    }
    all
}

/// The names accepted in one part of a request: a route's query, its body, or a line.
pub struct AcceptedFieldNames {
    own: Vec<String>,
    /// The accepted fields that are numbers or booleans.
    scalars: Vec<NumberOrBoolField>,
    /// The fields that a record has when it is printed, which may be sent back with it.
    printed: Vec<&'static str>,
    /// The own names, their synonyms, other queues' options for this place, and the names of the
    /// other part of the request.
    near: Vec<KnownRequestOption>,
    elsewhere: ListKnownOptionsFn,
}

impl AcceptedFieldNames {
    /// The properties of an object's JSON Schema.
    pub fn from_json_schema(
        schema: &serde_json::Value,
        printed: &[&[&'static str]],
        elsewhere: ListKnownOptionsFn,
    ) -> Self {
        let properties = || schema["properties"].as_object().into_iter().flatten();
        let own: Vec<String> = properties().map(|(name, _)| name.clone()).collect();

        let own_option = |name: &str| KnownRequestOption {
            slips: true,
            ..KnownRequestOption::new(name, format!("write {name}"))
        };
        let mut near: Vec<KnownRequestOption> = own.iter().map(|name| own_option(name)).collect();
        for (name, synonyms) in SYNONYMS {
            if own.iter().any(|own| own == name) {
                near.extend(synonyms.iter().map(|synonym| KnownRequestOption {
                    spelling: NormalizedName::of_known_name(synonym),
                    slips: false,
                    ..own_option(name)
                }));
            }
        }

        // Another queue's options count only in a place that accepts one of their marker names.
        for (marker_names, names, hint) in FOREIGN {
            if own.iter().any(|own| marker_names.contains(&own.as_str())) {
                near.extend(
                    names
                        .iter()
                        .map(|name| KnownRequestOption::new(name, *hint)),
                );
            }
        }

        let mut printed = printed.concat();
        printed.retain(|name| own.iter().all(|own| own != name));

        Self {
            own,
            scalars: properties()
                .filter_map(|(name, schema)| NumberOrBoolField::from_schema_property(name, schema))
                .collect(),
            printed,
            near,
            elsewhere,
        }
    }

    /// Notes the names that the same route takes in another `place`.
    pub fn add_misplaced_field_hints(&mut self, other: &Self, place: &str) {
        let known =
            |name: &String| KnownRequestOption::new(name, format!("{name} belongs in {place}"));
        self.near.extend(other.own.iter().map(known));
    }

    pub fn accepts(&self, name: &str) -> bool {
        self.own.iter().any(|own| own == name)
    }

    /// The name as it is listed, if it only describes a record that was read.
    pub(super) fn find_printed(&self, name: &str) -> Option<&'static str> {
        self.printed.iter().copied().find(|field| *field == name)
    }

    pub fn find_scalar_field(&self, name: &str) -> Option<&NumberOrBoolField> {
        self.scalars.iter().find(|scalar| scalar.name == name)
    }

    pub fn comma_separated(&self) -> String {
        self.own.join(", ")
    }

    /// Whether a name that is not accepted stands for an option, here or in another place.
    pub fn resembles_an_option(&self, name: &str) -> bool {
        self.closest_known_option(name).is_some()
    }

    /// The error for a name that is not accepted.
    pub fn error_for_unknown_name(&self, name: &str) -> InputError {
        let refusal = format!("{} is not taken here", quote_truncated(name));
        let Some(option) = self.closest_known_option(name) else {
            let advice = "leave it out, or begin it with _ to have it ignored";
            return match self.own.is_empty() {
                true => InputError::new(refusal, advice),
                false => {
                    let names = self.comma_separated();
                    InputError::new(refusal, format!("{advice}; the names here are {names}"))
                }
            };
        };

        let known_name = &option.name;
        let message = if self.own.contains(known_name) {
            format!("{refusal}; did you mean {known_name}?")
        } else if known_name == name {
            refusal
        } else {
            format!("{refusal}, and neither is {known_name}")
        };
        InputError::new(message, &option.hint)
    }

    /// The known option that an unknown name most likely stands for.
    fn closest_known_option(&self, name: &str) -> Option<&KnownRequestOption> {
        let spelling = NormalizedName::of_user_input(name);
        let options_elsewhere = (self.elsewhere)().iter();
        let options_here = self.near.iter().map(|option| (option, false));
        let options = options_here.chain(options_elsewhere.map(|option| (option, true)));

        let matches = options.filter_map(|(option, is_elsewhere)| {
            let difference = spelling.classify_misspelling(&option.spelling)?;
            let is_typo = difference >= MisspellingKind::Typo;
            if is_typo && !option.slips {
                return None;
            }

            // The lowest rank wins: first no typo, then an option of this place, then the smaller
            // difference, then the shorter name.
            let rank = (is_typo, is_elsewhere, difference, option.name.len());
            Some((rank, option))
        });
        matches
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, option)| option)
    }
}
