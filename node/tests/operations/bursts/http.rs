//! A request for any route, and the outcome of its response.

use super::stage::{CHILD, NEW, SUBJECT, Stage};
use super::{Outcome, needs_login};
use std::io::{self, BufRead, BufReader, Read};
use std::net::TcpStream;

/// The routes that do more under `/go`, or exist only there.
pub(super) const GO_ROUTES: [&str; 5] = [
    "GET /go/v1/topics",
    "GET /go/v1/topics/{topic}",
    "POST /go/v1/topics/{topic}/produce/batch",
    "GET /go/v1/topics/{topic}/consume?max=1",
    "POST /go/v1/topics/{topic}/ack",
];
pub(super) const SCHEDULE: &str = r#"{"every_ms":86400000,"payload":"job"}"#;

/// The status of a response, and its body unless it is a success.
pub(super) type Response = (u16, String);

/// The query and the body that a route needs, by the last part of its path.
fn parameters(method: &str, path: &str, stage: &Stage, client: usize) -> (String, String) {
    let job = &stage.job;
    let query = |text: &str| (format!("?{text}"), String::new());
    let body = |text: &str| (String::new(), text.to_owned());

    match (method, path.rsplit('/').next().unwrap()) {
        ("GET", "records") => query(&format!(
            "partition=0&offset={}&max=1",
            stage.replay_start()
        )),
        ("GET", "jobs") => query("max=1"),
        ("GET" | "DELETE", _) => body(""),
        ("PATCH", _) => body(r#"{"max_leases":1000}"#),
        (_, "produce") => ("?partition=0&key=t".into(), job.clone()),
        (_, "records") => (
            "?partition=0&key=t".into(),
            format!(r#"{{"payload":"{job}"}}"#),
        ),
        (_, "batch") => body(&format!(
            r#"{{"messages":[{{"partition":0,"payload":"{job}"}}]}}"#
        )),
        (_, "leases") => query("max=1"),
        (_, "ack") if path.starts_with("/go") => body(r#"{"receipt_handles":["0:0:1"]}"#),
        (_, "ack" | "nack" | "extend" | "reject") => query("receipt_handle=0:0:1"),
        (_, "postpone") => query("receipt_handle=0:0:1&delay=1s"),
        (_, "postpones") => ("?delay=1s".into(), r#"{"receipt_handle":"0:0:1"}"#.into()),
        (_, "acks" | "nacks" | "extends" | "rejects" | "unread") => {
            body(r#"{"receipt_handle":"0:0:1"}"#)
        }
        (_, "give-back" | "dead-letter" | "discard" | "redrive-one") => {
            query(&format!("partition=0&offset={}", stage.offset_for(client)))
        }
        (_, "cancel") => query("dedup_id=t"),
        (_, "purge-key") => query("key=t"),
        (_, "topics") => body(&format!(r#"{{"name":"{NEW}"}}"#)),
        (_, "children") => body(&format!(r#"{{"child":"{CHILD}"}}"#)),
        ("PUT", "{name}") => body(SCHEDULE),
        (_, "users") => body(r#"{"username":"other","token":true}"#),
        (_, "grants") => body("{}"),
        (_, "quota") => body(r#"{"partitions":1}"#),
        (_, "password") => body(r#"{"new_password":"long enough"}"#),
        (_, "forget") => query("accept_loss=true"),
        (_, "throttle") => body(r#"{"adaptive":true}"#),
        _ => body(""),
    }
}

pub(super) fn request(route: &str, stage: &Stage, client: usize) -> Vec<u8> {
    let (method, template) = route.split_once(' ').unwrap();
    let (query, body) = parameters(method, template, stage, client);
    let parts = template.split('/').map(|part| match part {
        "{id}" => stage.node().id.as_str(),
        "{child}" => CHILD,
        _ if part.starts_with('{') => SUBJECT,
        _ => part,
    });

    let path = Vec::from_iter(parts).join("/");
    let login = if needs_login(route) {
        stage.login_header()
    } else {
        String::new()
    };
    framed(&format!("{method} {path}{query}"), &login, &body)
}

/// Each of `headers` has its line end.
pub(super) fn framed(call: &str, headers: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    let head =
        format!("{call} HTTP/1.1\r\nHost: narad\r\n{headers}Content-Length: {length}\r\n\r\n");
    [head.as_bytes(), body.as_bytes()].concat()
}

/// Reads a whole response, and fails if it is cut short.
pub(super) fn read_response(socket: &TcpStream) -> io::Result<Response> {
    let mut reader = BufReader::with_capacity(64 << 10, socket);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = reader.take(length.map_or(0, |length| length.parse().unwrap()));
    let mut text = String::new();
    match status {
        ..300 => drop(io::copy(&mut body, &mut io::sink())?),
        _ => drop(body.read_to_string(&mut text)?),
    }

    match body.limit() {
        0 => Ok((status, text)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

pub(super) fn outcome((status, body): Response) -> Outcome {
    if status < 300 {
        return Outcome::Answered;
    }

    let failure: serde_json::Value = serde_json::from_str(&body).unwrap();
    let code = failure["error"]["code"].as_str().unwrap();
    match code {
        "invalid" | "unknownPath" | "unknownTopic" => Outcome::Invalid(code.into()),
        _ => Outcome::Refused(code.into()),
    }
}
