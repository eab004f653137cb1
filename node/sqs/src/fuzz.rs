//! What must hold for any bytes. `scripts/fuzz.sh` runs these, and the suite runs them on changes
//! of its corpus.

use crate::answer::Answer;
use crate::attributes::Draft;
use crate::handles::{Receipt, read_task_handle};
use crate::message::Message;
use crate::names::Site;
use crate::params::Params;
use crate::received::{Received, Wanted};
use crate::request::{Action, Protocol, Request};
use crate::signature::{DayKey, Head, Signature};
use narad_core::ids::{TopicId, WallMs};
use narad_core::meta::Topic;
use serde_json::Value;

const SITE: Site<'_> = Site {
    is_secure: false,
    host: "h",
    region: "r",
};
/// 2026-01-31 12:00 UTC, the time of the corpus.
const NOW: WallMs = WallMs(1_769_860_800_000);

/// Reads a body as a form and as JSON, and does with it what any action would.
///
/// # Panics
/// When a message or an attribute that was taken does not read back.
pub fn request(body: &[u8]) {
    for target in [None, Some("SendMessage")] {
        let Ok(request) = Request::read(target, "/", "", body) else {
            continue;
        };

        let params = request.params();
        let entries = params
            .entries("SendMessageBatchRequestEntry")
            .unwrap_or_default();
        entries
            .into_iter()
            .map(|entry| entry.1)
            .chain([params])
            .for_each(message);

        let attributes = params
            .text_map(["Attributes", "Attribute"], "Name")
            .unwrap_or_default();
        if let Ok(draft) = Draft::new(
            params.required("QueueName").unwrap_or("q"),
            &attributes,
            NOW,
        ) {
            let is_last = |at: &usize| {
                attributes[at + 1..]
                    .iter()
                    .all(|later| later.0 != attributes[*at].0)
            };
            let last: Vec<_> = (0..attributes.len())
                .filter(is_last)
                .map(|at| attributes[at])
                .collect();
            assert_eq!(draft.check_same(&last, &SITE), Ok(()));
        }

        let handle = params.required("ReceiptHandle").unwrap_or_default();
        request.for_each_unread(&mut |_| {});
        drop((request.queue(), read_task_handle(handle)));
        if let Ok(receipt) = Receipt::read(handle, TopicId(1)) {
            assert_eq!(receipt.handle(), handle);
        }
    }
}

fn message(params: Params<'_>) {
    let draft = Draft::new("q", &[], NOW).expect("a plain queue");
    let topic = Topic {
        id: TopicId(1),
        name: draft.name,
        parent: None,
        children: Vec::new(),
        settings: draft.settings,
        queue: None,
        forgotten_ids: None,
        partitions: Default::default(),
    };
    let Ok(message) = Message::read(params, &topic) else {
        return;
    };

    let id = crate::handles::uuid(1);
    let action = Action::ReceiveMessage;
    let extras = message.extras(&id, None, None);
    let received = Received {
        record: message.record(&extras),
        receipt: Receipt::read(&"A".repeat(54), TopicId(0)).expect("all zero"),
        deliveries: 1,
        first_delivered: None,
    };

    let all = Request::read(
        None,
        "/",
        "Action=ReceiveMessage&MessageAttributeName=All",
        b"",
    )
    .expect("a form");
    let wanted = Wanted::read(all.params()).expect("texts");

    let json = |write: &dyn Fn(&mut Answer)| {
        let mut answer = Answer::begin(Protocol::Json, action);
        write(&mut answer);
        serde_json::from_slice::<Value>(&answer.end(action, "")).expect("an answer is JSON")
    };

    let digests = crate::digests::of_bodies(&[message.body(); 5]);
    let sent = json(&|answer| message.write_sent(answer, &id, &digests[4], None));
    let received = [received];
    let got = json(&|answer| crate::received::write(answer, &received, &topic, &wanted, &SITE));

    let got = &got["Messages"][0];
    assert_eq!(got["Body"].as_str(), params.required("MessageBody").ok());
    assert_eq!(
        (&got["MessageId"], &got["MD5OfBody"]),
        (&sent["MessageId"], &sent["MD5OfMessageBody"])
    );

    // The node refuses a header with Narad's own prefix.
    if !extras
        .headers()
        .any(|(name, _)| name.starts_with(narad_core::record::RESERVED_HEADER_PREFIX))
    {
        assert_eq!(
            got["MD5OfMessageAttributes"],
            sent["MD5OfMessageAttributes"]
        );
    }
}

/// Checks a request whose lines are its path, its query, its headers and, last, its body.
///
/// # Panics
/// When it passes without the secret.
pub fn signature(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.split('\n').collect();
    let [path, query, headers @ .., body] = &lines[..] else {
        return;
    };

    let headers = headers.iter().filter_map(|line| line.split_once(':'));
    let headers: Vec<_> = headers
        .map(|(name, value)| (name, value.as_bytes()))
        .collect();
    let head = Head {
        method: "POST",
        path,
        query,
        headers: &headers,
    };

    if let Some(signature) =
        Signature::read(&head).filter(|signature| signature.check(&head, NOW).is_ok())
    {
        let key = DayKey::new("not the secret of the corpus", signature.scope());
        assert!(
            signature.verify(&key, &head, body.as_bytes()).is_err(),
            "{:?}",
            signature.region()
        );
    }
}
