//! Receipt handles, message ids and task handles. None is kept anywhere, so every node reads them.

use crate::error::{Error, Kind, Result};
use crate::names;
use crate::text::{hex, shown, unhex};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId, WallMs};

/// One delivery of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The queue's incarnation.
    pub topic: TopicId,
    /// The record's partition.
    pub partition: PartitionIndex,
    /// Its offset.
    pub offset: Offset,
    /// Its lease.
    pub nonce: Nonce,
    /// When it was received.
    pub received: WallMs,
    /// For how long.
    pub visibility_s: u32,
}

impl Receipt {
    /// Its handle.
    pub fn handle(&self) -> String {
        let small = u64::from(self.partition.0) << 32 | u64::from(self.visibility_s);
        let words = [
            self.topic.0,
            small,
            self.offset.0,
            self.nonce.0,
            self.received.0,
        ];
        BASE64_URL_SAFE_NO_PAD.encode(words.map(u64::to_be_bytes).as_flattened())
    }

    /// Reads a handle of this queue.
    ///
    /// # Errors
    /// When it is malformed, or another queue's.
    pub fn read(handle: &str, topic: TopicId) -> Result<Self> {
        let mut words = [[0; 8]; 5];
        let length = BASE64_URL_SAFE_NO_PAD.decode_slice(handle, words.as_flattened_mut());
        let [of, small, offset, nonce, received] = words.map(u64::from_be_bytes);
        if length != Ok(size_of_val(&words)) || of != topic.0 {
            let message = format!("{:?} is no receipt handle of this queue.", shown(handle));
            return Err(Kind::ReceiptHandleIsInvalid.says(message));
        }
        Ok(Self {
            topic,
            partition: PartitionIndex((small >> 32) as u32),
            offset: Offset(offset),
            nonce: Nonce(nonce),
            received: WallMs(received),
            visibility_s: small as u32,
        })
    }

    /// The time since the receive.
    pub const fn age_ms(&self, now: WallMs) -> u64 {
        now.0.saturating_sub(self.received.0)
    }
}

/// Random or hashed bits as a UUID of version 4, which some frameworks parse.
pub fn uuid(bits: u128) -> String {
    let bits = bits & !(0xf << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62;
    dashed(bits)
}

fn dashed(bits: u128) -> String {
    let digits = hex(&bits.to_be_bytes());
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|part| &digits[part])
        .join("-")
}

pub(crate) fn is_uuid(text: &str) -> bool {
    let fits = |(at, byte)| match at {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
    };
    text.len() == 36 && text.bytes().enumerate().all(fits)
}

fn read_uuid(text: &str) -> Option<u128> {
    unhex(&text.replace('-', ""))
        .filter(|_| is_uuid(text))
        .map(u128::from_be_bytes)
}

/// The handle of a move task, in the form that AWS gives it.
pub fn task_handle([high, low]: [u64; 2], source_arn: &str) -> String {
    let id = dashed(u128::from(high) << 64 | u128::from(low));
    BASE64_STANDARD.encode(serde_json::json!({ "taskId": id, "sourceArn": source_arn }).to_string())
}

/// The id and the source queue in a task's handle.
///
/// # Errors
/// When it is malformed.
pub fn read_task_handle(handle: &str) -> Result<([u64; 2], String)> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Task {
        task_id: String,
        source_arn: String,
    }
    let read = || {
        let task: Task = serde_json::from_slice(&BASE64_STANDARD.decode(handle).ok()?).ok()?;
        let id = read_uuid(&task.task_id)?;
        let name = names::in_arn("", &task.source_arn).ok()?;
        Some(([(id >> 64) as u64, id as u64], name.to_owned()))
    };
    read().ok_or_else(|| {
        Error::invalid(
            "TaskHandle",
            handle,
            "ListMessageMoveTasks gives the handle of a running task",
        )
    })
}
