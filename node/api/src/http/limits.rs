//! The bounds of the HTTP server.

use std::time::Duration;

/// Largest request head. Browsers send a few KiB.
pub(super) const HTTP_HEAD_MAX_BYTES: usize = 8 << 10;
/// Most headers of a request.
pub(super) const HTTP_HEADERS_MAX: usize = 64;
/// How often a long poll checks whether its client has disconnected, which frees that user's memory
/// share.
pub(super) const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a route that needs no login waits for one. Prometheus waits 10 s for a scrape.
pub(super) const OPTIONAL_LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest parser error message that a response quotes.
pub(super) const PARSE_ERROR_MAX_BYTES: usize = 1 << 10;
/// Largest read buffer of an HTTP connection, which also limits how much of an oversized request
/// head is read.
pub(super) const BUFFER_MAX_BYTES: usize = 64 << 10;
/// Largest body of a route which takes only parameters.
pub(super) const PARAMETER_BODY_MAX_BYTES: usize = 4 << 10;
/// Most acks that one request for leases carries. Their results are a header, which proxies bound.
pub(super) const CARRIED_ACKS_MAX: usize = 1_000;
/// Most messages in a batch produce under `/go`, as at the Go Narad.
pub(super) const GO_MESSAGES_MAX: usize = 1_000;
/// Most leases that one request under `/go` takes or settles, as at the Go Narad.
pub(super) const GO_LEASES_MAX: usize = 100;
/// Most parameters in a query or form. Under `/go`, each unknown one is compared with every
/// option, also for a caller without a login.
pub(super) const QUERY_PARAMETERS_MAX: usize = 100;
/// How long a new connection may take to send its first request.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a client may take to read an answer and send its next request. Client pools close idle
/// connections after 90 s.
pub(super) const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(100);
/// How long a client may take to send a body.
pub(super) const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval of a call that waits for the record at an offset: too short to notice, and ten
/// reads a second cost little.
pub(super) const AWAITED_RECORD_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Largest JSON body.
pub(super) const JSON_BODY_MAX_BYTES: usize = 1 << 20;
/// Largest body that names a key: the longest key, with room for base64.
pub(super) const KEY_BODY_MAX_BYTES: usize = 2 * narad_core::defaults::RECORD_MAX_BYTES as usize;
/// Largest JSON Lines request body: the largest batch, with room for base64 and field names.
pub(super) const BATCH_BODY_MAX_BYTES: usize = 2 * narad_wire::limits::BATCH_MAX_BYTES;

const _: () = assert!(HTTP_HEAD_MAX_BYTES < BUFFER_MAX_BYTES);
/// Initial buffer size for a JSON response: a usual record fits without a second allocation.
pub(super) const RESPONSE_BUFFER_INITIAL_BYTES: usize = 2 << 10;
