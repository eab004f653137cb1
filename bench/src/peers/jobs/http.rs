//! Narad's worker: HTTP without a library, as lean as the workers of the peers.

use super::{BODY, Stream, check_body};
use crate::limits::TOPIC;
use futures::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use std::io::{self, Write as _};

#[derive(serde::Deserialize)]
struct Leased<'a> {
    payload: &'a str,
    receipt_handle: &'a str,
}

pub(super) struct Worker {
    stream: Stream,
    produce: Vec<u8>,
    /// It acks the job before.
    take: Vec<u8>,
    /// The parameter with its name, if it has one.
    named: String,
    line: String,
    body: Vec<u8>,
}

fn write_take(request: &mut Vec<u8>, named: &str, ack: &str) {
    request.clear();
    let path = format_args!("/v1/topics/{TOPIC}/consume?wait=10s{named}&ack={ack}");
    write!(request, "GET {path} HTTP/1.1\r\nHost: narad\r\n\r\n").expect("a vector has room");
}

impl Worker {
    pub(super) fn new(stream: Stream, name: String) -> Self {
        let named = match name.is_empty() {
            true => name,
            false => format!("&consumer={name}"),
        };
        let path = format!("/v1/topics/{TOPIC}/produce");
        let len = BODY.len();
        let head = format!("POST {path} HTTP/1.1\r\nHost: narad\r\nContent-Length: {len}\r\n\r\n");
        let mut take = Vec::new();
        write_take(&mut take, &named, "");
        Self {
            stream,
            produce: [head.as_bytes(), &BODY].concat(),
            take,
            named,
            line: String::new(),
            body: Vec::new(),
        }
    }

    /// Reads an answer that begins so.
    async fn expect(&mut self, start: &str) -> io::Result<()> {
        self.line.clear();
        self.stream.read_line(&mut self.line).await?;
        if !self.line.starts_with(start) {
            return Err(io::Error::other(format!(
                "the node answers {:?}",
                self.line
            )));
        }
        let mut len = 0;
        while self.line.len() > "\r\n".len() {
            self.line.clear();
            self.stream.read_line(&mut self.line).await?;
            if let Some(value) = self.line.strip_prefix("Content-Length: ") {
                len = value.trim_end().parse().map_err(io::Error::other)?;
            }
        }
        self.body.resize(len, 0);
        self.stream.read_exact(&mut self.body).await
    }

    pub(super) async fn produce(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.produce).await?;
        self.expect("HTTP/1.1 202").await
    }

    pub(super) async fn take(&mut self) -> io::Result<bool> {
        self.stream.write_all(&self.take).await?;
        self.expect("HTTP/1.1 20").await?;
        if self.body.is_empty() {
            write_take(&mut self.take, &self.named, "");
            return Ok(false);
        }
        let leased: Leased<'_> = serde_json::from_slice(&self.body)?;
        write_take(&mut self.take, &self.named, leased.receipt_handle);
        check_body(leased.payload.as_bytes()).map(|()| true)
    }
}
