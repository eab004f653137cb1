//! SQS's JSON protocol. Each call is signed anew, over the headers that an SDK signs.

use super::{BODY, QUEUE, Side, WAIT_S, expect_count, handle_of, wrong};
use crate::http::Http;
use crate::ledger::wall_ms;
use hyper::body::Bytes;
use narad_core::access::Secret;
use narad_sqs::names::ACCOUNT;
use narad_sqs::signature::{DayKey, Head, time_text};
use narad_wire::client::AccessKey;
use narad_wire::error::WireError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use std::cell::RefCell;

/// What is looked at in the answer to any action.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Answer<'a> {
    message_id: Option<IgnoredAny>,
    successful: Vec<IgnoredAny>,
    #[serde(borrow)]
    messages: Vec<Message<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Message<'a> {
    body: &'a str,
    receipt_handle: String,
}

fn read(answer: &[u8]) -> Result<Answer<'_>, WireError> {
    serde_json::from_slice(answer).map_err(wrong)
}

/// The body of a call to the queue, with these further fields.
fn to_queue(fields: &str) -> Bytes {
    format!(r#"{{"QueueUrl":"http://narad/{ACCOUNT}/{QUEUE}",{fields}}}"#).into()
}

/// The body of a call that has one entry for each of these texts, or no entries if its action takes
/// no batch.
fn with_each(name: &str, texts: &[String], batch: usize) -> Bytes {
    if batch == 1 {
        return to_queue(&format!(r#""{name}":"{}""#, texts[0]));
    }
    let entry = |(id, text)| format!(r#"{{"Id":"{id}","{name}":"{text}"}}"#);
    let entries: Vec<_> = texts.iter().enumerate().map(entry).collect();
    to_queue(&format!(r#""Entries":[{}]"#, entries.join(",")))
}

pub(super) struct Signed {
    http: Http,
    key: AccessKey,
    day_key: RefCell<DayKey>,
    batch: usize,
    messages: Bytes,
}

impl Signed {
    pub(super) fn new(http: Http, key: &AccessKey, batch: usize) -> Self {
        Self {
            http,
            key: key.clone(),
            day_key: RefCell::new(DayKey::new("", "")),
            batch,
            messages: with_each("MessageBody", &vec![BODY.clone(); batch], batch),
        }
    }

    /// Fails unless the node verifies signatures: it must refuse this key's id with another secret.
    pub(super) async fn expect_refusal(http: Http, key: &AccessKey) -> Result<(), WireError> {
        let other = AccessKey {
            id: key.id.clone(),
            secret: Secret("another".into()),
        };
        match Self::new(http, &other, 1).create().await {
            Ok(()) => Err(wrong("the node has accepted it")),
            Err(error) if error.to_string().contains("SignatureDoesNotMatch") => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates the queue, with the defaults of SQS.
    pub(super) async fn create(&self) -> Result<(), WireError> {
        let body = json!({ "QueueName": QUEUE }).to_string();
        self.call("AmazonSQS.CreateQueue", body.into())
            .await
            .map(drop)
    }

    fn authorization(&self, time: &str, headers: &[(&str, &[u8])], body: &[u8]) -> String {
        let day = &time[..8];
        let mut key = self.day_key.borrow_mut();
        if !key.scope().starts_with(day) {
            *key = DayKey::new(
                &self.key.secret.0,
                &format!("{day}/us-east-1/sqs/aws4_request"),
            );
        }
        let head = Head {
            method: "POST",
            path: "/",
            query: "",
            headers,
        };
        key.authorization(&self.key.id, &head, body)
    }

    async fn call(&self, target: &str, body: Bytes) -> Result<Bytes, WireError> {
        let time = time_text(wall_ms());
        let headers: [(&str, &[u8]); 4] = [
            ("content-type", b"application/x-amz-json-1.0"),
            ("host", b"narad"),
            ("x-amz-date", time.as_bytes()),
            ("x-amz-target", target.as_bytes()),
        ];
        let mut request = hyper::Request::post("/")
            .header("authorization", self.authorization(&time, &headers, &body));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        Ok(self.http.send(request, body).await?.1)
    }
}

impl Side for Signed {
    async fn send(&self) -> Result<(), WireError> {
        let body = self.messages.clone();
        let sent = match self.batch {
            1 => read(&self.call("AmazonSQS.SendMessage", body).await?)?
                .message_id
                .iter()
                .count(),
            _ => read(&self.call("AmazonSQS.SendMessageBatch", body).await?)?
                .successful
                .len(),
        };
        expect_count("sent", sent, self.batch)
    }

    async fn receive(&self, max: usize) -> Result<Vec<String>, WireError> {
        let body = to_queue(&format!(
            r#""MaxNumberOfMessages":{max},"WaitTimeSeconds":{WAIT_S}"#
        ));
        let answer = self.call("AmazonSQS.ReceiveMessage", body).await?;
        let messages = read(&answer)?.messages.into_iter();
        messages
            .map(|message| handle_of(message.body, message.receipt_handle))
            .collect()
    }

    async fn delete(&self, handles: &[String]) -> Result<(), WireError> {
        let body = with_each("ReceiptHandle", handles, self.batch);
        if self.batch == 1 {
            return self.call("AmazonSQS.DeleteMessage", body).await.map(drop);
        }
        let answer = self.call("AmazonSQS.DeleteMessageBatch", body).await?;
        expect_count("deleted", read(&answer)?.successful.len(), handles.len())
    }
}
