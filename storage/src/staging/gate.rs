//! Limits the bytes that all copies of one executor have in flight to the disk, and sets their
//! priority.
//!
//! Invariants: only a single write may exceed the limit. Waiters are served in arrival order, and a
//! dropped waiter blocks no other. With [`WritePriority::Exclusive`] one piece is in flight at a
//! time, and none while the node's copies read.
//!
//! A small durable write waits for all requests queued before it. A rate limit does not bound that
//! delay: eight copies with eight chunks in flight each put 64 chunks ahead of it. One or two
//! chunks already reach the bandwidth of a single disk.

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

/// `None` if the file cannot be created.
type FlushFile = Option<Arc<File>>;

/// How the writes of copies treat those of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePriority {
    /// They take no notice.
    Normal,
    /// Several are in flight, for an array. Each lets the clients' writes go first, and the disk's
    /// cache is flushed as they end.
    Yielding,
    /// They yield too, in pieces as large as the limit. Each piece is flushed and excludes the
    /// node's other copies.
    Exclusive,
}

/// A limit on bytes in flight, shared by the stagings of one executor; see
/// [`Staging::set_gate`](super::Staging::set_gate).
#[derive(Debug)]
pub struct WriteGate {
    max_bytes: Cell<u64>,
    in_flight_bytes: Cell<u64>,
    last_ticket: Cell<u64>,
    waiting: RefCell<BTreeMap<u64, Waker>>,
    priority: Cell<WritePriority>,
    meter: Arc<DiskMeter>,
    /// Held during the flush of a yielding write, since each takes a blocking thread.
    flush_turn: futures::lock::Mutex<()>,
    /// Serialises the disk requests of this node's copies.
    copy_lock: Arc<Mutex<()>>,
    /// Synced to flush the disk's cache; created on first use.
    cache_flusher: RefCell<Option<FlushFile>>,
}

impl WriteGate {
    /// Allows `max_bytes` in flight, or one larger write. Exclusive writes hold `copy_lock`, and
    /// all are counted in `meter`.
    pub fn new(max_bytes: u64, copy_lock: Arc<Mutex<()>>, meter: Arc<DiskMeter>) -> Rc<Self> {
        Rc::new(Self {
            max_bytes: Cell::new(max_bytes),
            in_flight_bytes: Cell::new(0),
            last_ticket: Cell::new(0),
            waiting: RefCell::default(),
            priority: Cell::new(WritePriority::Normal),
            meter,
            flush_turn: Default::default(),
            copy_lock,
            cache_flusher: RefCell::default(),
        })
    }

    /// Changes the limit. Writes in flight are not affected.
    pub fn set_max_bytes(&self, max_bytes: u64) {
        if self.max_bytes.replace(max_bytes) < max_bytes {
            self.wake_first();
        }
    }

    /// Changes the priority of later writes.
    pub fn set_priority(&self, priority: WritePriority) {
        if self.priority.replace(priority) != priority {
            self.wake_first();
        }
    }

    /// The bytes of all outstanding permits.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes.get()
    }

    fn has_room(&self, bytes: u64) -> bool {
        let used = self.in_flight_bytes.get();
        // A second exclusive write would only occupy a blocking thread while it waits for the lock.
        let is_exclusive = self.priority.get() == WritePriority::Exclusive;
        let shares = !is_exclusive && used.saturating_add(bytes) <= self.max_bytes.get();
        used == 0 || shares
    }

    fn wake_first(&self) {
        if let Some((_, first)) = self.waiting.borrow().first_key_value() {
            first.wake_by_ref();
        }
    }

    /// The file for cache flushes, created in `dir` on first use.
    async fn cache_flusher(&self, dir: &Path) -> FlushFile {
        if let Some(known) = &*self.cache_flusher.borrow() {
            return known.clone();
        }
        let made = flush_file(dir).await;
        if let Err(error) = &made {
            tracing::warn!(%error, "calls wait for what copies leave in the disk's cache");
        }
        self.cache_flusher
            .borrow_mut()
            .insert(made.ok().map(Arc::new))
            .clone()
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

/// Counts bytes as in flight until dropped.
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

                // A write that ends during a flush is left to the next one.
                if let Some(_turn) = gate.flush_turn.try_lock()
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
        let used = &self.gate.in_flight_bytes;
        used.set(used.get() - self.bytes);
        self.gate.wake_first();
    }
}

struct Acquire {
    gate: Rc<WriteGate>,
    bytes: u64,
    ticket: Option<u64>,
}

impl Future for Acquire {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Permit> {
        let gate = self.gate.clone();
        let mut waiting = gate.waiting.borrow_mut();
        let first = waiting.first_key_value().map(|(ticket, _)| *ticket);
        if first.is_none_or(|first| self.ticket == Some(first)) && gate.has_room(self.bytes) {
            if let Some(ticket) = self.ticket.take() {
                waiting.remove(&ticket);
            }
            drop(waiting);
            gate.in_flight_bytes
                .set(gate.in_flight_bytes.get() + self.bytes);
            // The next waiter may fit as well.
            gate.wake_first();
            let bytes = self.bytes;
            return Poll::Ready(Permit { gate, bytes });
        }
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
