//! When a peer counts as late.
//!
//! A node does not wait long for a peer. It asks the next owner too, answers without the peer, or
//! takes a detour through its ingress WAL. On a machine that many nodes share, the load would thus
//! choose what a node does. So all these thresholds are one value, which a test can stretch. No
//! setting changes it.
//!
//! Invariants: lateness only chooses between ways that are all correct; no lease, fence or pause
//! goes by it.

/// The thresholds after which a peer is late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lateness {
    /// How many times as long as the real ones they are.
    factor: u64,
}

impl Lateness {
    /// What users get.
    pub const REAL: Self = Self { factor: 1 };

    /// The real thresholds times `factor`, which must be at least 1.
    pub const fn stretched(factor: u16) -> Self {
        assert!(factor >= 1);
        Self {
            factor: factor as u64,
        }
    }

    /// An owner that takes so long is slow, and the next one is polled too. It is far longer than
    /// an answer from memory takes.
    pub const fn slow_answer_ms(self) -> u64 {
        self.stretch(50)
    }

    /// A call that is this late starts the probes. It is far beyond a sync, so a healthy cluster
    /// sends almost none.
    pub const fn late_call_ms(self) -> u64 {
        self.stretch(200)
    }

    /// How long a record with a dedup id waits for earlier records of the ingress WAL to reach
    /// their owner: several dispatches.
    pub const fn dispatch_ms(self) -> u64 {
        self.stretch(100)
    }

    /// How long an owner waits for a partition's dedup ids, from its log or from the previous
    /// owner. After that, records go through the ingress WAL.
    pub const fn dedup_ids_ms(self) -> u64 {
        self.stretch(200)
    }

    /// How long a record with a dedup id waits for its owner, before it falls back to the ingress
    /// WAL. It is far beyond a sync, and beyond the owner's wait for its ids.
    pub const fn relay_ms(self) -> u64 {
        self.stretch(500)
    }

    /// How long a call waits for a log to open, which for a new one needs the leader. After that,
    /// records go through the ingress WAL.
    pub const fn opening_ms(self) -> u64 {
        self.stretch(2_000)
    }

    /// How long a consume that does not wait for records waits for answers, after it has polled
    /// the last owner.
    pub const fn short_poll_ms(self) -> u64 {
        self.stretch(1_000)
    }

    /// How long a consumer stays with a poll that is past its time.
    pub const fn unanswered_poll_ms(self) -> u64 {
        self.stretch(3_000)
    }

    /// How long a description or a listing waits for a peer's part, before it goes without.
    pub const fn statistics_ms(self) -> u64 {
        self.stretch(1_000)
    }

    /// A time for which a peer may be silent.
    pub(crate) const fn stretch(self, real_ms: u64) -> u64 {
        real_ms.saturating_mul(self.factor)
    }
}

const _: () = {
    let real = Lateness::REAL;
    assert!(real.dedup_ids_ms() < real.relay_ms());
    assert!(real.slow_answer_ms() < real.short_poll_ms());
    assert!(real.short_poll_ms() < real.unanswered_poll_ms());
};
