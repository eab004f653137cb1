//! How long the latest express calls took, which are the small calls that pass a full window.
//!
//! On a disk that is one queue, they take as long as the flood's writes. On most others they are
//! much quicker. Only trying tells the two apart, and a try that ends late may be stored twice. So
//! a few late calls stop further tries, until they are forgotten.

use crate::ids::MonoMs;
use alloc::collections::VecDeque;

/// So many calls are remembered.
const CALLS_MAX: usize = 8;
/// With so many slow calls among those, the next one is likely to be slow too.
const SLOW_CALLS_TO_WARN: usize = 3;
/// How long a call is remembered. Refused calls leave no history, so this is also the pause
/// between two series of tries.
const REMEMBERED_MS: u64 = 5_000;

#[derive(Debug)]
struct EndedCall {
    at: MonoMs,
    took_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct ExpressHistory {
    calls: VecDeque<EndedCall>,
}

impl ExpressHistory {
    pub(super) fn add(&mut self, took_ms: u64, now: MonoMs) {
        if self.calls.len() == CALLS_MAX {
            self.calls.pop_front();
        }
        self.calls.push_back(EndedCall { at: now, took_ms });
    }

    /// Whether a call that has `left_ms` would probably end late.
    pub(super) fn warns_of(&self, left_ms: u64, now: MonoMs) -> bool {
        let is_recent = |call: &&EndedCall| now.since(call.at) <= REMEMBERED_MS;
        let recent = self.calls.iter().filter(is_recent);
        recent.filter(|call| call.took_ms > left_ms).count() >= SLOW_CALLS_TO_WARN
    }
}
