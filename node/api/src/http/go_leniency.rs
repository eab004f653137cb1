//! What a request below `/go` may carry in vain, because Narad's Go implementation overlooks it.

use narad_text::json::options::AcceptedFieldNames;
use narad_text::user_input::parse_boolean;

/// How the paths of the Go Narad's routes end. Our other routes are as strict under `/go` as
/// elsewhere.
const GO_ROUTE_ENDS: &[&str] = &[
    "produce",
    "batch",
    "consume",
    "ack",
    "topics",
    "{topic}",
    "children",
    "{child}",
    "users",
    "{username}",
    "grants",
    "password",
    "members",
    "moves",
    "decommission",
    "healthz",
    "readyz",
    "metrics",
];

/// Names of our options that cache busters and proxies add too.
const COMMON_WORDS: &[&str] = &[
    "consumer",
    "detail",
    "name",
    "owner",
    "password",
    "schema",
    "search",
    "state",
    "time",
    "timestamp",
    "token",
    "username",
    "zone",
];

pub(super) fn is_route_of_go_narad(route: &str) -> bool {
    let end = route.rsplit('/').next().unwrap_or_default();
    GO_ROUTE_ENDS.contains(&end)
}

/// The Go Narad ignores unknown parameters. One that resembles an option is refused all the same,
/// since it may be one that the Go Narad obeys, such as the `dry_run` of a decommission.
pub(super) fn is_ignored_by_go_narad(
    name: &str,
    value: Option<&str>,
    accepted: &AcceptedFieldNames,
) -> bool {
    match name {
        "dry_run" => value.and_then(parse_boolean) == Some(false),
        _ if COMMON_WORDS.contains(&name) => true,
        _ => !accepted.resembles_an_option(name),
    }
}
