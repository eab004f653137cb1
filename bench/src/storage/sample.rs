//! One round of the log or of the raw loop, and what the rounds of both come to.

use crate::cpu;
use crate::report::bars::median;
use crate::rig::rounds::{each, ratios};
use serde_json::{Value, json};
use std::time::Instant;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// Payload bytes.
    pub(crate) bytes: u64,
    pub(crate) seconds: f64,
    /// Processor time of the whole process, with its kernel workers.
    pub(crate) cpu_seconds: f64,
    /// Median time of one operation where they are done one by one, or 0.
    pub(crate) each_us: f64,
}

impl Sample {
    pub(crate) fn mib_per_s(&self) -> f64 {
        self.bytes as f64 / self.seconds / f64::from(1 << 20)
    }

    pub(crate) fn cpu_s_per_gib(&self) -> f64 {
        self.cpu_seconds / (self.bytes as f64 / f64::from(1 << 30))
    }
}

/// Times work on the clock and on the processor.
pub(crate) struct Watch(Instant, f64);

impl Watch {
    pub(crate) fn start() -> Self {
        Self(Instant::now(), cpu::own())
    }

    pub(crate) fn stop(self, bytes: u64) -> Sample {
        Sample {
            bytes,
            seconds: self.0.elapsed().as_secs_f64(),
            cpu_seconds: cpu::own() - self.1,
            each_us: 0.0,
        }
    }
}

/// The log's bandwidth over the raw loop's, round by round.
pub(crate) fn shares(log: &[Sample], raw: &[Sample]) -> Vec<f64> {
    ratios(&each(log, Sample::mib_per_s), &each(raw, Sample::mib_per_s))
}

/// The medians of both sides, for programs.
pub(crate) fn sides(log: &[Sample], raw: &[Sample]) -> Value {
    json!({
        "log_mib_s": median(&each(log, Sample::mib_per_s)),
        "raw_mib_s": median(&each(raw, Sample::mib_per_s)),
        "log_us": median(&each(log, |sample| sample.each_us)),
        "raw_us": median(&each(raw, |sample| sample.each_us)),
        "log_cpu_s_gib": median(&each(log, Sample::cpu_s_per_gib)),
        "raw_cpu_s_gib": median(&each(raw, Sample::cpu_s_per_gib)),
    })
}
