//! Fair scheduling: a shard serves its users, and each user's connections, by deficit round robin.
//!
//! A connection pays for its bytes, below TLS, and for its calls. Without credit it is not read. In
//! each round of the executor, one waiting connection of each user gets `QUANTUM_BYTES`. A quiet
//! connection has credit left, so it waits for one round at most.
//!
//! Invariants: a wait for credit is bounded and needs nothing of the peer, so a Cap'n Proto Finish
//! or Release message is only delayed.

use futures::future::select;
use futures::{AsyncRead, AsyncWrite};
use glommio::timer::{Timer, sleep};
use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify};

/// The bytes that a user may send per scheduling round: a fraction of a millisecond of work, but
/// well above a round's overhead.
const QUANTUM_BYTES: i64 = 256 << 10;
/// The credit charged per call in addition to its bytes, which limits a user to 64 calls per round.
const CALL_BYTES: usize = 4 << 10;
/// Most unsynced bytes per user while other users are producing too: one group commit.
const UNSYNCED_MAX_BYTES: u64 = narad_storage::limits::GROUP_BYTES as u64;
/// How long another user counts as an active producer after a call. Otherwise the disk queue would
/// refill between its calls.
const CONTENDED: Duration = Duration::from_secs(1);
/// The longest wait for the disk in a round. A stalled log must not keep the user's acks from being
/// read.
const DISK_WAIT: Duration = Duration::from_millis(100);

/// The least time that TLS handshakes get in a round.
const HANDSHAKES_MIN: Duration = Duration::from_millis(1);

thread_local! {
    /// The time budget that TLS handshakes have left in this scheduling round.
    static HANDSHAKES: Rc<Mutex<Duration>> = Rc::default();
    /// The number of produce requests that this shard has received.
    static PRODUCES: Cell<u64> = const { Cell::new(0) };
}

/// The scheduling state that the connections of one user share. A connection without a user has its
/// own.
pub struct PerUserSchedulingState {
    /// Held by one of the user's connections per scheduling round. The lock is fair, so connections
    /// take turns.
    round: Mutex<()>,
    /// Nodes are exempt from the limit on unsynced bytes: they pass on the records of many users.
    is_node: bool,
    unsynced_bytes: Cell<u64>,
    synced: Notify,
    /// The value that the shard's request counter [`PRODUCES`] would have if no other user had
    /// produced since the last check.
    known_produces: Cell<u64>,
    contended_until: Cell<Instant>,
}

impl PerUserSchedulingState {
    pub fn new(is_node: bool) -> Rc<Self> {
        Rc::new(Self {
            round: Mutex::new(()),
            is_node,
            unsynced_bytes: Cell::new(0),
            synced: Notify::new(),
            known_produces: Cell::new(PRODUCES.get()),
            contended_until: Cell::new(Instant::now()),
        })
    }

    fn crowds_the_disk(&self) -> bool {
        if self.is_node || self.unsynced_bytes.get() <= UNSYNCED_MAX_BYTES {
            return false;
        }
        let now = Instant::now();
        if self.known_produces.replace(PRODUCES.get()) != PRODUCES.get() {
            self.contended_until.set(now + CONTENDED);
        }
        now < self.contended_until.get()
    }

    async fn take_round(&self) {
        let _round = self.round.lock().await;
        next_round().await;
        let room = async {
            while self.crowds_the_disk() {
                self.synced.notified().await;
            }
        };
        select(pin!(room), pin!(sleep(DISK_WAIT))).await;
    }
}

/// Waits until the executor has polled for I/O. A plain yield does not ensure that while any task
/// is runnable.
pub(crate) async fn next_round() {
    // A timer that is due at its first poll does not wait.
    for us in (0..16).map(|doublings| 1 << doublings) {
        let mut timer = Timer::new(Duration::from_micros(us));
        if futures::poll!(&mut timer).is_pending() {
            futures::pending!();
            return;
        }
    }
}

/// Runs a TLS handshake under a time budget, since it has no user yet and costs much CPU. Per
/// round, all handshakes share as much time as other work took, so a burst of connections neither
/// blocks clients nor starves.
pub(crate) async fn throttled_tls_handshake<F: Future + Unpin>(mut work: F) -> F::Output {
    let shared = HANDSHAKES.with(Rc::clone);
    loop {
        let mut left = shared.lock().await;
        if left.is_zero() {
            let began = Instant::now();
            next_round().await;
            // Timers wake their tasks before sockets do.
            glommio::executor().yield_now().await;
            *left = began.elapsed().max(HANDSHAKES_MIN);
        }
        let began = Instant::now();
        let polled = futures::poll!(&mut work);
        *left = left.saturating_sub(began.elapsed());
        drop(left);
        match polled {
            Poll::Ready(output) => return output,
            Poll::Pending => futures::pending!(),
        }
    }
}

/// A guard that counts a produce's bytes as unsynced until it is dropped.
pub struct UnsyncedBytesGuard(Rc<PerUserSchedulingState>, u64);

impl Drop for UnsyncedBytesGuard {
    fn drop(&mut self) {
        let Self(user, bytes) = &*self;
        if user
            .unsynced_bytes
            .replace(user.unsynced_bytes.get() - bytes)
            > UNSYNCED_MAX_BYTES
        {
            user.synced.notify_waiters();
        }
    }
}

/// The scheduling credit of one connection. It is unlimited before login, when the limits for
/// unauthenticated clients apply.
#[derive(Default)]
pub struct ConnectionReadCredit {
    user: RefCell<Option<Rc<PerUserSchedulingState>>>,
    bytes: Cell<i64>,
    /// Set while the connection waits for credit.
    reader: RefCell<Option<Waker>>,
    /// Whether its TLS handshake has had a first turn, or it has turned out to need none.
    pub(crate) has_had_turn: Cell<bool>,
}

impl ConnectionReadCredit {
    pub(crate) fn assign_user(&self, user: Rc<PerUserSchedulingState>) {
        self.user.replace(Some(user));
    }

    fn pay(&self, bytes: usize) {
        self.bytes
            .update(|credit| credit.saturating_sub(bytes as i64));
    }

    pub fn charge_for_call(&self) {
        self.pay(CALL_BYTES);
    }

    /// Whether the connection is waiting for credit, rather than for its peer.
    pub(crate) fn is_waiting_for_credit(&self) -> bool {
        self.reader.borrow().is_some()
    }

    pub fn track_unsynced_bytes(&self, bytes: u64) -> Option<UnsyncedBytesGuard> {
        let user = self.user.borrow().clone()?;
        PRODUCES.set(PRODUCES.get() + 1);
        user.known_produces.update(|calls| calls + 1);
        user.unsynced_bytes.update(|sum| sum + bytes);
        Some(UnsyncedBytesGuard(user, bytes))
    }

    fn poll_credit(self: &Rc<Self>, cx: &Context<'_>) -> Poll<()> {
        let user = self.user.borrow();
        let Some(user) = user.as_ref().filter(|_| self.bytes.get() <= 0) else {
            return Poll::Ready(());
        };
        if self.reader.replace(Some(cx.waker().clone())).is_none() {
            // Wait in a separate task, because a reader that is never polled again would hold the
            // user's round lock.
            let credit = self.clone();
            let user = user.clone();
            crate::task::spawn("waiting for a turn", async move {
                while credit.bytes.get() <= 0 {
                    user.take_round().await;
                    credit.bytes.update(|bytes| bytes + QUANTUM_BYTES);
                }
                credit.reader.take().into_iter().for_each(Waker::wake);
            });
        }
        Poll::Pending
    }
}

/// A socket that is read only while its connection has fair-scheduling credit left.
pub struct CreditLimitedSocket<S>(pub(crate) S, pub(crate) Rc<ConnectionReadCredit>);

impl<S> CreditLimitedSocket<S> {
    fn paid(&self, moved: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        moved.map(|moved| moved.inspect(|bytes| self.1.pay(*bytes)))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CreditLimitedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.1.poll_credit(cx));
        let most = into.len().min(QUANTUM_BYTES as usize);
        let read = Pin::new(&mut self.0).poll_read(cx, &mut into[..most]);
        self.paid(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CreditLimitedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, from);
        self.paid(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, from);
        self.paid(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::AsyncReadExt;
    use glommio::LocalExecutor;

    fn credit(user: &Rc<PerUserSchedulingState>) -> Rc<ConnectionReadCredit> {
        let credit = Rc::<ConnectionReadCredit>::default();
        credit.assign_user(user.clone());
        credit
    }

    #[test]
    fn users_get_equal_shares_however_many_connections_they_have() {
        LocalExecutor::default().run(async {
            let loud = PerUserSchedulingState::new(false);
            let quiet = PerUserSchedulingState::new(false);
            let reads = Rc::new(RefCell::new([0; 5]));
            let read = async |at: usize, user, reads: Rc<RefCell<[u32; 5]>>| {
                let mut socket = CreditLimitedSocket(futures::io::repeat(0), credit(&user));
                let mut quantum = vec![0; QUANTUM_BYTES as usize];
                while reads.borrow().iter().sum::<u32>() < 800 {
                    socket.read_exact(&mut quantum).await.unwrap();
                    reads.borrow_mut()[at] += 1;
                }
            };

            let users = [&loud, &loud, &loud, &loud, &quiet].into_iter().enumerate();
            futures::future::join_all(
                users.map(|(at, user)| read(at, user.clone(), reads.clone())),
            )
            .await;

            let [loud @ .., quiet] = reads.take();
            assert!((300..500).contains(&quiet), "{loud:?} {quiet}");
            assert!(
                loud.iter().all(|count| count.abs_diff(loud[0]) <= 1),
                "{loud:?}"
            );
        });
    }

    #[test]
    fn the_disk_bounds_a_user_only_beside_another_and_never_a_node() {
        for is_node in [false, true] {
            let loud = PerUserSchedulingState::new(is_node);
            let [_most, more] =
                [UNSYNCED_MAX_BYTES, 1].map(|bytes| credit(&loud).track_unsynced_bytes(bytes));
            assert!(!loud.crowds_the_disk());
            credit(&PerUserSchedulingState::new(false)).track_unsynced_bytes(1);
            assert_eq!(loud.crowds_the_disk(), !is_node);
            drop(more);
            assert!(!loud.crowds_the_disk());
        }
    }

    #[test]
    fn a_socket_is_read_within_a_few_rounds_and_between_handshakes() {
        LocalExecutor::default().run(async {
            for is_handshake in [false, true] {
                let (mut near, mut far) = glommio::net::UnixStream::pair().unwrap();
                let mut read =
                    narad_wire::runtime::tasks::spawn(async move { far.read(&mut [0]).await });
                futures::AsyncWriteExt::write_all(&mut near, b"x")
                    .await
                    .unwrap();
                for _ in 0..4 {
                    match is_handshake {
                        true => {
                            HANDSHAKES.with(|left| *left.try_lock().unwrap() = Duration::ZERO);
                            throttled_tls_handshake(std::future::ready(())).await;
                        }
                        false => next_round().await,
                    }
                }
                assert!(futures::poll!(&mut read).is_ready());
            }
        });
    }
}
