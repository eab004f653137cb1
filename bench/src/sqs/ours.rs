//! Our own HTTP routes with a bearer token: those for one record, or those for many.

use super::{BODY, QUEUE, Side, WAIT_S, expect_count, handle_of, wrong};
use crate::http::Http;
use hyper::Request;
use hyper::body::Bytes;
use narad_core::access::Secret;
use narad_wire::error::WireError;
use serde::Deserialize;
use serde_json::json;

#[derive(Deserialize)]
struct Outcome {
    error: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Leased<'a> {
    payload: &'a str,
    receipt_handle: String,
}

pub(super) struct Ours {
    http: Http,
    authorization: String,
    batch: usize,
    records: Bytes,
}

fn lines<'a, T: Deserialize<'a>>(answer: &'a [u8]) -> Result<Vec<T>, WireError> {
    let lines = serde_json::Deserializer::from_slice(answer).into_iter();
    lines.collect::<Result<_, _>>().map_err(wrong)
}

impl Ours {
    pub(super) fn new(http: Http, token: &Secret, batch: usize) -> Self {
        let records = match batch {
            1 => BODY.clone(),
            _ => format!("{}\n", json!({ "payload": *BODY })).repeat(batch),
        };
        Self {
            http,
            authorization: format!("Bearer {}", token.0),
            batch,
            records: records.into(),
        }
    }

    async fn call(&self, method: &str, route: &str, body: Bytes) -> Result<Bytes, WireError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/v1/topics/{QUEUE}/{route}"))
            .header("host", "narad")
            .header("authorization", &self.authorization);
        Ok(self.http.send(request, body).await?.1)
    }

    async fn post_lines(
        &self,
        route: &str,
        body: Bytes,
        label: &str,
        count: usize,
    ) -> Result<(), WireError> {
        let outcomes: Vec<Outcome> = lines(&self.call("POST", route, body).await?)?;
        expect_count(
            label,
            outcomes
                .iter()
                .filter(|result| result.error.is_none())
                .count(),
            count,
        )
    }
}

impl Side for Ours {
    async fn send(&self) -> Result<(), WireError> {
        let body = self.records.clone();
        match self.batch {
            1 => self.call("POST", "produce", body).await.map(drop),
            batch => self.post_lines("records", body, "sent", batch).await,
        }
    }

    async fn receive(&self, max: usize) -> Result<Vec<String>, WireError> {
        let (method, route) = match self.batch {
            1 => ("GET", format!("consume?wait={WAIT_S}s")),
            _ => ("POST", format!("leases?max={max}&wait={WAIT_S}s")),
        };
        let answer = self.call(method, &route, Bytes::new()).await?;
        let leased = lines::<Leased<'_>>(&answer)?.into_iter();
        leased
            .map(|message| handle_of(message.payload, message.receipt_handle))
            .collect()
    }

    async fn delete(&self, handles: &[String]) -> Result<(), WireError> {
        if self.batch == 1 {
            let route = format!("ack?receipt_handle={}", handles[0]);
            return self.call("POST", &route, Bytes::new()).await.map(drop);
        }
        let line = |handle| format!("{{\"receipt_handle\":\"{handle}\"}}\n");
        let body: String = handles.iter().map(line).collect();
        self.post_lines("acks", body.into(), "deleted", handles.len())
            .await
    }
}
