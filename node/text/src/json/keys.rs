//! A listing of keys as JSON, for HTTP and for `narad topic keys --json`.

use super::payload::{Encoding, encode_text_or_base64};
use narad_wire::view::{KeyJobs, KeysView, Unreached};
use schemars::JsonSchema;
use serde::Serialize;

/// The jobs of one key in one partition.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "KeyJobs")]
struct KeyJobsJson {
    /// Absent for the records without a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    partition: u32,
    /// The jobs that are due, also if they wait for their key.
    ready: u64,
    in_flight: u64,
    /// In a fair topic, delayed jobs count as unindexed instead.
    delayed: u64,
    /// The age of the first ready job; 0 if none is ready.
    oldest_ready_ms: u64,
}

/// The keys with the most jobs.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "KeysView")]
pub struct KeysJson {
    /// The largest comes first.
    keys: Vec<KeyJobsJson>,
    /// The unfinished jobs that count for no key, because their owner has not indexed them.
    unindexed: u64,
    /// Nodes that were not reached, so that their keys are not listed.
    unreached: Vec<Unreached>,
}

impl From<&KeyJobs> for KeyJobsJson {
    fn from(jobs: &KeyJobs) -> Self {
        let (key, key_encoding) = jobs.key.as_deref().map(encode_text_or_base64).unzip();

        Self {
            key,
            key_encoding: key_encoding.flatten(),
            partition: jobs.partition,
            ready: jobs.ready,
            in_flight: jobs.in_flight,
            delayed: jobs.delayed,
            oldest_ready_ms: jobs.oldest_ready_ms,
        }
    }
}

impl From<&KeysView> for KeysJson {
    fn from(view: &KeysView) -> Self {
        Self {
            keys: view.keys.iter().map(KeyJobsJson::from).collect(),
            unindexed: view.unindexed,
            unreached: view.unreached.clone(),
        }
    }
}
