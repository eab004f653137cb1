//! The audit log: one line of JSON after `audit: `, with who, what and from where.

use super::account_refusals::refusal_error;
use narad_core::access::Principal;
use narad_core::access::accounts::AccountRefusal;
use narad_core::ids::TopicId;
use narad_core::meta::{Command, MetaState};
use narad_wire::error::Subcode;
use serde_json::{Value, json};
use std::cell::Cell;
use std::net::SocketAddr;

/// Most audit lines per second that unauthenticated clients can cause on one thread. The metrics
/// count all of them.
const REFUSALS_PER_S: u32 = 20;

/// The fields of commands that hold a topic's number, each with the field that gets its name.
const TOPIC_FIELDS: [(&str, &str); 3] = [
    ("topic", "name"),
    ("child", "name"),
    ("parent", "parent_name"),
];

/// A command as the audit log shows it, with a name beside each topic's number. `state` must be
/// from before the command, since a deleted topic's name cannot be looked up.
pub fn describe_command(command: &Command, state: &MetaState) -> Value {
    let mut details = serde_json::to_value(command).unwrap_or_default();
    add_topic_names(&mut details, state);

    // Only consumers may see a schedule's job.
    if let Some(Value::Object(definition)) = details.get_mut("definition") {
        definition.remove("job");
    }
    details
}

fn add_topic_names(details: &mut Value, state: &MetaState) {
    let Value::Object(fields) = details else {
        return;
    };

    for inner in fields.values_mut() {
        add_topic_names(inner, state);
    }

    for (number_field, name_field) in TOPIC_FIELDS {
        if let Some(number) = fields.get(number_field).and_then(Value::as_u64)
            && let Some(topic) = state.topics.get(&TopicId(number))
        {
            fields.insert(name_field.into(), json!(topic.name));
        }
    }
}

/// Writes an event to the audit log, without any password or token hash.
pub fn log_event(event: &str, who: &Principal, from: SocketAddr, mut what: Value, outcome: &str) {
    if let Some(Value::Object(change)) = what.get_mut("change") {
        change.remove("hash");
    }
    let line = json!({ "event": event, "who": who.to_string(), "from": from.to_string(), "what": what, "outcome": outcome });
    tracing::info!(target: "audit", "{line}");
}

/// Audits an event that unauthenticated clients can cause, unless this second's limit on such lines
/// is reached.
pub fn log_event_unless_flooded(
    event: &str,
    who: &Principal,
    from: SocketAddr,
    what: Value,
    outcome: &str,
) {
    thread_local! { static LINES: Cell<(u64, u32)> = const { Cell::new((0, 0)) }; }
    if LINES.with(has_room) {
        log_event(event, who, from, what, outcome);
    }
}

/// Logs that a user has viewed lease holders. The web page polls these, so such lines have their
/// own rate limit.
pub fn log_lease_holder_query(who: &Principal, from: SocketAddr, what: Value) {
    thread_local! { static LINES: Cell<(u64, u32)> = const { Cell::new((0, 0)) }; }
    if LINES.with(has_room) {
        log_event("read", who, from, what, "allowed");
    }
}

/// Counts an audit line, and returns whether it is within the per-second rate limit.
fn has_room(count: &Cell<(u64, u32)>) -> bool {
    let second = crate::clock::mono_ms().0 / 1_000;
    let (last, lines) = count.get();
    let lines = if second == last { lines } else { 0 };
    count.set((second, lines.saturating_add(1)));
    lines < REFUSALS_PER_S
}

/// Counts and audits that a node without logins has refused an account.
pub(crate) fn log_other_account(
    metrics: &crate::metrics::AccessMetrics,
    from: SocketAddr,
    mut what: Value,
    refusal: &AccountRefusal,
) {
    // The node's own clients also close a connection that it has been slow to accept.
    if *refusal == AccountRefusal::NoOwner {
        return;
    }

    let reason = Subcode::OtherAccount.as_str();
    metrics.denied.get_or_create(&[("reason", reason)]).inc();
    what["why"] = refusal_error(refusal).message.into();
    log_event_unless_flooded("denied", &Principal::Nobody, from, what, reason);
}

/// Counts and audits a connection without TLS, or a failed TLS handshake with its error.
pub fn log_insecure_connection(
    metrics: &crate::metrics::AccessMetrics,
    port: &'static str,
    from: SocketAddr,
    why: Option<std::io::Error>,
) {
    let (family, event, outcome) = match why {
        None => (&metrics.clear_text, "clear_text", "connected".into()),
        Some(why) => (&metrics.failed_handshakes, "handshake", why.to_string()),
    };
    family.get_or_create(&[("port", port)]).inc();
    log_event_unless_flooded(
        event,
        &Principal::Nobody,
        from,
        json!({ "port": port }),
        &outcome,
    );
}
