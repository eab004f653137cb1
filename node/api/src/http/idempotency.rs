//! The request header `Idempotency-Key`, which is the dedup id of a produce's record.

use super::call::HttpCall;
use super::reply::{HandlerResult, Problem};
use hyper::header::HeaderName;
use narad_storage::RecordRef;
use narad_text::json::input_error::{InputError, merge_alias_fields};

pub(super) const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
static HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// Whether the request has a key that counts. The Go Narad does not read the header.
pub(super) fn has_key(call: &HttpCall<'_>) -> bool {
    !call.has_go_ways && call.head.headers.contains_key(&HEADER)
}

/// The error for a key in a request that changes something, and is no produce.
pub(super) fn route_cannot_obey() -> Problem {
    Problem::bad_request(
        format!("{IDEMPOTENCY_KEY} is not taken here"),
        "leave the header out; only a produce recognises a repeat by it",
    )
}

/// The dedup id that the header gives to `records`.
pub(super) fn dedup_id_from_header(
    call: &HttpCall<'_>,
    records: &[RecordRef<'_>],
) -> HandlerResult<Option<Vec<u8>>> {
    if !has_key(call) {
        return Ok(None);
    }
    if records.len() > 1 {
        return Err(Problem::bad_request(
            format!("{IDEMPOTENCY_KEY} is the dedup id of one record, but there are several"),
            "leave the header out, and give each line its own dedup_id",
        ));
    }

    let values = Vec::from_iter(call.head.headers.get_all(&HEADER));
    let [value] = values[..] else {
        let message = format!("{IDEMPOTENCY_KEY} is given twice");
        return Err(Problem::bad_request(message, "send it once"));
    };
    let id = unquote(value.as_bytes())?;
    if id.is_empty() {
        return Err(InputError::empty_value(IDEMPOTENCY_KEY).into());
    }

    let own_id = records
        .first()
        .and_then(|record| record.extras.fields().dedup_id);
    merge_alias_fields([("dedup_id", own_id), (IDEMPOTENCY_KEY, Some(id.as_slice()))])?;
    Ok(Some(id))
}

/// The header's standard puts the key into quotes, with escapes that JSON has too. Most clients
/// send it bare.
fn unquote(value: &[u8]) -> HandlerResult<Vec<u8>> {
    if !value.starts_with(b"\"") {
        return Ok(value.to_vec());
    }

    let text: String = serde_json::from_slice(value).map_err(|_| {
        Problem::bad_request(
            format!("{IDEMPOTENCY_KEY} begins with a quote, but is not one quoted text"),
            "send the key without quotes",
        )
    })?;
    Ok(text.into_bytes())
}
