//! HTTP responses and errors. Every error is JSON with a stable code, a message and a hint.

use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};
use narad_base::context::NodeContext;
use narad_base::faults::refusal::refusal_of;
use narad_core::ids::NodeId;
use narad_core::meta::Refusal;
use narad_core::suspicion::Suspicion;
use narad_text::json::ignored::IgnoredNames;
use narad_text::json::input_error::InputError;
use narad_wire::convert::trouble_of;
use narad_wire::error::{ErrorCode, Subcode, WireFault, code_name};
use schemars::JsonSchema;
use serde::Serialize;

pub(super) type Reply = hyper::Response<Bytes>;
/// The result of an HTTP route handler.
pub(super) type HandlerResult<T> = Result<T, Problem>;

pub(super) const JSON_CONTENT_TYPE: &str = "application/json";

pub(super) fn empty_response(status: u16) -> Reply {
    let mut reply = Reply::default();
    *reply.status_mut() = StatusCode::from_u16(status).expect("a status of ours");
    reply
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    reply
}

pub(super) fn response_with_body(
    status: u16,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Reply {
    let mut reply = empty_response(status).map(|_| body.into());
    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    reply
}

pub(super) fn json_response(status: u16, value: &impl Serialize) -> Reply {
    let mut body = Vec::with_capacity(super::limits::RESPONSE_BUFFER_INITIAL_BYTES);
    serde_json::to_writer(&mut body, value).expect("a view is JSON");
    body.push(b'\n');
    response_with_body(status, JSON_CONTENT_TYPE, body)
}

/// Why a request was not carried out.
#[derive(Clone, Serialize, JsonSchema)]
pub(super) struct Problem {
    #[serde(skip)]
    pub(super) status: u16,
    #[serde(skip)]
    retry_after_ms: u32,
    /// A stable error code for programs.
    code: &'static str,
    /// `unconfirmed` if the node could not ask the leader about a login; another may accept it.
    /// `disk_overloaded` if a produce has not had its turn at the disk. `purge_running` if the
    /// purge of a key goes on.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'static str>,
    /// With the code `gone`: the offset at which the partition's records go on.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_offset: Option<u64>,
    /// Advice on how to fix the error.
    pub(super) hint: String,
    /// A description of the error for people.
    pub(super) message: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Failure {
    pub(super) error: Problem,
}

impl Problem {
    pub(super) fn new(
        status: u16,
        code: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            status,
            retry_after_ms: 0,
            code,
            detail: None,
            next_offset: None,
            message: narad_text::user_input::redact_tokens(&message.into()),
            hint: hint.into(),
        }
    }

    /// The error for records that are deleted or damaged.
    pub(super) fn gone(message: String, next: narad_core::ids::Offset) -> Self {
        Self {
            next_offset: Some(next.0),
            ..Self::new(410, "gone", message, format!("go on at offset {next}"))
        }
    }

    pub(super) fn bad_request(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(400, "invalid", message, hint)
    }

    /// The HTTP 400 error for a part of the request, such as the query or body, that cannot be
    /// parsed.
    pub(super) fn unparsable_request(part: &str, why: impl std::fmt::Display) -> Self {
        // Truncate the parser's message, which can quote a value of any length.
        let why = why.to_string();
        Self::bad_request(
            format!(
                "{part}: {}",
                &why[..why.floor_char_boundary(super::limits::PARSE_ERROR_MAX_BYTES)]
            ),
            "/v1/openapi.json describes what this route takes",
        )
    }

    /// Converts this error to an SQS error.
    pub(super) fn into_sqs_error(self) -> narad_sqs::error::Error {
        use narad_sqs::error::Kind;
        let kind = match self.status {
            401 | 403 => Kind::AccessDenied,
            429 | 500.. => Kind::ServiceUnavailable,
            _ => Kind::InvalidParameterValue,
        };
        kind.says(format!("{}; {}", self.message, self.hint))
    }

    pub(super) fn into_http_response(self) -> Reply {
        let status = self.status;
        let seconds = self.retry_after_ms.div_ceil(1_000).max(1);
        let mut reply = json_response(status, &Failure { error: self });
        let headers = reply.headers_mut();
        match status {
            429 | 503 => headers.insert(header::RETRY_AFTER, seconds.into()),
            401 => headers.insert(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static(r#"Basic realm="narad", charset="UTF-8""#),
            ),
            _ => None,
        };
        reply
    }
}

const fn status(code: ErrorCode) -> u16 {
    use ErrorCode as C;
    match code {
        C::Invalid => 400,
        C::NotMember | C::UnknownTopic | C::UnknownPartition => 404,
        C::Refused | C::TopicExists | C::Unsupported => 409,
        C::StaleLease => 410,
        C::TooLarge => 413,
        C::Busy
        | C::Unavailable
        | C::NotLeader
        | C::ShuttingDown
        | C::DiskFull
        | C::NotOwner
        | C::Frozen
        | C::Closed
        | C::Dead => 503,
        C::UnknownOutcome | C::Timeout => 504,
        C::Ok | C::Internal | C::Corrupt => 500,
    }
}

impl From<InputError> for Problem {
    fn from(misread: InputError) -> Self {
        Self::bad_request(misread.message, misread.hint)
    }
}

impl From<WireFault> for Problem {
    fn from(fault: WireFault) -> Self {
        let (status, code) = match fault.subcode() {
            Some(Subcode::NoLogin) => (401, "noLogin"),
            Some(Subcode::WrongSecret | Subcode::Unconfirmed) => (401, "wrongSecret"),
            Some(Subcode::LoginEnded) => (401, "loginEnded"),
            Some(Subcode::MissingGrant) => (403, "missingGrant"),
            Some(Subcode::OtherAccount) => (403, "otherAccount"),
            Some(Subcode::TlsRequired) => (403, "tlsRequired"),
            Some(Subcode::TooManyLogins) => (429, "tooManyLogins"),
            Some(Subcode::UnknownSchedule) => (404, "unknownSchedule"),
            _ if matches!(refusal_of(&fault), Some(Refusal::UnknownUser)) => (404, "unknownUser"),
            _ => (status(fault.code), code_name(fault.code)),
        };

        let subcode = fault.subcode().filter(|subcode| {
            matches!(
                subcode,
                Subcode::Unconfirmed | Subcode::DiskOverloaded | Subcode::PurgeRunning
            )
        });
        let hint = if fault.hint.is_empty() {
            "try again; see /v1/cluster/members if it lasts".into()
        } else {
            fault.hint
        };

        Self {
            next_offset: None,
            status,
            code,
            detail: subcode.map(Subcode::as_str),
            hint,
            message: fault.message,
            retry_after_ms: fault.retry_after_ms,
        }
    }
}

/// Lists the ignored names in a successful SQS response, and logs the new ones. A request that
/// failed had no effect anyway.
pub(super) fn report_ignored_names(
    ignored: &IgnoredNames,
    reply: &mut Reply,
    route: &'static str,
    from: impl std::fmt::Display,
) {
    let Some(list) = ignored.list().filter(|_| reply.status().is_success()) else {
        return;
    };
    for parameter in ignored.not_yet_reported(route) {
        tracing::warn!(
            route, parameter, %from,
            "ignoring an unknown parameter of a request; each name is logged once"
        );
    }
    let value = list.parse().expect("escaped names are printable");
    reply.headers_mut().insert("narad-ignored-parameter", value);
}

/// Names the owners whose records are missing from the response to a consume.
pub(super) fn report_unreached_owners(owners: &[NodeId], reply: &mut Reply) {
    if owners.is_empty() {
        return;
    }

    let ids = Vec::from_iter(owners.iter().map(NodeId::as_str));
    if let Ok(value) = ids.join(", ").parse() {
        reply.headers_mut().insert("narad-unreached", value);
    }
}

/// Names this node, and says whether it can store records.
pub(super) fn report_condition(ctx: &NodeContext, reply: &mut Reply) {
    let condition = trouble_of(ctx.condition()).map_or("ready", Suspicion::label);

    for (name, text) in [
        ("narad-node", ctx.id.as_str()),
        ("narad-condition", condition),
    ] {
        if let Ok(value) = text.parse() {
            reply.headers_mut().insert(name, value);
        }
    }
}
