//! Where the produces of all shards wait for their one disk: the I/O layer around
//! [`narad_core::overload`].
//!
//! Invariants: whatever a call or a write counts is given back by a guard; each change admits the
//! calls that it has made room for.

use crate::clock::mono_ms;
use crate::pace::SharedCopyThrottleState;
use narad_core::ids::MonoMs;
use narad_core::overload::{
    Applicant, CopyDemand, DiskAdmission, Grant, OpenWrite, Place, WriteKind,
};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// While the window is open, a call up to this size takes no lock. Its bytes count from the end of
/// the shard's turn, when they are written with those of its neighbours.
const UNCOUNTED_CALL_MAX_BYTES: u64 = 2 << 10;
/// An overload ends when no call has been held up for this long. That outlasts the clients' pauses
/// between retries, so one overload is logged once.
const CALM_MS: u64 = 10_000;

type Admission = DiskAdmission<oneshot::Sender<Grant>>;

/// The admission of produces to a node's disk.
#[derive(Debug)]
pub struct DiskGate {
    copies: Arc<SharedCopyThrottleState>,
    admission: Mutex<Admission>,
    is_open: AtomicBool,
    /// During an overload, when a call was last held up.
    held_up_at: Mutex<Option<MonoMs>>,
}

impl DiskGate {
    /// The gate of a disk that these copies use too.
    pub fn new(copies: Arc<SharedCopyThrottleState>) -> Self {
        Self {
            copies,
            admission: Mutex::default(),
            is_open: AtomicBool::default(),
            held_up_at: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Admission> {
        self.admission
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the admission's estimates.
    pub fn read<T>(&self, read: impl FnOnce(&Admission) -> T) -> T {
        read(&self.lock())
    }

    fn change<T>(&self, change: impl FnOnce(&mut Admission) -> T) -> T {
        let copy_bytes = self.copies.reads.in_flight_bytes() + self.copies.writes.in_flight_bytes();

        let mut admission = self.lock();
        admission.set_copy_bytes(copy_bytes);
        let result = change(&mut admission);

        // Grants are sent under the lock, so a call that leaves has either its place or its grant.
        while admission.has_line()
            && let Some((waiter, grant)) = admission.admit_next(mono_ms())
        {
            if let Err(grant) = waiter.send(grant) {
                admission.release(grant, mono_ms());
            }
        }

        self.is_open.store(admission.is_open(), Relaxed);
        result
    }

    /// Whether calls have had to wait for a while.
    pub fn is_saturated(&self) -> bool {
        self.read(|admission| admission.is_saturated(mono_ms()))
    }

    /// Keeps a part of a saturated disk for copies, and returns it in bytes.
    pub fn share_with_copies(&self, demand: Option<CopyDemand>) -> Option<u64> {
        self.change(|admission| admission.share_with_copies(demand, mono_ms()))
    }

    /// Whether a call of this size may go on without asking for admission.
    pub fn waves_through(&self, bytes: u64) -> bool {
        bytes <= UNCOUNTED_CALL_MAX_BYTES && self.is_open.load(Relaxed)
    }

    /// Admits a call that need not wait.
    pub fn try_admit(self: &Arc<Self>, call: Applicant, now: MonoMs) -> Option<DiskPermit> {
        let grant = self.change(|admission| admission.try_admit(call, now))?;
        Some(DiskPermit(Some((self.clone(), grant))))
    }

    /// Waits for a call's turn. Dropping the future takes the call out of the line.
    pub async fn admit(self: &Arc<Self>, call: Applicant) -> DiskPermit {
        if let Some(permit) = self.try_admit(call, mono_ms()) {
            return permit;
        }

        let (sender, granted) = oneshot::channel();
        let mut waiter = Waiter {
            gate: self,
            place: self.change(|admission| admission.join(call, sender, mono_ms())),
            granted,
        };
        let grant = (&mut waiter.granted)
            .await
            .expect("the line keeps the sender");
        DiskPermit(Some((self.clone(), grant)))
    }

    /// Counts an append to a log or a WAL, until the result is ended or dropped.
    pub fn begin_write(&self, kind: WriteKind, bytes: usize) -> CountedWrite<'_> {
        let now = mono_ms();
        CountedWrite {
            gate: self,
            write: self.change(|admission| admission.begin_write(kind, bytes as u64, now)),
            durable_at: None,
        }
    }

    fn held_up_at(&self) -> MutexGuard<'_, Option<MonoMs>> {
        self.held_up_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether calls have lately waited long, or were refused.
    pub fn is_overloaded(&self) -> bool {
        self.held_up_at().is_some()
    }

    /// Whether the disk is overloaded, and has no room right now.
    pub fn is_crowded(&self) -> bool {
        !self.is_open.load(Relaxed) && self.is_overloaded()
    }

    /// Notes that a call has waited long, or is refused.
    pub fn note_held_up(self: &Arc<Self>) {
        if self.held_up_at().replace(mono_ms()).is_some() {
            return;
        }

        tracing::warn!(
            "the disk is overloaded: produces wait, and fail with busy when their time is up. Add \
             a node, or use a faster disk"
        );
        crate::task::spawn("watching an overload", self.clone().wait_for_calm());
    }

    async fn wait_for_calm(self: Arc<Self>) {
        let is_calm = |held_up_at: &mut MonoMs| mono_ms().since(*held_up_at) >= CALM_MS;
        while self.held_up_at().take_if(is_calm).is_none() {
            glommio::timer::sleep(Duration::from_secs(1)).await;
        }
        tracing::info!("the disk keeps up again");
    }
}

struct Waiter<'a> {
    gate: &'a DiskGate,
    place: Place,
    granted: oneshot::Receiver<Grant>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.gate.change(|admission| match self.granted.try_recv() {
            Ok(grant) => admission.release(grant, mono_ms()),
            Err(_) => admission.leave(self.place, mono_ms()),
        });
    }
}

/// What an admitted produce holds. The default holds nothing.
#[derive(Default)]
pub struct DiskPermit(Option<(Arc<DiskGate>, Grant)>);

impl DiskPermit {
    /// Notes that the call's writes on this node have begun, and now count by themselves.
    pub fn hand_over_to_writes(&mut self) {
        if matches!(self.0, Some((_, Grant::Window(_)))) {
            *self = Self::default();
        }
    }
}

impl Drop for DiskPermit {
    fn drop(&mut self) {
        if let Some((gate, grant)) = &self.0 {
            gate.change(|admission| admission.release(*grant, mono_ms()));
        }
    }
}

/// An append that is on its way to the disk.
pub struct CountedWrite<'a> {
    gate: &'a DiskGate,
    write: OpenWrite,
    durable_at: Option<MonoMs>,
}

impl CountedWrite<'_> {
    /// Ends the write with its result, and passes that on.
    pub fn end<T, E>(mut self, result: Result<T, E>) -> Result<T, E> {
        self.durable_at = result.is_ok().then(mono_ms);
        result
    }
}

impl Drop for CountedWrite<'_> {
    fn drop(&mut self) {
        self.gate
            .change(|admission| admission.end_write(self.write, self.durable_at));
    }
}
