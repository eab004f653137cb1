//! Answers and errors. Every error is JSON with a stable code, a sentence and what to do next.

use http_body_util::Full;
use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};
use narad_wire::error::{ErrorCode, WireFault, code_name};
use serde::Serialize;

pub(super) type Reply = hyper::Response<Full<Bytes>>;

pub(super) fn reply(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut reply = Reply::new(Full::new(body.into()));
    *reply.status_mut() = StatusCode::from_u16(status).expect("a status of ours");
    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    reply
}

pub(super) fn json(status: u16, value: &impl Serialize) -> Reply {
    let mut body = serde_json::to_vec(value).expect("a view is JSON");
    body.push(b'\n');
    reply(status, "application/json", body)
}

/// Why a request was not carried out.
#[derive(Serialize)]
pub(super) struct Problem {
    #[serde(skip)]
    pub(super) status: u16,
    code: &'static str,
    hint: String,
    message: String,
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
            code,
            message: message.into(),
            hint: hint.into(),
        }
    }

    pub(super) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(400, "invalid", message, hint)
    }

    pub(super) fn into_reply(self) -> Reply {
        json(self.status, &serde_json::json!({ "error": self }))
    }
}

impl From<WireFault> for Problem {
    fn from(fault: WireFault) -> Self {
        let status = match fault.code {
            ErrorCode::Invalid => 400,
            ErrorCode::NotMember | ErrorCode::UnknownTopic | ErrorCode::UnknownPartition => 404,
            ErrorCode::Refused | ErrorCode::TopicExists => 409,
            ErrorCode::UnknownOutcome | ErrorCode::Timeout => 504,
            ErrorCode::Busy
            | ErrorCode::Unavailable
            | ErrorCode::NotLeader
            | ErrorCode::ShuttingDown => 503,
            _ => 500,
        };
        Self::new(status, code_name(fault.code), fault.message, fault.hint)
    }
}
