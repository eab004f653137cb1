//! Produce, consume and ack over HTTP, on kept-alive connections.

use crate::error::wrong;
use crate::limits::CALL_DEADLINE;
use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId, WallMs};
use narad_wire::client::{Client, Credentials, Delivery, Lease, Produced, Record};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::{Glommio, Runtime, tasks};
use narad_wire::tls::Stream;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio_util::compat::FuturesAsyncReadCompatExt;

/// The HTTP ports of a cluster, used in turn.
pub struct Http {
    addresses: Vec<String>,
    credentials: Credentials,
    idle: RefCell<VecDeque<SendRequest<Full<Bytes>>>>,
    next_index: Cell<usize>,
}

fn lost(error: impl ToString) -> WireError {
    WireError::Disconnected {
        message: error.to_string(),
    }
}

fn refusal(line: &Value) -> Result<(), WireFault> {
    line.get("error").map_or(Ok(()), |error| {
        Err(WireFault::new(ErrorCode::UnknownOutcome, error.to_string()))
    })
}

/// A node answers with a line for each record or lease. Anything else confirms nothing.
fn check_count(outcomes: &[Value], sent: usize) -> Result<(), WireError> {
    if outcomes.len() == sent {
        return Ok(());
    }
    Err(wrong(format!(
        "{} results for {sent} lines",
        outcomes.len()
    )))
}

fn line(record: &Record) -> Value {
    let mut line = json!({
        "key": record.key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
        "key_encoding": "base64",
        "payload": BASE64_STANDARD.encode(&record.value),
        "payload_encoding": "base64",
    });
    for (name, value) in record.extras.headers() {
        line["headers"][name] = json!({ "base64": BASE64_STANDARD.encode(value) });
    }
    let fields = record.extras.as_ref().fields();
    if let Some(id) = fields.dedup_id {
        line["dedup_id"] = String::from_utf8_lossy(id).into();
    }
    if let Some(at) = fields.at {
        line["at_ms"] = at.0.into();
    } else if fields.delay_ms > 0 {
        line["delay_ms"] = fields.delay_ms.into();
    }
    line
}

fn delivery(line: &Value) -> Option<Delivery> {
    let bytes = |name: &str| match (line[name].as_str()?, line.get(format!("{name}_encoding"))) {
        (text, None) => Some(text.into()),
        (text, Some(_)) => BASE64_STANDARD.decode(text).ok(),
    };
    let mut record = Record {
        time: WallMs(line["timestamp_ms"].as_u64()?),
        key: bytes("key"),
        ..Record::new(bytes("payload")?)
    };
    for (name, value) in line["headers"].as_object().into_iter().flatten() {
        record = match value.as_str() {
            Some(text) => record.header(name, text),
            None => record.header(
                name,
                BASE64_STANDARD.decode(value["base64"].as_str()?).ok()?,
            ),
        };
    }

    let mut handle = line["receipt_handle"].as_str()?.split(':');
    Some(Delivery {
        lease: Lease {
            partition: PartitionIndex(handle.next()?.parse().ok()?),
            offset: Offset(handle.next()?.parse().ok()?),
            nonce: Nonce(handle.next()?.parse().ok()?),
        },
        record,
        deliveries: line["deliveries"].as_u64()? as u32,
        topic: TopicId(0),
        node: "".into(),
    })
}

impl Http {
    /// Asks a cluster for its HTTP ports.
    ///
    /// # Errors
    /// [`WireError`], also if it has none.
    pub async fn of(client: &Client, credentials: Credentials) -> Result<Self, WireError> {
        let addresses: Vec<_> = client
            .members()
            .await?
            .members
            .into_iter()
            .map(|member| member.http_addr)
            .filter(|addr| !addr.is_empty())
            .collect();
        if addresses.is_empty() {
            return Err(
                WireFault::new(ErrorCode::Invalid, "no node has an HTTP port")
                    .hint("start them with --http")
                    .into(),
            );
        }
        Ok(Self {
            addresses,
            credentials,
            idle: RefCell::default(),
            next_index: Cell::new(0),
        })
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, WireError> {
        let index = self.next_index.replace(self.next_index.get() + 1);
        let addr = &self.addresses[index % self.addresses.len()];
        let socket = Glommio.connect(addr, CALL_DEADLINE).await.map_err(lost)?;
        let stream = match &self.credentials.tls {
            Some(tls) => Stream::dial(tls, socket).await.map_err(lost)?,
            None => Stream::Clear(socket),
        };
        let (sender, connection) = handshake(hyper_util::rt::TokioIo::new(stream.compat()))
            .await
            .map_err(lost)?;
        tasks::spawn(connection).detach();
        Ok(sender)
    }

    /// The status and body of a successful POST.
    pub async fn post(&self, path: &str, body: Bytes) -> Result<(u16, Bytes), WireError> {
        let mut request = hyper::Request::post(path).header("host", "narad");
        if let Some((user, secret)) = &self.credentials.login {
            request = request.header(
                "authorization",
                format!(
                    "Basic {}",
                    BASE64_STANDARD.encode(format!("{user}:{}", secret.0))
                ),
            );
        }
        self.send(request, body).await
    }

    /// As [`Self::post`], with the caller's method and headers.
    pub async fn send(
        &self,
        request: hyper::http::request::Builder,
        body: Bytes,
    ) -> Result<(u16, Bytes), WireError> {
        let request = request.body(Full::new(body)).map_err(wrong)?;
        narad_wire::rpc::with_deadline(CALL_DEADLINE, async {
            let kept = std::iter::from_fn(|| self.idle.borrow_mut().pop_front())
                .find(|sender| !sender.is_closed());
            let mut sender = match kept {
                Some(sender) => sender,
                None => Box::pin(self.connect()).await?,
            };

            sender.ready().await.map_err(lost)?;
            let (head, body) = sender
                .send_request(request)
                .await
                .map_err(lost)?
                .into_parts();
            let body = body.collect().await.map_err(lost)?.to_bytes();

            if head.status.is_success() {
                self.idle.borrow_mut().push_back(sender);
                return Ok((head.status.as_u16(), body));
            }
            let code = if head.status.is_server_error() {
                ErrorCode::UnknownOutcome
            } else {
                ErrorCode::Refused
            };
            Err(WireError::from(WireFault::new(
                code,
                String::from_utf8_lossy(&body),
            )))
        })
        .await
    }

    async fn lines(
        &self,
        path: String,
        lines: impl Iterator<Item = Value>,
    ) -> Result<Vec<Value>, WireError> {
        let (_, body) = self
            .post(
                &path,
                lines
                    .map(|line| format!("{line}\n"))
                    .collect::<String>()
                    .into(),
            )
            .await?;
        serde_json::Deserializer::from_slice(&body)
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(wrong)
    }

    pub(crate) async fn produce(
        &self,
        topic: &str,
        records: &[Record],
    ) -> Result<Vec<Result<Produced, WireFault>>, WireError> {
        let lines = records.iter().map(line);
        let outcomes = self
            .lines(format!("/v1/topics/{topic}/records"), lines)
            .await?;
        check_count(&outcomes, records.len())?;
        Ok(outcomes
            .iter()
            .map(|line| refusal(line).map(|()| Produced::Accepted))
            .collect())
    }

    pub(crate) async fn consume(
        &self,
        topic: &str,
        max: u32,
        wait_ms: u32,
    ) -> Result<Vec<Delivery>, WireError> {
        let lines = self
            .lines(
                format!("/v1/topics/{topic}/leases?max={max}&wait={wait_ms}ms"),
                std::iter::empty(),
            )
            .await?;
        lines
            .iter()
            .map(|line| delivery(line).ok_or_else(|| wrong(line)))
            .collect()
    }

    pub(crate) async fn ack(
        &self,
        topic: &str,
        leases: &[Lease],
    ) -> Result<Vec<Result<(), WireFault>>, WireError> {
        let handles = leases
            .iter()
            .map(|lease| format!("{}:{}:{}", lease.partition.0, lease.offset.0, lease.nonce.0));
        let outcomes = self
            .lines(
                format!("/v1/topics/{topic}/acks"),
                handles.map(|handle| json!({ "receipt_handle": handle })),
            )
            .await?;
        check_count(&outcomes, leases.len())?;
        Ok(outcomes.iter().map(refusal).collect())
    }
}
