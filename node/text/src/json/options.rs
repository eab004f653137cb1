//! Validates the parameter and field names in a query, a JSON body or a JSON line (each called a
//! "place").
//!
//! A name that the place accepts is parsed. A name that is valid elsewhere, or a likely typo, is
//! refused, since the client expects an effect. Any other name is ignored, and
//! [reported](super::ignored). The accepted names come from the handlers' types.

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
const SETTLING: &[&str] = &["receipt_handle", "extend", "reason"];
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
        &["wait"],
        &["ack_mode", "auto_ack"],
        "a leased record is acked only on request; GET /v1/topics/{topic}/records reads without leases",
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
];

/// Job options of other queues that are refused in the query of a produce, with the advice. In a
/// line they are only reported, since producers copy whole job objects there.
const FOREIGN_IN_QUERY: &[(&[&str], &str)] = &[
    (
        &["cron", "repeat", "repeat_job_key"],
        "a record is delivered once; PUT /v1/topics/{topic}/schedules/{name} stores one periodically",
    ),
    (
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
        &["lifo"],
        "the oldest record comes first; use a topic for urgent ones, and a worker of several topics: narad work urgent,normal",
    ),
    (
        &["remove_on_complete", "remove_on_fail"],
        "the topic's delete_acked and dead_letter hold for all its records",
    ),
];

/// Cache busters, proxies and other formats use these names too, so they count only on the routes
/// that take them.
const COMMON: &[&str] = &[
    "adaptive",
    "ahead",
    "consumer",
    "cron",
    "detail",
    "every_ms",
    "max_late_ms",
    "newest",
    "paused",
    "search",
    "state",
    "name",
    "owner",
    "password",
    "reason",
    "schema",
    "time",
    "timestamp",
    "token",
    "username",
    "zone",
];

/// Names excluded from typo matching, because everyday words such as `order_id` and `site` are one
/// letter away.
const NO_SLIPS: &[&str] = &[
    "acks",
    "child",
    "contains",
    "count",
    "deaths",
    "force",
    "from",
    "key",
    "max",
    "nack",
    "ordered",
    "parent",
    "peek",
    "rate",
    "size",
    "time_ms",
    "timestamp_ms",
    "value",
    "watch",
    "yes",
];

/// Prefixes of the status words with which workers report an unfinished job.
const FAILURES: &[&str] = &[
    "abandon", "err", "extend", "fail", "nack", "nak", "postpone", "reject", "release", "requeue",
    "retry",
];

/// Whether an option's value is a no-op, so that ignoring it is safe. Typed clients send such
/// values for unset fields.
pub fn is_no_op_value(name: &str, value: &str) -> bool {
    match name {
        "delay" | "delay_ms" => matches!(value, "0" | "0s" | "0ms"),
        "attempts" | "backoff" | "countdown" | "priority" | "ttl" => value == "0",
        "auto_ack" | "dry_run" | "error" | "failed" | "if_empty" | "if_unused" | "multiple"
        | "postpone" | "reject" | "retry" | "snooze" | "unread" => {
            crate::user_input::parse_boolean(value) == Some(false)
        }
        "success" => crate::user_input::parse_boolean(value) == Some(true),
        // Workers note their results in the lines that they send back.
        "action" | "outcome" | "status" => {
            let value = value.to_ascii_lowercase();
            !FAILURES.iter().any(|word| value.starts_with(word))
        }
        _ => false,
    }
}

/// Whether a name says that a job is not done. Ignoring it beside an `ack` would remove that job.
pub fn is_job_outcome_name(name: &str) -> bool {
    let given = NormalizedName::of_user_input(name);
    let mut verdicts = VERDICTS.iter().chain(&["reason", "release", "renew"]);
    verdicts.any(|verdict| {
        NormalizedName::of_user_input(verdict).lowercase_alphanumerics()
            == given.lowercase_alphanumerics()
    })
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
            slips: true,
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
            if !COMMON.contains(&name.as_str()) && all.iter().all(|known| known.name != *name) {
                let hint = format!("leave it out; it is for routes such as {method} {path}");
                all.push(KnownRequestOption::new(name, hint));
            }
        }
    }
    for known in &mut all {
        known.slips = !NO_SLIPS.contains(&known.name.as_str());
    }
    all
}

/// The names accepted in one part of a request: a route's query, its body, or a line.
pub struct AcceptedFieldNames {
    own: Vec<String>,
    /// The accepted fields that are numbers or booleans.
    scalars: Vec<NumberOrBoolField>,
    /// Names that are ignored although they are known.
    passed: &'static [&'static str],
    /// The own names, their synonyms, other queues' options for this place, and the names of the
    /// other part of the request.
    near: Vec<KnownRequestOption>,
    elsewhere: ListKnownOptionsFn,
    /// Whether every other name is refused.
    closed: bool,
}

impl AcceptedFieldNames {
    /// The properties of an object's JSON Schema.
    pub fn from_json_schema(
        schema: &serde_json::Value,
        passed: &'static [&'static str],
        elsewhere: ListKnownOptionsFn,
    ) -> Self {
        let properties = || schema["properties"].as_object().into_iter().flatten();
        let own: Vec<String> = properties().map(|(name, _)| name.clone()).collect();

        let own_option = |name: &str| KnownRequestOption::new(name, format!("write {name}"));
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
                near.extend(names.iter().map(|name| KnownRequestOption {
                    slips: false,
                    ..KnownRequestOption::new(name, *hint)
                }));
            }
        }

        Self {
            own,
            scalars: properties()
                .filter_map(|(name, schema)| NumberOrBoolField::from_schema_property(name, schema))
                .collect(),
            passed,
            near,
            elsewhere,
            closed: schema["additionalProperties"] == false,
        }
    }

    /// Notes the names that the same route takes in another `place`.
    pub fn add_misplaced_field_hints(&mut self, other: &Self, place: &str) {
        let known =
            |name: &String| KnownRequestOption::new(name, format!("{name} belongs in {place}"));
        self.near.extend(other.own.iter().map(known));
    }

    pub fn accepts(&self, name: &str) -> bool {
        self.own.iter().any(|own| own == name) || self.passed.contains(&name)
    }

    /// The name as it is listed, if it is accepted only to be ignored.
    pub(super) fn find_passed(&self, name: &str) -> Option<&'static str> {
        let passed = self.passed.iter().find(|passed| **passed == name)?;
        self.own.iter().all(|own| own != name).then_some(passed)
    }

    pub fn find_scalar_field(&self, name: &str) -> Option<&NumberOrBoolField> {
        self.scalars.iter().find(|scalar| scalar.name == name)
    }

    pub fn comma_separated(&self) -> String {
        self.own.join(", ")
    }

    pub fn deny_unknown(&mut self) {
        self.closed = true;
    }

    pub fn denies_unknown(&self) -> bool {
        self.closed
    }

    /// As `error_for_unknown_name`, for a parameter of a query.
    pub fn error_for_parameter(&self, name: &str, value: Option<&str>) -> Option<InputError> {
        let foreign = || {
            // `backoff[type]` and `repeat.every` are parts of those options.
            let given = NormalizedName::of_user_input(name.split(['[', '.']).next()?);
            let is_given = |known: &&str| known.replace('_', "") == given.lowercase_alphanumerics();
            let (_, hint) = FOREIGN_IN_QUERY
                .iter()
                .find(|(names, _)| names.iter().any(is_given))?;
            let refused = format!("{} is not taken here", quote_truncated(name));
            Some(InputError::new(refused, *hint))
        };
        let is_produce = PRODUCING.iter().any(|mark| self.accepts(mark));
        // Typed clients send these values for what is not set.
        let is_set = !matches!(value, Some("" | "false" | "null"));
        let refusal = self.error_for_unknown_name(name);
        refusal.or_else(|| (is_produce && is_set).then(foreign)?)
    }

    /// The error for a name that is not accepted. `None` if it can safely be ignored.
    pub(super) fn error_for_unknown_name(&self, name: &str) -> Option<InputError> {
        let closest_option = self.closest_known_option(name);
        let refusal = format!("{} is not taken here", quote_truncated(name));
        let Some(option) = closest_option else {
            // A name that resembles no option is refused only where all other names are.
            let hint = || format!("the fields are {}", self.comma_separated());
            return self.closed.then(|| InputError::new(refusal, hint()));
        };

        let known_name = &option.name;
        let message = if self.own.contains(known_name) {
            format!("{refusal}; did you mean {known_name}?")
        } else if known_name == name {
            refusal
        } else {
            format!("{refusal}, and neither is {known_name}")
        };
        Some(InputError::new(message, &option.hint))
    }

    /// The known option that an unknown name most likely stands for.
    fn closest_known_option(&self, name: &str) -> Option<&KnownRequestOption> {
        let spelling = NormalizedName::of_user_input(name);
        let is_common = COMMON.contains(&spelling.lowercase_alphanumerics());
        let options_elsewhere = (self.elsewhere)().iter().filter(|_| !is_common);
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
