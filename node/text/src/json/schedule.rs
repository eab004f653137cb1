//! A schedule as JSON: what HTTP takes, and what HTTP and the command line print.

use super::extras::{GivenHeaders, HeaderValue, record_headers_as_json};
use super::input_error::{InputError, merge_alias_fields};
use super::line::{even_null, from_json};
use super::payload::{Encoding, encode_text_or_base64};
use narad_core::record::{Fields, Record};
use narad_wire::view::{Schedule, ScheduleView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// A schedule to set. It needs `cron` or `every_ms`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// A cron expression of five fields, as in `30 2 * * *`.
    cron: Option<String>,
    /// The time zone of `cron`, as in `Europe/Berlin`; default: UTC.
    zone: Option<String>,
    /// Run at the multiples of this time since 1970; at least 1000.
    every_ms: Option<u64>,
    /// Skip a run that is later than this; at least 1000. Default: no run is too late.
    max_late_ms: Option<u64>,
    /// The job's payload: a string is stored as its text, other JSON as it is written. Default:
    /// empty.
    #[serde(
        default,
        deserialize_with = "even_null",
        skip_serializing_if = "Option::is_none"
    )]
    payload: Option<Box<RawValue>>,
    payload_encoding: Option<Encoding>,
    /// The same as `payload`.
    value: Option<Box<RawValue>>,
    key: Option<Box<RawValue>>,
    key_encoding: Option<Encoding>,
    /// Names and values: a string, or `{"base64":"…"}` for other bytes.
    #[schemars(with = "Option<BTreeMap<String, Value>>")]
    headers: Option<Box<RawValue>>,
    /// No run is stored while a job with this id is unfinished. The topic needs `dedup_until_done`.
    dedup_id: Option<String>,
}

fn decode(
    name: &'static str,
    json: Option<&RawValue>,
    encoding: Option<Encoding>,
) -> Result<Option<Vec<u8>>, InputError> {
    let (_, bytes) = from_json(name, json, encoding)?;
    Ok(bytes.map(Vec::from))
}

impl NewSchedule {
    pub fn decode(self) -> Result<Schedule, InputError> {
        let value = merge_alias_fields([
            (
                "payload",
                decode("payload", self.payload.as_deref(), self.payload_encoding)?,
            ),
            (
                "value",
                decode("value", self.value.as_deref(), self.payload_encoding)?,
            ),
        ])?;

        let headers = self.headers.as_deref().map_or("{}", RawValue::get);
        let headers: GivenHeaders<'_> = serde_json::from_str(headers).map_err(|why| {
            InputError::new(why.to_string(), "write an object of names and values")
                .with_location("headers")
        })?;
        let fields = Fields {
            dedup_id: self.dedup_id.as_deref().map(str::as_bytes),
            ..Fields::default()
        };

        let mut schedule = Schedule::default();
        schedule.job = Record {
            key: decode("key", self.key.as_deref(), self.key_encoding)?,
            extras: headers.encode_as_record_extras(fields, |_| false)?,
            ..Record::new(value.unwrap_or_default())
        };
        schedule.cron = self.cron.unwrap_or_default();
        schedule.zone = self.zone.unwrap_or_default();
        // On the wire 0 is none, and must not make a node ignore the field.
        schedule.every_ms = self.every_ms.map_or(0, |ms| ms.max(1));
        schedule.max_late_ms = self.max_late_ms.map_or(0, |ms| ms.max(1));
        Ok(schedule)
    }
}

/// A schedule's job.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ScheduledJob")]
struct JobJson {
    payload: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_encoding: Option<Encoding>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<BTreeMap<String, HeaderValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dedup_id: Option<String>,
}

impl From<&Record> for JobJson {
    fn from(job: &Record) -> Self {
        let (payload, payload_encoding) = encode_text_or_base64(&job.value);
        let (key, key_encoding) = job.key.as_deref().map(encode_text_or_base64).unzip();

        Self {
            payload,
            payload_encoding,
            key,
            key_encoding: key_encoding.flatten(),
            headers: record_headers_as_json(job.extras.as_ref()),
            dedup_id: job
                .extras
                .dedup_id()
                .map(|id| String::from_utf8_lossy(id).into()),
        }
    }
}

/// A schedule and its runs. Times are in ms since 1970.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Schedule")]
pub struct ScheduleJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    topic: String,
    name: String,
    cron: Option<String>,
    zone: Option<String>,
    every_ms: Option<u64>,
    max_late_ms: Option<u64>,
    paused: bool,
    /// The user whose grant each run needs.
    user: Option<String>,
    /// Null for a caller who may not consume the topic.
    job: Option<JobJson>,
    /// The next three times; none while it is paused.
    next_runs_ms: Vec<u64>,
    /// The time of a run that is due, and not stored yet.
    pending_run_ms: Option<u64>,
    /// The time of the latest run that was stored.
    last_run_ms: Option<u64>,
    /// The runs that were stored, or dropped by their dedup id.
    runs: u64,
    /// The times that were missed, or whose run was given up.
    skipped: u64,
    /// Why the pending run fails, or why the next will.
    problem: Option<String>,
}

fn unless_default<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

impl From<&ScheduleView> for ScheduleJson {
    fn from(view: &ScheduleView) -> Self {
        Self {
            topic: view.topic.clone(),
            name: view.name.clone(),
            cron: unless_default(&view.cron),
            zone: unless_default(&view.zone),
            every_ms: unless_default(&view.every_ms),
            max_late_ms: unless_default(&view.max_late_ms),
            paused: view.paused,
            user: unless_default(&view.user),
            job: view.job.as_ref().map(JobJson::from),
            next_runs_ms: view.next_runs_ms.clone(),
            pending_run_ms: unless_default(&view.pending_run_ms),
            last_run_ms: unless_default(&view.last_run_ms),
            runs: view.runs,
            skipped: view.skipped,
            problem: unless_default(&view.problem),
        }
    }
}

/// The schedules of a topic, by name.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Schedules")]
pub struct SchedulesJson {
    schedules: Vec<ScheduleJson>,
}

impl From<&[ScheduleView]> for SchedulesJson {
    fn from(views: &[ScheduleView]) -> Self {
        Self {
            schedules: views.iter().map(ScheduleJson::from).collect(),
        }
    }
}
