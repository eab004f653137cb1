//! Schedules as the metadata keeps them. [`crate::scheduler`] explains how their runs are made.

use crate::ids::{PartitionIndex, RaftIndex, ScheduleId, TopicId, WalSeq, WallMs};
use crate::record::{Extras, Fields, Record};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The header with the name of a job's schedule. Neither header has the reserved prefix, because a
/// dead letter loses those.
pub const SCHEDULE_HEADER: &str = "narad-schedule";
/// The header with the time for which a job was scheduled, in ms since 1970.
pub const RUN_AT_HEADER: &str = "narad-run-at-ms";

/// When a schedule runs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Timing {
    /// At the times of a cron expression.
    Cron {
        /// The five classic fields.
        expression: String,
        /// The name of the time zone in which they are read.
        zone: String,
    },
    /// At the multiples of an interval since 1970.
    Every {
        /// The interval.
        interval_ms: u64,
    },
}

/// Bytes that JSON stores as one character each. A list of numbers would be four times as long.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Bytes(Vec<u8>);

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&String::from_iter(self.0.iter().copied().map(char::from)))
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
        bytes.map(Self).map_err(serde::de::Error::custom)
    }
}

// Commands appear in logs, and only consumers may see a job.
impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The job that a schedule stores at each run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduledJob {
    key: Option<Bytes>,
    value: Bytes,
    headers: Vec<(String, Bytes)>,
    dedup_id: Option<Bytes>,
}

impl ScheduledJob {
    /// Takes a record's key, value, headers and dedup id.
    pub fn of(record: &Record) -> Self {
        let headers = record.extras.headers();
        Self {
            key: record.key.clone().map(Bytes),
            value: Bytes(record.value.clone()),
            headers: Vec::from_iter(
                headers.map(|(name, value)| (name.into(), Bytes(value.into()))),
            ),
            dedup_id: record.extras.dedup_id().map(|id| Bytes(id.into())),
        }
    }

    /// The job as it was given.
    pub fn to_record(&self) -> Record {
        let fields = Fields {
            dedup_id: self.dedup_id.as_ref().map(|id| &id.0[..]),
            ..Fields::default()
        };
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| (name.as_bytes(), &value.0[..]));

        Record {
            key: self.key.clone().map(|key| key.0),
            extras: Extras::new(fields, headers),
            ..Record::new(self.value.0.clone())
        }
    }

    /// The job of one run.
    pub fn record_for_run(&self, schedule: &str, at: WallMs) -> Record {
        self.to_record()
            .header(SCHEDULE_HEADER, schedule)
            .header(RUN_AT_HEADER, at.to_string())
    }

    /// The bytes that bind the job to a partition: its key, or else its dedup id.
    pub fn routing_key(&self) -> Option<&[u8]> {
        let key = self.key.as_ref().or(self.dedup_id.as_ref());
        key.map(|key| &key.0[..])
    }

    /// The bytes of its key, value, headers and dedup id.
    pub fn size_bytes(&self) -> usize {
        let parts = self.key.iter().chain([&self.value]).chain(&self.dedup_id);
        let headers = self.headers.iter();

        parts.map(|part| part.0.len()).sum::<usize>()
            + headers
                .map(|(name, value)| name.len() + value.0.len())
                .sum::<usize>()
    }
}

/// What a user sets.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleDefinition {
    /// When it runs.
    pub timing: Timing,
    /// A run that is later than this is skipped.
    pub max_late_ms: Option<u64>,
    /// What it stores.
    pub job: ScheduledJob,
    /// The user whose grant each run needs; `None` if no user has set it.
    pub author: Option<String>,
}

/// A time that the leader has claimed, and whose job is not known to be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunClaim {
    /// The run's time.
    pub at: WallMs,
    /// The only partition that may store it, since no other would recognise a repeat.
    pub partition: PartitionIndex,
    /// Its sequence in that partition, above that of every earlier claim in the cluster.
    pub seq: WalSeq,
}

/// A schedule, and how far it has come.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The topic that gets its jobs.
    pub topic: TopicId,
    /// Its name within that topic.
    pub name: String,
    /// What its user has set.
    pub definition: Arc<ScheduleDefinition>,
    /// Whether its times pass without a run.
    pub is_paused: bool,
    /// The log index of the last change to anything on which a claim is decided.
    pub revision: RaftIndex,
    /// Only later times are still to run. The next one is not stored, because applying a command
    /// must not evaluate an expression: nodes of different releases have different zone data.
    pub after: WallMs,
    /// The run that is being stored.
    pub claim: Option<RunClaim>,
    /// The runs that an owner has confirmed.
    pub runs: u64,
    /// The time of the latest of them.
    pub last_run: Option<WallMs>,
    /// The times that were missed, or whose run was given up.
    pub skipped: u64,
    /// The time of the first run that was given up since the last confirmed one.
    pub failing_since: Option<WallMs>,
    /// Why a run was last refused, unless one was confirmed since.
    pub problem: Option<String>,
}

/// What the leader has decided about one schedule's due times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ClaimAction {
    /// Claim the latest due time.
    Run {
        /// That time.
        at: WallMs,
        /// The earlier due times, which collapse into it.
        missed: u64,
        /// Where its job goes.
        partition: PartitionIndex,
    },
    /// Pass all due times, since even the latest is too late.
    Skip {
        /// That time.
        at: WallMs,
        /// The earlier due times.
        missed: u64,
    },
    /// Go on from an earlier time, because the clock was corrected.
    Rewind {
        /// The new time.
        to: WallMs,
    },
}

/// One item of [`Command::ClaimRuns`](super::Command::ClaimRuns).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimStep {
    /// The schedule.
    pub id: ScheduleId,
    /// Its revision when the step was decided. With another one, the step is ignored.
    pub revision: RaftIndex,
    /// The decision.
    pub action: ClaimAction,
}

/// What has become of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RunOutcome {
    /// The owner has confirmed the job.
    Stored,
    /// Its `max_late` has passed.
    GivenUp,
    /// It fails for this reason. The claim stays open.
    Failing(String),
}

/// One item of [`Command::CloseRuns`](super::Command::CloseRuns).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunReport {
    /// The schedule.
    pub id: ScheduleId,
    /// The claim. If it is no longer open, the report is ignored.
    pub seq: WalSeq,
    /// Its outcome.
    pub outcome: RunOutcome,
}
