//! The audit log: one line of JSON after `audit: `, with who, what and from where.

use narad_core::access::Principal;
use serde_json::{Value, json};
use std::cell::Cell;
use std::net::SocketAddr;

/// Most audit lines per second that unauthenticated clients can cause on one thread. The metrics
/// count all of them.
const REFUSALS_PER_S: u32 = 20;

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
