//! The web page: static files, which use the same routes as any client.

use super::bodies::NoQuery;
use super::call::HttpCall;
use super::reply::{HandlerResult, Reply, response_with_body};
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue};

/// The Content-Security-Policy: no external or inline code, so a record's content can never run.
const POLICY: &str = "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const SCRIPT: &str = "text/javascript; charset=utf-8";

pub(super) async fn file(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Reply> {
    let (content_type, text) = match call.head.uri.path().rsplit('/').next() {
        Some("page.js") => (SCRIPT, include_str!("page/page.js")),
        Some("address.js") => (SCRIPT, include_str!("page/address.js")),
        Some("cards.js") => (SCRIPT, include_str!("page/cards.js")),
        Some("figures.js") => (SCRIPT, include_str!("page/figures.js")),
        Some("jobs.js") => (SCRIPT, include_str!("page/jobs.js")),
        Some("moves.js") => (SCRIPT, include_str!("page/moves.js")),
        Some("orders.js") => (SCRIPT, include_str!("page/orders.js")),
        Some("overview.js") => (SCRIPT, include_str!("page/overview.js")),
        Some("parts.js") => (SCRIPT, include_str!("page/parts.js")),
        Some("redrive.js") => (SCRIPT, include_str!("page/redrive.js")),
        Some("schedules.js") => (SCRIPT, include_str!("page/schedules.js")),
        Some("tail.js") => (SCRIPT, include_str!("page/tail.js")),
        Some("text.js") => (SCRIPT, include_str!("page/text.js")),
        Some("topic.js") => (SCRIPT, include_str!("page/topic.js")),
        Some("page.css") => ("text/css; charset=utf-8", include_str!("page/page.css")),
        _ => ("text/html; charset=utf-8", include_str!("page/index.html")),
    };
    let mut reply = response_with_body(200, content_type, text);
    reply
        .headers_mut()
        .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    Ok(reply)
}
