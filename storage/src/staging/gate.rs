//! Limits the bytes that the copies of one executor have in flight to the disk, and sets the
//! priority of their writes.
//!
//! The target of a move also serves clients, and a client's small durable write waits for all disk
//! requests that were queued before it. A rate limit does not bound that delay, because it allows
//! bursts: eight copies with eight chunks in flight each put 64 chunks ahead of the client. One or
//! two chunks already reach the bandwidth of a single disk, so the rest only adds latency.
//!
//! The gate is a semaphore that counts bytes, and whose limit the throttle can change at any time.
//! Each write holds a [`Permit`] while it is in flight. Three rules keep every copy moving:
//!
//! * An idle gate admits a write of any size. Otherwise a chunk above the limit would wait forever.
//! * Waiters are admitted in arrival order. Otherwise small writes could starve a large write.
//! * Only the first waiter is ever woken, so a waiter that leaves the queue must wake the next.
//!
//! The tests at the end of this file cover the limit and the order.

use crate::disk::{DiskFile, LowPriority, flush_file};
use crate::error::StorageError;
use glommio::io::DmaBuffer;
use narad_core::throttle::{DiskMeter, disk_request_bytes};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

/// An empty file that is synced to flush the disk's cache, or `None` if it could not be created.
type FlushFile = Option<Arc<File>>;

/// How far the writes of copies give way to the writes of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePriority {
    /// Writes start without regard to clients. Only the limit on bytes in flight applies.
    Normal,
    /// Each write lets the clients' writes go first, and the disk's cache is flushed as writes end.
    /// Several writes may be in flight, which a disk array needs to reach its bandwidth.
    Yielding,
    /// One write is in flight at a time, and the node's other copies neither read nor write
    /// meanwhile. The write is split into pieces of about the gate's limit. Each piece lets the
    /// clients' writes go first, and is flushed.
    Exclusive,
}

/// A limit on bytes in flight, shared by the stagings of one executor; see
/// [`Staging::set_gate`](super::Staging::set_gate).
#[derive(Debug)]
pub struct WriteGate {
    max_bytes: Cell<u64>,
    in_flight_bytes: Cell<u64>,
    last_ticket: Cell<u64>,
    /// The waiters by ticket number, which is their arrival order.
    waiting: RefCell<BTreeMap<u64, Waker>>,
    priority: Cell<WritePriority>,
    meter: Arc<DiskMeter>,
    /// Held during the flush after a yielding write. Each flush occupies a blocking thread, so only
    /// one may run at a time.
    flush_lock: futures::lock::Mutex<()>,
    /// Serialises the disk requests of this node's copies.
    copy_lock: Arc<Mutex<()>>,
    /// `None` until the first attempt to create the file.
    cache_flusher: RefCell<Option<FlushFile>>,
}

impl WriteGate {
    /// Creates a gate that allows `max_bytes` in flight, or a single larger write. Exclusive writes
    /// hold `copy_lock`. The size and duration of each successful write are recorded in `meter`.
    pub fn new(max_bytes: u64, copy_lock: Arc<Mutex<()>>, meter: Arc<DiskMeter>) -> Rc<Self> {
        Rc::new(Self {
            max_bytes: Cell::new(max_bytes),
            in_flight_bytes: Cell::new(0),
            last_ticket: Cell::new(0),
            waiting: RefCell::default(),
            priority: Cell::new(WritePriority::Normal),
            meter,
            flush_lock: Default::default(),
            copy_lock,
            cache_flusher: RefCell::default(),
        })
    }

    /// Changes the limit. Writes in flight are not affected.
    pub fn set_max_bytes(&self, max_bytes: u64) {
        let previous_max_bytes = self.max_bytes.replace(max_bytes);
        if max_bytes > previous_max_bytes {
            self.wake_first();
        }
    }

    /// Changes the priority of later writes.
    pub fn set_priority(&self, priority: WritePriority) {
        if self.priority.replace(priority) != priority {
            // The first waiter may have been held back only because writes were exclusive.
            self.wake_first();
        }
    }

    /// The bytes of all outstanding permits.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes.get()
    }

    fn has_room(&self, bytes: u64) -> bool {
        let in_flight_bytes = self.in_flight_bytes.get();
        if in_flight_bytes == 0 {
            // Ignore the limit, or a write that exceeds it could never start.
            return true;
        }
        if self.priority.get() == WritePriority::Exclusive {
            // A second write would only occupy a blocking thread while it waits for `copy_lock`.
            return false;
        }
        in_flight_bytes.saturating_add(bytes) <= self.max_bytes.get()
    }

    fn wake_first(&self) {
        if let Some((_, first)) = self.waiting.borrow().first_key_value() {
            first.wake_by_ref();
        }
    }

    /// The file for cache flushes, created in `dir` on first use.
    async fn cache_flusher(&self, dir: &Path) -> FlushFile {
        if let Some(flusher) = &*self.cache_flusher.borrow() {
            return flusher.clone();
        }

        // These flushes only shorten the clients' syncs. Durability does not depend on them, so the
        // copy continues after a failure. The failure is remembered to avoid a warning per write.
        let flusher = match flush_file(dir).await {
            Ok(file) => Some(Arc::new(file)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to create a scratch file for a move; the move continues, but may slow \
                     produces down"
                );
                None
            }
        };
        *self.cache_flusher.borrow_mut() = Some(flusher.clone());
        flusher
    }

    /// Waits for room for `bytes`. Dropping the future leaves the queue; dropping the permit
    /// releases the bytes.
    pub(super) fn acquire(self: &Rc<Self>, bytes: u64) -> impl Future<Output = Permit> + use<> {
        Acquire {
            gate: self.clone(),
            bytes,
            ticket: None,
        }
    }
}

/// The right to have `bytes` in flight. The bytes are released on drop, so a write that fails or is
/// cancelled cannot use up the gate's capacity.
#[derive(Debug)]
pub(super) struct Permit {
    gate: Rc<WriteGate>,
    bytes: u64,
}

impl Permit {
    /// Writes at the gate's priority, and releases the bytes.
    pub(super) async fn write(
        self,
        file: &DiskFile,
        buffer: Rc<DmaBuffer>,
        pos: u64,
    ) -> Result<(), StorageError> {
        let gate = &self.gate;
        let began = Instant::now();

        match gate.priority.get() {
            WritePriority::Normal => file.write(buffer, pos).await?,
            WritePriority::Yielding => {
                file.write_after_clients(buffer, pos).await?;

                // A client's sync waits for everything in the disk's cache, so flush the copy's
                // bytes before they pile up. If a flush is running, a later flush takes them.
                if let Some(_guard) = gate.flush_lock.try_lock()
                    && let Some(flusher) = gate.cache_flusher(file.dir()).await
                {
                    file.flush_with(flusher).await?;
                }
            }
            WritePriority::Exclusive => {
                let settings = LowPriority {
                    piece_bytes: disk_request_bytes(gate.max_bytes.get()),
                    copy_lock: gate.copy_lock.clone(),
                    flush_file: gate.cache_flusher(file.dir()).await,
                };
                file.write_low_priority(&buffer, pos, settings).await?;
            }
        }

        gate.meter.record(self.bytes, began.elapsed());
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let in_flight_bytes = &self.gate.in_flight_bytes;
        in_flight_bytes.set(in_flight_bytes.get() - self.bytes);
        self.gate.meter.end_request(self.bytes);
        self.gate.wake_first();
    }
}

/// The future of [`WriteGate::acquire`].
struct Acquire {
    gate: Rc<WriteGate>,
    bytes: u64,
    /// The key of this waiter in the queue, or `None` while it is not queued.
    ticket: Option<u64>,
}

impl Future for Acquire {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Permit> {
        let gate = self.gate.clone();
        let mut waiting = gate.waiting.borrow_mut();

        // A write that would fit still waits for its turn, so that it cannot starve a larger write.
        let is_first = match waiting.first_key_value() {
            Some((&first_ticket, _)) => self.ticket == Some(first_ticket),
            None => true,
        };
        if is_first && gate.has_room(self.bytes) {
            if let Some(ticket) = self.ticket.take() {
                waiting.remove(&ticket);
            }
            drop(waiting);
            gate.in_flight_bytes
                .set(gate.in_flight_bytes.get() + self.bytes);
            gate.meter.begin_request(self.bytes);

            // One released permit can make room for several waiters, but it wakes only the first.
            gate.wake_first();
            let bytes = self.bytes;
            return Poll::Ready(Permit { gate, bytes });
        }

        // A waiter that is polled again keeps its ticket, and thus its place in the queue.
        let ticket = *self.ticket.get_or_insert_with(|| {
            gate.last_ticket.set(gate.last_ticket.get() + 1);
            gate.last_ticket.get()
        });
        waiting.insert(ticket, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Acquire {
    fn drop(&mut self) {
        // The ticket of a cancelled waiter would block the queue forever. The waiter may also have
        // been woken already, so pass the wake-up on.
        if let Some(ticket) = self.ticket {
            self.gate.waiting.borrow_mut().remove(&ticket);
            self.gate.wake_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn no_more_than_the_bound_and_in_order() {
        let gate = WriteGate::new(10, Arc::default(), Arc::default());
        let first = gate.acquire(6).now_or_never().expect("there is room");
        let mut second = Box::pin(gate.acquire(6));
        let mut third = Box::pin(gate.acquire(1));
        assert!(second.as_mut().now_or_never().is_none());
        // The third would fit, but must not overtake the second.
        assert!(third.as_mut().now_or_never().is_none());
        drop(first);
        assert!(third.as_mut().now_or_never().is_none());
        let second = second.now_or_never().expect("its turn");
        let third = third.now_or_never().expect("its turn");
        assert_eq!(gate.in_flight_bytes(), 7);
        drop((second, third));
        assert_eq!(gate.in_flight_bytes(), 0);
    }

    #[test]
    fn one_write_may_be_larger_than_the_bound() {
        let gate = WriteGate::new(10, Arc::default(), Arc::default());
        let large = gate.acquire(100).now_or_never().expect("it is alone");
        assert!(gate.acquire(1).now_or_never().is_none());
        gate.set_max_bytes(101);
        assert!(gate.acquire(1).now_or_never().is_some());
        drop(large);
    }

    #[test]
    fn a_dropped_waiter_blocks_no_other() {
        let gate = WriteGate::new(10, Arc::default(), Arc::default());
        let first = gate.acquire(6).now_or_never().expect("there is room");
        let mut second = Box::pin(gate.acquire(6));
        assert!(second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(gate.acquire(1));
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
        assert!(gate.waiting.borrow().is_empty());
        drop(first);
    }
}
