//! Moves a client's connection to the shard of its topic, and back. [`narad_core::affinity`]
//! decides when and where.
//!
//! A connection moves at rest, with its socket, its TLS session and its logins. Each protocol adds
//! its own state.
//!
//! Invariants: a move is no disconnect, so it gives back no lease; the target has granted room
//! first; a stopping node waits for a connection in transit, and a login that ends meanwhile is
//! found on arrival.

use super::{Frontend, Session};
use crate::limits::SHARD_LOAD_TICK_MS;
use futures::future::{join, select};
use narad_base::accept::{self, AcceptedStream};
use narad_base::caller::Caller;
use narad_base::clock::mono_ms;
use narad_base::process::files::{self, CountedConnection};
use narad_base::task;
use narad_core::access::Principal;
use narad_core::affinity::{ConnectionAffinity, Host, ShardLoad};
use narad_core::budget::MEMORY_PER_CONNECTION_BYTES;
use narad_core::ids::{PartitionIndex, PartitionKey, ShardIndex, TopicId};
use narad_shard::sleep_ms;
use narad_wire::tls::rustls;
use nix::time::ClockId;
use std::cell::{Cell, RefCell};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// Resumes a connection on the shard that runs it.
type Arrival = Box<dyn FnOnce(Frontend) + Send>;

/// The connections that are on their way to one shard. Its quota and its guests elsewhere bound
/// them.
pub(crate) struct Arrivals(mpsc::UnboundedReceiver<Arrival>);

/// What a shard offers to the connections of other shards.
struct ShardHost {
    arrivals: mpsc::UnboundedSender<Arrival>,
    guests: AtomicU32,
    /// What is left of its [`GuestQuota`](narad_core::affinity::GuestQuota).
    take: AtomicU32,
    send_back: AtomicU32,
}

/// All shards of a node, as hosts of connections.
#[derive(Clone)]
pub(crate) struct Hosts(Arc<[ShardHost]>);

impl Hosts {
    pub(crate) fn new(shards: u32) -> (Self, Vec<Arrivals>) {
        let host = |_| {
            let (arrivals, receiver) = mpsc::unbounded_channel();
            let host = ShardHost {
                arrivals,
                guests: 0.into(),
                take: 0.into(),
                send_back: 0.into(),
            };
            (host, Arrivals(receiver))
        };
        let (hosts, arrivals): (Vec<_>, _) = (0..shards).map(host).unzip();
        (Self(hosts.into()), arrivals)
    }

    fn of(&self, shard: ShardIndex) -> &ShardHost {
        &self.0[shard.0 as usize]
    }
}

fn take_one(quota: &AtomicU32) -> bool {
    quota
        .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
        .is_ok()
}

/// Counts a connection as a guest of `host`, until it is dropped.
struct Guest {
    hosts: Hosts,
    host: ShardIndex,
    accepted_by: ShardIndex,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.hosts.of(self.host).guests.fetch_sub(1, Relaxed);
    }
}

/// Where a connection's work is, and whose guest it is.
#[derive(Default)]
pub(super) struct Placement {
    affinity: RefCell<ConnectionAffinity>,
    /// The partition of its latest produce.
    produced_to: Cell<Option<PartitionKey>>,
    guest: RefCell<Option<Guest>>,
}

impl Placement {
    pub(super) fn has_moved(&self) -> bool {
        self.affinity.borrow().has_moved()
    }
}

/// Where a connection would be better off.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    Host(ShardIndex),
    /// The shard that accepted it.
    Back(ShardIndex),
}

/// A connection that has room on another shard, without its stream.
pub(crate) struct Departure {
    hosts: Hosts,
    to: ShardIndex,
    socket: OwnedFd,
    caller: Caller,
    charged_to: Principal,
    failed_logins: u32,
    placement: Placement,
    /// Shutdown waits until this is dropped.
    goodbye: watch::Receiver<bool>,
}

impl Session {
    /// Notes a produce or a consume, and a partition that had its records.
    pub(super) fn note_call(&self, topic: TopicId, partition: Option<PartitionIndex>) {
        if self.ctx().config.move_connections {
            let key = partition.map(|partition| PartitionKey { topic, partition });
            let owner = key.map(|key| self.shard().shard_of(key));
            let is_alone = !self.connection.has_concurrent_calls();
            self.placement
                .affinity
                .borrow_mut()
                .note_call(topic, owner, is_alone);
        }
    }

    pub(super) fn note_produce(&self, topic: TopicId, partition: Option<PartitionIndex>) {
        let key = partition.map(|partition| PartitionKey { topic, partition });
        self.placement.produced_to.set(key);
        self.note_call(topic, partition);
    }

    /// Whether and where this connection should move. Call it at rest.
    pub(crate) fn review_placement(&self) -> Option<Destination> {
        let mut affinity = self.placement.affinity.borrow_mut();
        let shard = self.shard();
        if !affinity.begin_review(mono_ms) {
            return None;
        }
        let hosts = &self.frontend.hosts;
        if let Some(guest) = &*self.placement.guest.borrow()
            && hosts.of(shard.index).send_back.load(Relaxed) > 0
        {
            return Some(Destination::Back(guest.accepted_by));
        }
        let topic = affinity.topic()?;
        let shards = shard.shards_with_partitions(topic);
        let candidates = shards.into_iter().map(|shard| Host {
            shard,
            guests: hosts.of(shard).guests.load(Relaxed),
            has_room: hosts.of(shard).take.load(Relaxed) > 0,
        });
        affinity
            .choose_host(shard.index, candidates)
            .map(Destination::Host)
    }

    /// Takes room at the destination. `None` means that the connection stays. `socket` must be
    /// open.
    pub(crate) fn depart(&self, destination: Destination, socket: RawFd) -> Option<Departure> {
        let hosts = &self.frontend.hosts;
        let shard = self.shard();
        let (to, quota) = match destination {
            Destination::Host(to) => (to, &hosts.of(to).take),
            Destination::Back(to) => (to, &hosts.of(shard.index).send_back),
        };

        let charged_to = self.memory_slot.charged_to()?;
        let goodbye = shard.ctx.close_connections.subscribe();
        if shard.ctx.closing.load(Relaxed) || !take_one(quota) {
            return None;
        }

        // SAFETY: the caller's stream keeps the descriptor open. The duplicate outlives that stream
        // and its poll.
        let socket = unsafe { BorrowedFd::borrow_raw(socket) };
        let socket = socket.try_clone_to_owned().ok()?;
        if files::is_in_descriptor_reserve(&socket) {
            return None;
        }

        // A connection is a guest on every shard but the one that accepted it.
        let placement = &self.placement;
        let accepted_by = placement
            .guest
            .take()
            .map_or(shard.index, |guest| guest.accepted_by);
        let guest = (to != accepted_by).then(|| {
            hosts.of(to).guests.fetch_add(1, Relaxed);
            Guest {
                hosts: hosts.clone(),
                host: to,
                accepted_by,
            }
        });

        placement.affinity.borrow_mut().note_move(mono_ms());
        if let Some(key) = placement.produced_to.get() {
            shard.note_producer_left(key.topic);
        }

        Some(Departure {
            hosts: hosts.clone(),
            to,
            socket,
            caller: self.caller.clone(),
            charged_to,
            failed_logins: self.attempts.get(),
            placement: Placement {
                affinity: placement.affinity.clone(),
                produced_to: placement.produced_to.clone(),
                guest: guest.into(),
            },
            goodbye,
        })
    }

    /// The login of the session at this address, if it is one of this connection's.
    pub(crate) fn login_at(&self, address: usize) -> Option<Principal> {
        let sessions = self.sessions.borrow();
        let session = sessions
            .iter()
            .find(|session| session.as_ptr().addr() == address)?;
        Some(session.upgrade()?.caller.who.clone())
    }

    /// The session of a login that this connection has made on another shard.
    pub(crate) fn resume_session(&self, who: Principal) -> Self {
        let mut session = self.clone();
        session.caller.who = who;
        session
    }
}

impl Departure {
    /// Closes the stream's descriptor here, and lets `serve` go on with the connection on its new
    /// shard.
    pub(crate) fn send<F: Future<Output = ()> + 'static>(
        self,
        stream: AcceptedStream,
        serve: impl FnOnce(Session, AcceptedStream, RawFd) -> F + Send + 'static,
    ) {
        let (_, tls) = stream.into_socket_and_session();
        let hosts = self.hosts.clone();
        let to = self.to;
        let arrive = move |frontend| {
            task::spawn("a connection", self.arrive(frontend, tls, serve));
        };
        // A shard that has stopped drops the socket, as it has dropped its own.
        let _ = hosts.of(to).arrivals.send(Box::new(arrive));
    }

    /// Resumes a moved connection on the calling shard, and serves it.
    async fn arrive<F: Future<Output = ()>>(
        self,
        frontend: Frontend,
        tls: Option<rustls::Connection>,
        serve: impl FnOnce(Session, AcceptedStream, RawFd) -> F,
    ) {
        let _connection_guard = CountedConnection::begin();
        let shard = frontend.router.shard.clone();
        let memory_slot = shard
            .memory
            .register_connection(Some(self.socket.as_raw_fd()));
        shard
            .memory
            .admit_regardless(&shard.ctx, &memory_slot, self.charged_to, self.caller.from);

        let resumed =
            accept::resume_stream(&shard.ctx, self.socket, tls, memory_slot.credit.clone());
        let (stream, socket) = match resumed.await {
            Ok(resumed) => resumed,
            Err(error) => return tracing::debug!(%error, "a connection ended as it moved"),
        };

        shard.ctx.metrics.moved_connections.inc();
        if let Some(key) = self.placement.produced_to.get() {
            shard.note_producer_arrived(key);
        }

        let mut session = Session::new(frontend, self.caller, memory_slot.clone());
        session.attempts.set(self.failed_logins);
        session.placement = Rc::new(self.placement);

        let mut serving = pin!(serve(session, stream, socket));
        // From its first poll on, the connection itself delays a shutdown.
        if futures::poll!(&mut serving).is_pending() {
            drop(self.goodbye);
            select(serving, pin!(memory_slot.closing.notified())).await;
        }
    }
}

fn thread_cpu_time() -> Duration {
    let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map_or(Duration::ZERO, Duration::from)
}

/// Resumes the connections that move to the calling shard, and renews its quota, until the future
/// is dropped.
pub(crate) async fn host_connections(frontend: Frontend, Arrivals(mut arrivals): Arrivals) {
    let shard = &frontend.router.shard;
    if !shard.ctx.config.move_connections {
        return;
    }

    let resume_arrivals = async {
        while let Some(arrive) = arrivals.recv().await {
            arrive(frontend.clone());
        }
    };

    let host = frontend.hosts.of(shard.index);
    let renew_quota = async {
        loop {
            let started_at = Instant::now();
            let cpu_time_before = thread_cpu_time();
            sleep_ms(SHARD_LOAD_TICK_MS).await;
            let busy_time = thread_cpu_time().saturating_sub(cpu_time_before);

            let load = ShardLoad {
                busy_percent: (100.0 * busy_time.div_duration_f64(started_at.elapsed())) as u64,
                memory_percent: shard.memory.fullest_share_percent(),
                connections_max: shard.memory.connections_bytes() / MEMORY_PER_CONNECTION_BYTES,
                guests: host.guests.load(Relaxed),
            };
            let quota = load.guest_quota();
            host.take.store(quota.take, Relaxed);
            host.send_back.store(quota.send_back, Relaxed);
        }
    };

    join(resume_arrivals, renew_quota).await;
}
