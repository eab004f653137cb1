//! One shard's part of the memory budget: whose account a connection is charged to, and what
//! happens when a share is short. [`narad_core::budget`] divides the budget and decides who gets
//! room.
//!
//! Invariants: a connection has the limits for unauthenticated clients until it is admitted; the
//! retry task runs only while something waits for memory; a connection is closed only if it stalls
//! while holding memory that others wait for, if it waits for memory and its client has left, or if
//! its user is deleted.

use crate::config::AccessControlMode;
use crate::context::NodeContext;
use crate::fair_scheduling::{ConnectionReadCredit, PerUserSchedulingState};
use crate::{caller::Caller, faults};
use glommio::timer::sleep;
use narad_core::access::{Operation, Principal};
use narad_core::budget::{MEMORY_PER_CONNECTION_BYTES, MemoryShares};
use narad_storage::memory::return_freed;
use narad_wire::error::WireFault;
use narad_wire::rpc::{ConnectionState, MemoryAccount, MemoryReservation, MemoryShare, Pool};
use nix::libc;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A connection has stalled if it transfers less than this in [`STALL`]. A reader on a slow link
/// transfers more.
const PROGRESS_BYTES: u64 = 256 << 10;
/// The window for detecting stalled connections. It outlasts a brief pause of the client's process.
const STALL: Duration = Duration::from_secs(2);
/// Pause before tasks that wait for memory retry. It grows with their number, which bounds their
/// cost.
const RETRY: Duration = Duration::from_millis(1);
const RETRY_PER_WAITER: Duration = Duration::from_micros(200);
/// Interval of resident memory checks while a share of the budget is used up.
const TRIM_EVERY: Duration = Duration::from_millis(50);
/// Interval of resident memory checks while there is no shortage.
const IDLE_TRIM_EVERY: Duration = Duration::from_secs(1);
/// Growth of the delivery state between two checks that indicates a growing backlog.
const PILING_BYTES: i64 = 2 << 20;
/// Minimum interval between log lines about a memory shortage.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// How long a deleted user's connections stay open, so that their calls fail with the reason.
const DELETED_GRACE: Duration = Duration::from_secs(10);

/// One connection's entry in its shard's memory accounting.
#[derive(Default)]
pub struct ConnectionMemorySlot {
    pub connection: ConnectionState,
    pub credit: Rc<ConnectionReadCredit>,
    /// The caller's identity, address and memory charge, once the connection is admitted.
    admitted: RefCell<Option<(Principal, SocketAddr, MemoryReservation)>>,
    /// Bytes that the connection had transferred at the last stall check, if it held memory then.
    progress_bytes: Cell<Option<u64>>,
    /// The descriptor of the client's socket.
    socket: Option<RawFd>,
    /// Whether the connection waited for memory at the last stall check, and its client had left.
    was_abandoned: Cell<bool>,
    /// The connection's descriptor is one of those that are kept for members and probes.
    pub is_in_reserve: Cell<bool>,
    /// Notified when the connection is to be closed.
    pub closing: Notify,
}

/// The memory account and scheduling state that a user's open connections share.
type User = (Weak<MemoryAccount>, Rc<PerUserSchedulingState>);

/// The same for a connection that holds them.
type Account = (Rc<MemoryAccount>, Rc<PerUserSchedulingState>);

/// One shard's memory budget, and the users and connections charged to it.
pub struct ShardMemory {
    pool: Rc<Pool>,
    users: RefCell<HashMap<String, User>>,
    memory_slots: RefCell<Vec<Weak<ConnectionMemorySlot>>>,
    /// This shard's last published memory usage, for each share of the budget and for the caches.
    published: [Cell<u64>; MemoryShare::ALL.len() + 1],
}

thread_local! {
    static MEMORY: OnceCell<Rc<ShardMemory>> = const { OnceCell::new() };
}

impl ShardMemory {
    /// The memory of the calling shard. Its first use sets it up.
    pub fn for_current_shard(ctx: &Arc<NodeContext>) -> Rc<Self> {
        MEMORY.with(|memory| memory.get_or_init(|| Self::start(ctx)).clone())
    }

    fn start(ctx: &Arc<NodeContext>) -> Rc<Self> {
        let config = &ctx.config;
        let mut shares = MemoryShares::from_budget(config.memory_bytes, config.shards);
        let descriptors = crate::process::files::shared_descriptors() / u64::from(config.shards);
        shares.connections = shares
            .connections
            .min(descriptors * MEMORY_PER_CONNECTION_BYTES);
        narad_storage::limit_caches(shares.caches);

        let memory = Rc::new(Self {
            pool: Pool::new(shares),
            users: RefCell::default(),
            memory_slots: RefCell::default(),
            published: Default::default(),
        });

        let metrics = &ctx.metrics.memory;
        // The gauge is 0 only for the first shard, so the node warns once.
        if metrics.budget_bytes.set(config.memory_bytes as i64) == 0 {
            crate::process::memory::warn_if_budget_too_large(config.memory_bytes);
        }
        let pool_limits = MemoryShare::ALL.map(|(share, name)| (name, memory.pool.limit(share)));
        let shard_limits = pool_limits.into_iter().chain([("caches", shares.caches)]);
        let node_limits =
            shard_limits.map(|(name, bytes)| (name, bytes * u64::from(config.shards)));
        for (name, bytes) in node_limits.chain([("delivery", shares.delivery)]) {
            metrics
                .limit_bytes
                .get_or_create(&[("share", name)])
                .set(bytes as i64);
            // Export the counter at zero, so that alerts see its first increase.
            metrics
                .shortages
                .get_or_create(&[("share", name)])
                .inc_by(0);
        }

        crate::task::spawn("keeping the shares", memory.clone().keep(ctx.clone()));
        crate::task::spawn("returning freed memory", Self::trim(ctx.clone()));
        crate::task::spawn(
            "following the users",
            memory.clone().close_deleted(ctx.clone()),
        );
        memory
    }

    /// Registers a new connection. The node's own callers have no socket.
    pub fn register_connection(&self, socket: Option<RawFd>) -> Rc<ConnectionMemorySlot> {
        let memory_slot = Rc::new(ConnectionMemorySlot {
            socket,
            ..ConnectionMemorySlot::default()
        });
        let mut memory_slots = self.memory_slots.borrow_mut();
        if memory_slots.len() == memory_slots.capacity() {
            memory_slots.retain(|memory_slot| memory_slot.strong_count() > 0);
            let len = memory_slots.len();
            memory_slots.reserve(len);
        }
        memory_slots.push(Rc::downgrade(&memory_slot));
        memory_slot
    }

    fn memory_slots(&self) -> Vec<Rc<ConnectionMemorySlot>> {
        self.memory_slots
            .borrow()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// A user's connections share an account. Any other connection has its own, so that a node's
    /// moves do not wait for the calls that it forwards.
    fn account_of(&self, ctx: &NodeContext, who: &Principal) -> Account {
        let (account, scheduling) = self.find_or_create_account(who);
        let is_operator = ctx
            .applied_metadata()
            .authorize(who, Operation::Order, "")
            .is_ok();
        account.is_privileged.set(is_operator);
        (account, scheduling)
    }

    fn find_or_create_account(&self, who: &Principal) -> Account {
        let mut users = self.users.borrow_mut();
        if let Some((account, scheduling)) = who.user().and_then(|name| users.get(name))
            && let Some(account) = account.upgrade()
        {
            return (account, scheduling.clone());
        }
        let account = MemoryAccount::new(&self.pool);
        let scheduling = PerUserSchedulingState::new(matches!(who, Principal::Node(_)));
        if let Some(name) = who.user() {
            users.retain(|_, (account, _)| account.strong_count() > 0);
            users.insert(
                name.to_owned(),
                (Rc::downgrade(&account), scheduling.clone()),
            );
        }
        (account, scheduling)
    }

    /// Charges a connection to its caller, which lifts the bounds for unauthenticated clients.
    ///
    /// # Errors
    /// `busy` when the caller has too many connections already.
    pub fn charge_connection_to_caller(
        &self,
        ctx: &NodeContext,
        memory_slot: &ConnectionMemorySlot,
        caller: &Caller,
    ) -> Result<(), WireFault> {
        if memory_slot.is_in_reserve.get() && !matches!(caller.who, Principal::Node(_)) {
            return Err(faults::out_of_descriptors());
        }
        let user = self.account_of(ctx, &caller.who);
        if !(user.0).admits(MemoryShare::Connections, MEMORY_PER_CONNECTION_BYTES) {
            user.0.note_shortage(MemoryShare::Connections);
            return Err(
                faults::node_overloaded("the caller's share of this node's connections")
                    .hint("use fewer connections"),
            );
        }
        memory_slot.admit(user, caller.who.clone(), caller.from);
        Ok(())
    }

    /// Charges a connection that must not be refused: a member's, or one that another shard had
    /// admitted.
    pub fn admit_regardless(
        &self,
        ctx: &NodeContext,
        memory_slot: &Rc<ConnectionMemorySlot>,
        who: Principal,
        from: SocketAddr,
    ) {
        memory_slot.admit(self.account_of(ctx, &who), who, from);
        memory_slot.close_if_login_ended(ctx);
    }

    /// Charges memory for the shard's own work, whether or not there is room.
    #[must_use]
    pub fn charge(&self, share: MemoryShare, bytes: u64) -> MemoryReservation {
        MemoryAccount::new(&self.pool).charge(share, bytes)
    }

    /// The use of the fullest share of this shard's memory.
    pub fn fullest_share_percent(&self) -> u64 {
        let percent = |(share, _)| 100 * self.pool.used(share) / self.pool.limit(share).max(1);
        MemoryShare::ALL.map(percent).into_iter().fold(0, u64::max)
    }

    /// The bytes that this shard's requests hold, if that is over half of their share.
    pub fn request_bytes_if_short(&self) -> Option<u64> {
        let used_bytes = self.pool.used(MemoryShare::Requests);
        (used_bytes > self.pool.limit(MemoryShare::Requests) / 2).then_some(used_bytes)
    }

    /// The size of this shard's share for connections.
    pub fn connections_bytes(&self) -> u64 {
        self.pool.limit(MemoryShare::Connections)
    }

    /// Updates the memory usage gauges with this shard's current usage.
    pub fn publish_metrics(&self, ctx: &NodeContext) {
        let gauges = &ctx.metrics.memory;
        let of_pool = MemoryShare::ALL.map(|(share, name)| (name, self.pool.used(share)));
        let all = of_pool
            .into_iter()
            .chain([("caches", narad_storage::cached_bytes())]);
        for ((name, bytes), published) in all.zip(&self.published) {
            let grown = bytes as i64 - published.replace(bytes) as i64;
            gauges
                .used_bytes
                .get_or_create(&[("share", name)])
                .inc_by(grown);
        }
        gauges
            .used_bytes
            .get_or_create(&[("share", "delivery")])
            .set(gauges.delivery_bytes.get());
    }

    /// Returns freed memory to the system, which an idle allocator does not do by itself.
    async fn trim(ctx: Arc<NodeContext>) {
        let mut before = 0;
        loop {
            sleep(IDLE_TRIM_EVERY).await;
            let delivery = ctx.metrics.memory.delivery_bytes.get();
            // A growing backlog's state is long-lived, and cannot reuse the pages of freed request
            // buffers.
            let piles_up = delivery - std::mem::replace(&mut before, delivery) > PILING_BYTES;
            return_freed(piles_up || is_near_budget(&ctx));
        }
    }

    /// During a memory shortage: wakes waiting tasks, logs the shortage, and closes stalled and
    /// abandoned connections.
    async fn keep(self: Rc<Self>, ctx: Arc<NodeContext>) {
        let mut stall_check_at = None::<Instant>;
        let mut logged_at = [None::<Instant>; MemoryShare::ALL.len()];
        let mut trimmed_at = Instant::now();
        loop {
            self.pool.short.notified().await;
            if trimmed_at.elapsed() >= TRIM_EVERY {
                return_freed(is_near_budget(&ctx));
                trimmed_at = Instant::now();
            }

            sleep(RETRY + RETRY_PER_WAITER * self.pool.waiters.take()).await;

            for (share, name) in MemoryShare::ALL {
                let count = self.pool.take_shortages(share);
                ctx.metrics
                    .memory
                    .shortages
                    .get_or_create(&[("share", name)])
                    .inc_by(count);
                let logged_at = &mut logged_at[share as usize];
                if count > 0 && logged_at.is_none_or(|at| at.elapsed() > LOG_EVERY) {
                    *logged_at = Some(Instant::now());
                    self.log_shortage(share, name);
                }
            }

            let since_check = stall_check_at.map(|at| at.elapsed());
            if since_check.is_none_or(|elapsed| elapsed >= STALL) {
                // After a gap in the checks, because the shortage or this shard paused, the
                // progress samples are stale.
                let was_watched = since_check.is_some_and(|elapsed| elapsed < 2 * STALL);
                self.close_abandoned();
                self.close_stalled(&ctx, was_watched);
                stall_check_at = Some(Instant::now());
            }

            self.pool.retry.notify_waiters();
        }
    }

    fn log_shortage(&self, share: MemoryShare, name: &str) {
        let held = |memory_slot: &Rc<ConnectionMemorySlot>| {
            memory_slot
                .connection
                .account()
                .map_or(0, |account| account.held(share))
        };
        let largest = self.memory_slots().into_iter().max_by_key(held);
        let holder = largest.as_deref().map(ConnectionMemorySlot::describe);
        let used_bytes = self.pool.used(share);
        let limit_bytes = self.pool.limit(share);
        tracing::warn!(
            share = name,
            used_bytes,
            limit_bytes,
            holder,
            "a share of the memory is short: the connections that hold most of it wait, or their \
             calls fail with busy"
        );
    }

    /// Closes the connections that wait for memory although their clients have left. That takes two
    /// checks, because some HTTP clients close their side after the request, and still read.
    fn close_abandoned(&self) {
        for memory_slot in self.memory_slots() {
            let is_abandoned =
                memory_slot.connection.is_waiting_for_memory() && memory_slot.has_hung_up();
            if memory_slot.was_abandoned.replace(is_abandoned) && is_abandoned {
                memory_slot.closing.notify_one();
            }
        }
    }

    /// Closes stalled connections, those with the most memory first, until only a fifth of their
    /// share is used. With more, the largest reservations would wait for ever.
    fn close_stalled(&self, ctx: &NodeContext, was_watched: bool) {
        const HELD: [MemoryShare; 2] = [MemoryShare::Requests, MemoryShare::Answers];
        // A connection has stalled if it held memory at two checks in a row, and moved few bytes in
        // between.
        let mut stalled = self.memory_slots();
        stalled.retain(|memory_slot| {
            let holds_memory = !memory_slot.credit.is_waiting_for_credit()
                && HELD.iter().any(|share| {
                    memory_slot.connection.held_bytes(*share) > MEMORY_PER_CONNECTION_BYTES
                });
            let progress_bytes = memory_slot.connection.progress_bytes();
            let previous_bytes = memory_slot
                .progress_bytes
                .replace(holds_memory.then_some(progress_bytes));
            was_watched
                && holds_memory
                && previous_bytes
                    .is_some_and(|previous_bytes| progress_bytes - previous_bytes < PROGRESS_BYTES)
        });

        for share in HELD {
            let mut excess = self
                .pool
                .used(share)
                .saturating_sub(self.pool.limit(share) / 5);
            stalled.sort_by_key(|memory_slot| {
                std::cmp::Reverse(memory_slot.connection.held_bytes(share))
            });

            for memory_slot in &stalled {
                let held_bytes = memory_slot.connection.held_bytes(share);
                if excess == 0 || held_bytes <= MEMORY_PER_CONNECTION_BYTES {
                    break;
                }

                excess = excess.saturating_sub(held_bytes);
                tracing::warn!(
                    holder = memory_slot.describe(),
                    ?share,
                    held_bytes,
                    "closing a stalled connection, because others wait for its memory"
                );
                ctx.metrics.memory.closed_connections.inc();
                memory_slot.closing.notify_one();
            }
        }
    }

    /// Closes the connections whose login is no longer valid, as when their user is deleted.
    async fn close_deleted(self: Rc<Self>, ctx: Arc<NodeContext>) {
        let mut meta = ctx.meta.clone();
        if ctx.config.security.access != AccessControlMode::Required {
            return;
        }

        let mut access = ctx.applied_metadata().access.clone();
        loop {
            if meta
                .wait_for(|state| !Arc::ptr_eq(&state.access, &access))
                .await
                .is_err()
            {
                return;
            }

            // The creation of a topic is recorded here too, and ends no login.
            let previous = std::mem::replace(&mut access, ctx.applied_metadata().access.clone());
            if previous.users == access.users && previous.retired == access.retired {
                continue;
            }

            for memory_slot in self.memory_slots() {
                memory_slot.close_if_login_ended(&ctx);
            }
        }
    }
}

/// Whether resident memory is close to the budget. The allocator should then stop caching freed
/// memory.
fn is_near_budget(ctx: &NodeContext) -> bool {
    crate::process::memory::resident_bytes() > Some(ctx.config.memory_bytes / 4 * 3)
}

impl ConnectionMemorySlot {
    pub fn is_admitted(&self) -> bool {
        self.admitted.borrow().is_some()
    }

    /// Whether the client has closed its side, also if the bytes before that are unread.
    pub fn has_hung_up(&self) -> bool {
        let Some(fd) = self.socket else {
            return false;
        };

        let mut watched = libc::pollfd {
            fd,
            events: libc::POLLRDHUP,
            revents: 0,
        };
        // SAFETY: the kernel reads and writes the one entry. A descriptor that was closed
        // meanwhile only gives a wrong answer about a connection that has ended.
        unsafe { libc::poll(&raw mut watched, 1, 0) == 1 }
    }

    /// The caller whose account pays for the connection, once it is admitted.
    pub fn charged_to(&self) -> Option<Principal> {
        Some(self.admitted.borrow().as_ref()?.0.clone())
    }

    fn admit(&self, (account, scheduling): Account, who: Principal, from: SocketAddr) {
        let charge = account.charge(MemoryShare::Connections, MEMORY_PER_CONNECTION_BYTES);
        self.admitted.replace(Some((who, from, charge)));
        self.connection.charge_to(account);
        self.credit.assign_user(scheduling);
        self.connection.set_unauthenticated_byte_limit(None);
    }

    fn close_if_login_ended(self: &Rc<Self>, ctx: &NodeContext) {
        let has_ended = |who: Principal| {
            who.user().is_some()
                && ctx
                    .applied_metadata()
                    .authorize(&who, Operation::Look, "")
                    .is_err()
        };
        if ctx.config.security.access != AccessControlMode::Required
            || !self.charged_to().is_some_and(has_ended)
        {
            return;
        }

        // Revoke the connection's admission. A new login, or a call of another session on it,
        // restores that.
        self.admitted.take();
        let slot = Rc::downgrade(self);
        crate::task::spawn("closing a deleted user's connection", async move {
            sleep(DELETED_GRACE).await;
            if let Some(slot) = slot.upgrade().filter(|slot| !slot.is_admitted()) {
                slot.closing.notify_one();
            }
        });
    }

    fn describe(&self) -> String {
        let admitted = self.admitted.borrow();
        admitted
            .as_ref()
            .map_or_else(String::new, |(who, from, _)| format!("{who} at {from}"))
    }
}
