//! The receipts of one connection: the capabilities whose release confirms that an answer with
//! leases has arrived.
//!
//! Some libraries never release a capability, so a receipt also ends when its leases have: when
//! they are settled over its connection, or their time is over. Leases that are settled elsewhere
//! are not seen here, and a bound covers them.
//!
//! Invariants: a receipt's leases are charged to the connection; only a receipt whose answer the
//! client has finished is given up for the bound; sweeping costs a constant for each lease that is
//! sent or settled, and one pass a second.

use super::guard::LeaseGuard;
use super::owners::SettleResults;
use narad_base::clock::mono_ms;
use narad_base::messages::{LeaseRef, Settle};
use narad_base::task;
use narad_core::budget::MEMORY_PER_CONNECTION_BYTES;
use narad_core::ids::MonoMs;
use narad_schema::client_capnp::receipt;
use narad_wire::limits::READ_MAX_BYTES;
use narad_wire::rpc::{ConnectionState, MemoryReservation, MemoryShare, Retire};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The most memory for one connection's receipts: 300,000 leases in batches, or 30,000 single ones.
const HELD_MAX_BYTES: u64 = 8 << 20;
/// What a connection's receipts may keep even when memory is short. All connections together leave
/// room for answers.
const HELD_MIN_BYTES: u64 = MEMORY_PER_CONNECTION_BYTES / 2;
/// The memory of a receipt without its leases.
const RECEIPT_BYTES: u64 = 256;
/// Shorter than the time after which a connection that holds scarce memory counts as stalled.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A lease that was settled, or extended until the given time.
type Change = (LeaseRef, Option<MonoMs>);

/// One connection's receipts that its client has not released.
pub struct Receipts {
    connection: ConnectionState,
    /// By serial number, so the oldest comes first.
    open: RefCell<BTreeMap<u64, Weak<Receipt>>>,
    next_serial: Cell<u64>,
    /// What happened to leases since the last sweep.
    changes: RefCell<Vec<Change>>,
    /// The memory that new receipts and changes may take before the next sweep.
    room_bytes: Cell<u64>,
    has_timer: Cell<bool>,
}

impl Receipts {
    pub fn new(connection: ConnectionState) -> Rc<Self> {
        Rc::new(Self {
            connection,
            open: RefCell::default(),
            next_serial: Cell::new(0),
            changes: RefCell::default(),
            room_bytes: Cell::new(HELD_MIN_BYTES),
            has_timer: Cell::new(false),
        })
    }

    /// A receipt for leases that a consume with this `visibility_ms` is about to send.
    pub fn issue(self: &Rc<Self>, guard: LeaseGuard, visibility_ms: u32) -> receipt::Client {
        let bytes = RECEIPT_BYTES + guard.memory_bytes();
        self.make_room(bytes);
        let receipt = Rc::new(Receipt {
            receipts: self.clone(),
            serial: self.next_serial.replace(self.next_serial.get() + 1),
            ends_at: Cell::new(mono_ms().plus_ms(guard.lease_ms(visibility_ms))),
            guard: RefCell::new(guard),
            memory: RefCell::new(self.connection.charge(MemoryShare::Answers, bytes)),
        });
        let entry = Rc::downgrade(&receipt);
        self.open.borrow_mut().insert(receipt.serial, entry);
        self.connection.receipt_sent();
        if !self.has_timer.replace(true) {
            task::spawn("sweeping receipts", sweep_regularly(Rc::downgrade(self)));
        }
        narad_wire::rpc::new_shared_client(receipt)
    }

    /// Notes the leases that a call on this connection has settled or extended.
    pub fn note(&self, how: Settle, leases: &[LeaseRef], results: &SettleResults) {
        if self.open.borrow().is_empty() {
            return;
        }
        let until = match how {
            Settle::Extend { visibility_ms } => Some(mono_ms().plus_ms(visibility_ms)),
            _ => None,
        };
        let taken = leases
            .iter()
            .zip(results)
            .filter(|(_, result)| result.is_ok());
        let changes = taken.map(|(lease, _)| (*lease, until));
        self.changes.borrow_mut().extend(changes);
        self.make_room((leases.len() * size_of::<Change>()) as u64);
    }

    fn make_room(&self, bytes: u64) {
        match self.room_bytes.get().checked_sub(bytes) {
            Some(left) => self.room_bytes.set(left),
            None => self.sweep(),
        }
    }

    /// Frees the leases that have ended, and gives up the oldest receipts if the rest is too much.
    fn sweep(&self) {
        let mut changes = self.changes.take();
        let now = mono_ms();
        // The sort is stable, so a lease's last change stays its last.
        changes.sort_by_key(|(lease, _)| sort_key(lease));

        let entries: Vec<_> = self.open.borrow().values().cloned().collect();
        let mut held_bytes = 0;
        let mut running = Vec::new();
        for entry in entries {
            let bytes = entry
                .upgrade()
                .map_or(0, |receipt| receipt.update(&changes, now));
            if bytes == 0 {
                // None of the receipt's leases is running any more.
                self.connection.retire_capability(entry, Retire::Now);
            } else {
                held_bytes += bytes;
                running.push((entry, bytes));
            }
        }

        let is_memory_short = self
            .connection
            .account()
            .is_some_and(|account| !account.admits(MemoryShare::Answers, READ_MAX_BYTES as u64));
        let limit_bytes = match is_memory_short {
            true => (held_bytes / 2).clamp(HELD_MIN_BYTES, HELD_MAX_BYTES),
            false => HELD_MAX_BYTES,
        };
        // The interval grows with what is held, so that many receipts are swept less often.
        self.room_bytes.set(HELD_MIN_BYTES.max(held_bytes / 8));

        for (entry, bytes) in running {
            if held_bytes <= limit_bytes {
                break;
            }
            held_bytes -= bytes;
            self.connection.retire_capability(entry, Retire::IfFinished);
        }
    }
}

async fn sweep_regularly(receipts: Weak<Receipts>) {
    loop {
        glommio::timer::sleep(SWEEP_EVERY).await;
        let Some(receipts) = receipts.upgrade() else {
            return;
        };
        if receipts.open.borrow().is_empty() {
            return receipts.has_timer.set(false);
        }
        receipts.sweep();
    }
}

const fn sort_key(lease: &LeaseRef) -> (u32, u64, u64) {
    (lease.partition.0, lease.offset.0, lease.nonce.0)
}

/// A capability that the caller holds until it has the answer. If the connection ends first, the
/// leases are given back.
struct Receipt {
    receipts: Rc<Receipts>,
    serial: u64,
    /// When the last of the leases expires.
    ends_at: Cell<MonoMs>,
    guard: RefCell<LeaseGuard>,
    memory: RefCell<MemoryReservation>,
}

impl Receipt {
    /// Forgets the leases that have ended, given the sorted changes. Returns the memory of the
    /// rest, or 0 if none is left.
    fn update(&self, changes: &[Change], now: MonoMs) -> u64 {
        let mut guard = self.guard.borrow_mut();
        if !changes.is_empty() {
            guard.retain(|lease| {
                // Only the last change of a lease counts.
                let end =
                    changes.partition_point(|(changed, _)| sort_key(changed) <= sort_key(lease));
                let last_change = changes[..end]
                    .last()
                    .filter(|(changed, _)| sort_key(changed) == sort_key(lease));
                match last_change {
                    None => true,
                    Some((_, Some(extended_until))) => {
                        self.ends_at.update(|ends_at| ends_at.max(*extended_until));
                        true
                    }
                    // The lease was settled.
                    Some((_, None)) => false,
                }
            });
        }

        if self.ends_at.get() <= now {
            guard.retain(|_| false);
        }

        let bytes = match guard.is_empty() {
            true => 0,
            false => RECEIPT_BYTES + guard.memory_bytes(),
        };
        self.memory.borrow_mut().resize(bytes);
        bytes
    }
}

impl receipt::Server for Receipt {}

impl Drop for Receipt {
    fn drop(&mut self) {
        let receipts = &self.receipts;
        let guard = self.guard.get_mut();
        if receipts.connection.was_left_unread() {
            guard.give_back(Settle::Undeliver);
        } else if receipts.connection.has_ended() {
            guard.abandon();
        }
        guard.retain(|_| false);
        receipts.connection.receipt_released();
        let mut open = receipts.open.borrow_mut();
        open.remove(&self.serial);
        if open.is_empty() {
            receipts.changes.take();
            receipts.room_bytes.set(HELD_MIN_BYTES);
        }
    }
}
