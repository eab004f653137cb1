//! Admits only as many produces as the node's disk can write in time.
//!
//! A queued batch is written even if its caller has given up. So once the queue takes longer than
//! the callers wait, every call times out, is stored, and comes again, and the disk stays busy
//! without confirming anything. To prevent that, the bytes on their way to the disk are limited to
//! a *window*. Further calls wait in a *line*, where they have stored nothing, and can be refused
//! or abandoned without harm.
//!
//! Records that were confirmed earlier, such as those from an ingress WAL, fill the window too, but
//! never wait.
//!
//! The disk is *saturated* once the line has not been empty for a second. The copies of moves then
//! get [a part of the window](CopyDemand), so that one account covers the disk's whole queue.
//!
//! Invariants: no call waits while nothing is on its way to the disk. A call's size does not keep
//! it out, so the window can be exceeded by one call.

mod copies;
mod express;
mod key_order;
mod line;
#[cfg(test)]
mod tests;
mod window;

pub use copies::CopyDemand;
pub use key_order::KeyOrder;
pub use line::{Flow, Place};

use crate::ids::{MonoMs, TopicId};
use express::ExpressHistory;
use line::Line;
use window::{WINDOW_MIN_BYTES, Window, WriteSample};

/// A disk is overloaded once a call has waited for this long, or is refused.
pub const OVERLOADED_AFTER_MS: u64 = 1_000;
/// A disk is saturated once calls have waited for this long without a break. A burst ends sooner.
const SATURATED_AFTER_MS: u64 = 1_000;
/// A call up to this size may pass a full window, if no other call of its flow waits.
const EXPRESS_CALL_MAX_BYTES: u64 = 16 << 10;
/// What such calls may have unanswered together. It adds little to the queue of any disk.
const EXPRESS_MAX_BYTES: u64 = WINDOW_MIN_BYTES;
/// The default timeout of every released client.
const ASSUMED_TIMEOUT_MS: u64 = 10_000;
/// A call stops waiting at least this long before its timeout, which leaves time for its write and
/// for the network. A call with a short timeout waits for a quarter of it.
const WRITE_ALLOWANCE_MIN_MS: u64 = 3_000;
/// The same for a caller that has named no timeout, and may not retry.
const ASSUMED_ALLOWANCE_MIN_MS: u64 = 2_000;
/// A retry uploads its batch again, so it should not come at once.
const RETRY_AFTER_MIN_MS: u64 = 100;
/// With a longer pause, the disk could run idle while clients have a backlog.
const RETRY_AFTER_MAX_MS: u64 = 2_000;

/// How long the caller of a produce waits for the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallTimeout {
    /// For this many ms, as the caller has said.
    Stated(u64),
    /// An RPC call that does not say. Its caller cannot be seen to leave.
    Assumed,
    /// An HTTP call that does not say. Its caller waits while the connection is open.
    Unlimited,
}

impl CallTimeout {
    /// The timeout, if there is one.
    pub const fn ms(self) -> Option<u64> {
        match self {
            Self::Stated(ms) => Some(ms),
            Self::Assumed => Some(ASSUMED_TIMEOUT_MS),
            Self::Unlimited => None,
        }
    }

    /// A call that was not admitted in time is refused no sooner than this. A program that states
    /// no timeout may count its attempts, and must not use them up much faster than timeouts would.
    pub const fn earliest_refusal_ms(self) -> u64 {
        match self {
            Self::Assumed => ASSUMED_TIMEOUT_MS - ASSUMED_ALLOWANCE_MIN_MS,
            Self::Stated(_) | Self::Unlimited => 0,
        }
    }
}

/// A produce that asks for admission.
#[derive(Clone, Copy, Debug)]
pub struct Applicant {
    /// Flows share the disk evenly.
    pub flow: Flow,
    /// The size of its records.
    pub bytes: u64,
    /// When its caller gives up.
    pub deadline: Option<MonoMs>,
}

/// What an admitted call holds, and has to give back with [`DiskAdmission::release`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// Bytes of the window, until the call's writes have begun and count in their place. Records
    /// that go to another node thus hold nothing while that node is silent.
    Window(u64),
    /// Bytes beyond the window, until the call is answered.
    Express {
        /// The size of its records.
        bytes: u64,
        /// When it was admitted.
        since: MonoMs,
    },
}

/// Whose records a write has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A producer waits for them.
    New,
    /// They were confirmed earlier, and have not asked for admission.
    Confirmed,
}

/// An append to a log or a WAL that is not durable yet.
#[derive(Clone, Copy, Debug)]
pub struct OpenWrite {
    kind: WriteKind,
    bytes: u64,
    began: MonoMs,
    queued_bytes: u64,
    is_probe: bool,
}

/// The window and the line of one disk. `W` is what wakes a waiting call.
#[derive(Debug)]
pub struct DiskAdmission<W> {
    window: Window,
    line: Line<(Applicant, W)>,
    granted_bytes: u64,
    express_bytes: u64,
    express_history: ExpressHistory,
    new_bytes: u64,
    confirmed_bytes: u64,
    /// The part of the window that is kept for copies; `None` unless the disk is saturated.
    copy_demand: Option<CopyDemand>,
    /// What copies have on its way to or from the disk. It counts only while they have a part.
    copy_bytes: u64,
}

impl<W> Default for DiskAdmission<W> {
    fn default() -> Self {
        Self {
            window: Window::new(),
            line: Line::new(),
            granted_bytes: 0,
            express_bytes: 0,
            express_history: ExpressHistory::default(),
            new_bytes: 0,
            confirmed_bytes: 0,
            copy_demand: None,
            copy_bytes: 0,
        }
    }
}

impl<W> DiskAdmission<W> {
    /// Admits a call that need not wait.
    pub fn try_admit(&mut self, call: Applicant, now: MonoMs) -> Option<Grant> {
        if self.line.has(call.flow) {
            return None;
        }

        if self.queued_bytes() < WINDOW_MIN_BYTES {
            self.window.forget_if_unused(now);
        }

        if self.has_time(call, now) {
            return self.grant(call, self.line.is_empty(), now);
        }

        // The estimate comes from the flood's large writes, and is doubled. A small call often
        // needs far less, so it is judged by how its own kind has fared.
        let left_ms = call.deadline?.since(now);
        if self.express_history.warns_of(left_ms, now) {
            return None;
        }
        self.grant_express(call, now)
    }

    /// Puts a call into the line.
    pub fn join(&mut self, call: Applicant, waker: W, now: MonoMs) -> Place {
        self.line.push(call.flow, call.bytes, (call, waker), now)
    }

    /// Takes a call out of the line, unless it has been admitted.
    pub fn leave(&mut self, place: Place, now: MonoMs) {
        self.line.leave(place, now);
    }

    /// Admits the next call in line. After any other change, call this until it returns `None`.
    pub fn admit_next(&mut self, now: MonoMs) -> Option<(W, Grant)> {
        let (place, (call, _)) = self.line.peek(now)?;
        if !self.has_time(*call, now) {
            return None;
        }

        let grant = self.grant(*call, true, now)?;
        let (_, waker) = self.line.serve(place)?;
        Some((waker, grant))
    }

    fn grant(&mut self, call: Applicant, is_first: bool, now: MonoMs) -> Option<Grant> {
        if is_first && self.has_room() {
            self.granted_bytes += call.bytes;
            return Some(Grant::Window(call.bytes));
        }
        self.grant_express(call, now)
    }

    fn grant_express(&mut self, call: Applicant, now: MonoMs) -> Option<Grant> {
        if call.bytes > EXPRESS_CALL_MAX_BYTES || self.express_bytes >= EXPRESS_MAX_BYTES {
            return None;
        }

        self.express_bytes += call.bytes;
        Some(Grant::Express {
            bytes: call.bytes,
            since: now,
        })
    }

    /// Latency is not a queue: if little is ahead of a call, waiting would not make it quicker.
    /// Nor does it help to wait for copies, which fill their part again at once.
    fn has_time(&self, call: Applicant, now: MonoMs) -> bool {
        let admitted_bytes = self.queued_bytes() + self.granted_bytes;
        let Some(deadline) = call.deadline.filter(|_| admitted_bytes >= WINDOW_MIN_BYTES) else {
            return true;
        };

        // The estimate is an average, and a write that ends late is likely to be stored twice.
        let ahead_bytes = self.load_bytes() + self.granted_bytes;
        2 * self.window.time_to_write_ms(ahead_bytes + call.bytes) <= deadline.since(now)
    }

    fn has_room(&self) -> bool {
        // Producers keep the least window, however many other bytes come.
        self.windowed_bytes() + self.granted_bytes < WINDOW_MIN_BYTES || self.is_below_limit()
    }

    /// The copies' part is kept free even while they use less. A freeze consists of several small
    /// writes and syncs, one after the other, and each of them then finds a short queue.
    fn is_below_limit(&self) -> bool {
        let limit_bytes = self.window.limit_bytes();
        let reserved_bytes = match self.copy_demand {
            Some(demand) => demand.part_of(limit_bytes).max(self.copy_bytes),
            None => 0,
        };
        self.queued_bytes() + self.granted_bytes + reserved_bytes < limit_bytes
    }

    const fn windowed_bytes(&self) -> u64 {
        self.new_bytes.saturating_sub(self.express_bytes)
    }

    const fn queued_bytes(&self) -> u64 {
        self.new_bytes + self.confirmed_bytes
    }

    /// The disk's whole queue, as far as it counts.
    const fn load_bytes(&self) -> u64 {
        match self.copy_demand {
            Some(_) => self.queued_bytes() + self.copy_bytes,
            None => self.queued_bytes(),
        }
    }

    /// Whether calls have had to wait for a while.
    pub fn is_saturated(&self, now: MonoMs) -> bool {
        let since = self.line.occupied_since();
        since.is_some_and(|since| now.since(since) >= SATURATED_AFTER_MS)
    }

    /// Takes what this node's moves ask for, if it has any. On a saturated disk, returns how many
    /// bytes their copies may have in flight. Call this several times a second while moves run.
    pub fn share_with_copies(&mut self, demand: Option<CopyDemand>, now: MonoMs) -> Option<u64> {
        self.copy_demand = demand.filter(|_| self.is_saturated(now));
        Some(self.copy_demand?.part_of(self.window.limit_bytes()))
    }

    /// Takes the bytes that copies have in flight now.
    pub const fn set_copy_bytes(&mut self, bytes: u64) {
        self.copy_bytes = bytes;
    }

    /// Whether no call waits, and the window is not full.
    pub fn is_open(&self) -> bool {
        self.line.is_empty() && self.is_below_limit()
    }

    /// Whether a call waits.
    pub fn has_line(&self) -> bool {
        !self.line.is_empty()
    }

    /// Gives back what a call has held.
    pub fn release(&mut self, grant: Grant, now: MonoMs) {
        match grant {
            Grant::Window(bytes) => self.granted_bytes -= bytes,
            Grant::Express { bytes, since } => {
                self.express_bytes -= bytes;
                self.express_history.add(now.since(since), now);
            }
        }
    }

    /// Counts a write until [`Self::end_write`].
    pub fn begin_write(&mut self, kind: WriteKind, bytes: u64, now: MonoMs) -> OpenWrite {
        let is_probe = kind == WriteKind::New
            && self.window.is_probing()
            && self.windowed_bytes() < WINDOW_MIN_BYTES;
        *self.bytes_of(kind) += bytes;

        OpenWrite {
            kind,
            bytes,
            began: now,
            queued_bytes: self.load_bytes(),
            is_probe,
        }
    }

    /// Ends a write. One that failed has no `durable_at`, and tells nothing of the disk's speed.
    pub fn end_write(&mut self, write: OpenWrite, durable_at: Option<MonoMs>) {
        if let Some(now) = durable_at {
            let sample = WriteSample {
                bytes: write.bytes,
                queued_bytes: write.queued_bytes,
                load_bytes: write.queued_bytes.max(self.load_bytes()),
                took_ms: now.since(write.began),
            };

            if write.is_probe {
                // Confirmed records and copies go on in a probe, so their share is taken off.
                let own_ms = sample.took_ms * self.new_bytes / self.load_bytes().max(1);
                self.window.add_probe(write.bytes, own_ms, now);
            }
            self.window.adapt(sample, now);
        }

        *self.bytes_of(write.kind) -= write.bytes;
    }

    const fn bytes_of(&mut self, kind: WriteKind) -> &mut u64 {
        match kind {
            WriteKind::New => &mut self.new_bytes,
            WriteKind::Confirmed => &mut self.confirmed_bytes,
        }
    }

    /// How long a call with this timeout may wait, and still be written in time.
    pub fn longest_wait_ms(&self, timeout: CallTimeout) -> u64 {
        // Beside a move or a reader, a write can queue for several times the average.
        let latency_ms = self.window.latency_ms();
        let slow_write_ms = 2 * (latency_ms + self.window.queueing_ms());

        let (timeout_ms, allowance_ms) = match timeout {
            CallTimeout::Stated(ms) => (ms, WRITE_ALLOWANCE_MIN_MS.max(slow_write_ms)),
            CallTimeout::Assumed => (
                ASSUMED_TIMEOUT_MS,
                ASSUMED_ALLOWANCE_MIN_MS.max(2 * latency_ms),
            ),
            CallTimeout::Unlimited => return u64::MAX,
        };
        timeout_ms.saturating_sub(allowance_ms).max(timeout_ms / 4)
    }

    /// Whether a call may wait although requests hold `held_bytes`, and memory runs short. Acks are
    /// read into the same memory. A caller that may not retry is refused only if it would time out
    /// anyway, or if its topic's logs could not have queued that much.
    pub fn may_wait_in_shortage(
        &self,
        topic: TopicId,
        timeout: CallTimeout,
        held_bytes: u64,
        log_queues_bytes: u64,
    ) -> bool {
        let ahead_ms = self.window.time_to_write_ms(held_bytes);
        match timeout {
            _ if ahead_ms < OVERLOADED_AFTER_MS || !self.line.has(Flow::new(topic, timeout)) => {
                true
            }
            CallTimeout::Stated(_) => false,
            CallTimeout::Assumed => ahead_ms < ASSUMED_TIMEOUT_MS && held_bytes < log_queues_bytes,
            CallTimeout::Unlimited => held_bytes < log_queues_bytes,
        }
    }

    /// When a refused call should come again: once the waiting calls of its flow are written. So a
    /// quiet flow returns soon, and a flood stays away.
    pub fn retry_after_ms(&self, flow: Flow) -> u32 {
        let ahead_bytes = self.load_bytes() + self.line.bytes_until_served(flow);
        let ahead_ms = self.window.time_to_write_ms(ahead_bytes);
        ahead_ms.clamp(RETRY_AFTER_MIN_MS, RETRY_AFTER_MAX_MS) as u32
    }
}
