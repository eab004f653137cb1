//! New connections: the accept loop, the TLS handshake, and the bounds for unauthenticated clients.
//!
//! Where TLS or a login is required, a client is unauthenticated (a "stranger") until it has
//! completed them. A client that exceeds its share of connections is treated the same, and so is an
//! [account](crate::security::accounts) that the node does not serve. Such connections have a small
//! byte limit and a short deadline, and one is closed when there are too many. That is one which
//! has cost nothing yet, if there are enough of those, so that the handshakes of a storm of
//! connections can end.
//!
//! A connection that finds no descriptor but in the [reserve](crate::process::files) stays a
//! stranger unless it is a member's. That is enough for a probe, and a client's calls are answered
//! `busy`.

mod send_batching;

use crate::caller::Caller;
use crate::context::NodeContext;
use crate::fair_scheduling::{
    ConnectionReadCredit, CreditLimitedSocket, next_round, throttled_tls_handshake,
};
use crate::memory::{ConnectionMemorySlot, ShardMemory};
use crate::process::files::{self, CountedConnection};
use crate::security::audit;
use crate::task;
use futures::future::select;
use futures::{AsyncRead, AsyncWrite, AsyncWriteExt};
use glommio::net::{TcpListener, TcpStream};
use glommio::timer::sleep;
use narad_core::access::Principal;
use narad_core::access::accounts::Verdict;
use narad_wire::error::WireError;
use narad_wire::rpc::ConnectionState;
use narad_wire::runtime::{Socket, tasks};
use narad_wire::tls::{Stream, rustls, starts_handshake};
use send_batching::BatchedSocket;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::LocalKey;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause after a failed accept, which usually means that descriptors are used up.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause after accepting a connection into the reserve. The one that it has displaced closes
/// meanwhile, and a member gets time to name itself before a flood displaces it too.
const RESERVE_PAUSE: Duration = Duration::from_millis(1);
/// Most unauthenticated connections per executor, so that they cannot crowd out authenticated ones.
const STRANGERS_MAX: usize = 512;
/// Strangers that have had no turn keep one in so many places. Otherwise handshakes that never end
/// could leave a newcomer no time for its first.
const NEWCOMERS_ONE_IN: usize = 4;
/// Connections that are accepted before the executor looks for input again. A full backlog would
/// displace every newcomer before its first bytes were read.
const ACCEPTS_IN_ROUND: u64 = 32;
// A newcomer needs a round for each look at its first bytes.
const _: () = assert!(4 * ACCEPTS_IN_ROUND as usize <= STRANGERS_MAX / NEWCOMERS_ONE_IN);
/// Timeout for the TLS handshake and login. It allows for a full password-hashing queue.
const STRANGER_TIME: Duration = Duration::from_secs(10);
/// Most message bytes that a client may send before it logs in.
const STRANGER_BYTES: usize = 64 << 10;
/// How long input is discarded before a close. Unread input would reset the connection and could
/// lose the answer.
const LINGER: Duration = Duration::from_millis(500);

/// The stream of an accepted connection, after the TLS handshake if there is one.
pub type AcceptedStream = Stream<CreditLimitedSocket<BatchedSocket<Socket>>>;

/// A connection that has just been accepted, and the verdict on the account at its other end.
pub struct NewConnection {
    pub stream: TcpStream,
    from: SocketAddr,
    verdict: Verdict,
}

impl NewConnection {
    /// Judges the account at once, because a socket has no owner after its client has closed it.
    /// `server` is the listener's address. Returns `None` if the connection has ended.
    pub fn judge(ctx: &NodeContext, stream: TcpStream, server: SocketAddr) -> Option<Self> {
        let from = stream.peer_addr().ok()?;
        let verdict = match &ctx.accounts {
            Some(guard) => guard.judge(stream.as_raw_fd(), from, server),
            None => Verdict::Served,
        };
        Some(Self {
            stream,
            from,
            verdict,
        })
    }

    /// Whether the client has yet to prove anything. Without TLS no login is required.
    pub fn is_stranger(&self, ctx: &NodeContext) -> bool {
        ctx.security.tls.is_some() || self.verdict != Verdict::Served
    }
}

/// An unauthenticated connection. Dropping this expires its login deadline.
struct Stranger {
    connection: ConnectionState,
    credit: Rc<ConnectionReadCredit>,
    place: oneshot::Sender<()>,
}

/// Oldest first.
type Strangers = RefCell<VecDeque<Stranger>>;

thread_local! {
    static STRANGERS: Strangers = RefCell::default();
    /// Those whose descriptors are in the reserve, which has room for fewer.
    static STRANGERS_IN_RESERVE: Strangers = RefCell::default();
}

/// Serves each connection in a task of its own, until this future is dropped.
pub async fn accept_loop<F: Future<Output = ()> + 'static>(
    ctx: &Arc<NodeContext>,
    listener: TcpListener,
    serve: impl Fn(NewConnection, Rc<ConnectionMemorySlot>) -> F,
) {
    let server = listener.local_addr().expect("a listener is bound");
    let mut reserve_connections = 0u64;
    for accepts in 1u64.. {
        if accepts.is_multiple_of(ACCEPTS_IN_ROUND) {
            next_round().await;
        }

        let stream = match narad_wire::runtime::wakers::bounded(listener.accept()).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection; retrying");
                glommio::timer::sleep(PAUSE).await;
                continue;
            }
        };
        let Some(connection) = NewConnection::judge(ctx, stream, server) else {
            continue;
        };

        let is_in_reserve = files::is_in_descriptor_reserve(&connection.stream);
        let socket = connection.stream.as_raw_fd();
        let memory_slot = ShardMemory::for_current_shard(ctx).register_connection(Some(socket));
        memory_slot.is_in_reserve.set(is_in_reserve);

        let from = connection.from;
        let is_stranger = connection.is_stranger(ctx);
        let serving = Box::pin(serve(connection, memory_slot.clone()));
        let running = run_client_connection(ctx.clone(), memory_slot, from, is_stranger, serving);
        task::spawn("a connection", running);

        if is_in_reserve {
            reserve_connections += 1;
            // Warn ever more rarely, so that a flood of connections does not flood the log.
            if reserve_connections.is_power_of_two() {
                tracing::warn!(
                    connections = reserve_connections,
                    "the node is near its limit of open files, so new connections serve only \
                     members and probes; raise LimitNOFILE (ulimit -n)"
                );
            }
            sleep(RESERVE_PAUSE).await;
        }
    }
}

/// Runs a client connection on a shard. Closes it if the client does not authenticate in time, or
/// the shard evicts it.
async fn run_client_connection(
    ctx: Arc<NodeContext>,
    memory_slot: Rc<ConnectionMemorySlot>,
    from: SocketAddr,
    is_stranger: bool,
    serving: impl Future<Output = ()>,
) {
    let anonymous_caller = Caller {
        from,
        encrypted: false,
        who: Principal::Nobody,
        account_refusal: None,
    };
    let is_admitted = !is_stranger
        && ShardMemory::for_current_shard(&ctx)
            .charge_connection_to_caller(&ctx, &memory_slot, &anonymous_caller)
            .is_ok();

    let with_deadline = async {
        if memory_slot.is_in_reserve.get() {
            let reserve_per_shard = files::unknown_in_reserve_max() / u64::from(ctx.config.shards);
            let strangers_max = (reserve_per_shard as usize).clamp(1, STRANGERS_MAX);
            return run_as_stranger(&STRANGERS_IN_RESERVE, strangers_max, &memory_slot, serving)
                .await;
        }

        let _counted = CountedConnection::begin();
        with_login_deadline(!is_admitted, &memory_slot, serving).await;
    };
    select(pin!(with_deadline), pin!(memory_slot.closing.notified())).await;
}

/// Admits a connection whose certificate is enough, or that needs none. Others wait for their
/// login.
pub fn admit_if_authenticated(
    ctx: &Arc<NodeContext>,
    memory_slot: &ConnectionMemorySlot,
    caller: &Caller,
) {
    if !memory_slot.is_admitted() && caller.is_authenticated(ctx) {
        // Over the connection limit, the client keeps the unauthenticated limits, and its calls
        // fail with the reason.
        let _ = ShardMemory::for_current_shard(ctx).charge_connection_to_caller(
            ctx,
            memory_slot,
            caller,
        );
    }
}

/// Runs a connection, and closes it if the client does not authenticate in time. The client counts
/// as authenticated once the byte allowance of its connection is lifted.
pub async fn with_login_deadline(
    is_stranger: bool,
    memory_slot: &ConnectionMemorySlot,
    serving: impl Future<Output = ()>,
) {
    if !is_stranger {
        return serving.await;
    }

    run_as_stranger(&STRANGERS, STRANGERS_MAX, memory_slot, serving).await;
}

/// Runs a connection that has yet to log in, as one of at most `max_count` such strangers. It is
/// closed if it takes too long, or is evicted for a newer one.
async fn run_as_stranger(
    strangers: &'static LocalKey<Strangers>,
    max_count: usize,
    memory_slot: &ConnectionMemorySlot,
    serving: impl Future<Output = ()>,
) {
    let connection = &memory_slot.connection;
    connection.set_unauthenticated_byte_limit(Some(STRANGER_BYTES));

    let (place, evicted) = oneshot::channel();
    strangers.with_borrow_mut(|queue| {
        make_room(queue, max_count);
        queue.push_back(Stranger {
            connection: connection.clone(),
            credit: memory_slot.credit.clone(),
            place,
        });
    });

    let cutoff = async {
        select(evicted, pin!(sleep(STRANGER_TIME))).await;
        // The client has logged in meanwhile, so it is not cut off.
        if connection.unauthenticated_bytes_left().is_none() {
            std::future::pending::<()>().await;
        }
    };
    select(pin!(serving), pin!(cutoff)).await;
}

/// Leaves fewer than `most` strangers. If the oldest always went, connections that come faster than
/// handshakes end would each be closed halfway, come again, and keep that up for ever.
fn make_room(all: &mut VecDeque<Stranger>, most: usize) {
    all.retain(|stranger| {
        stranger.connection.unauthenticated_bytes_left().is_some() && !stranger.place.is_closed()
    });
    if all.len() < most {
        return;
    }

    let is_newcomer = |stranger: &Stranger| !stranger.credit.has_had_turn.get();
    let newcomers = all.iter().filter(|stranger| is_newcomer(stranger)).count();
    match all.iter().position(is_newcomer) {
        Some(oldest) if newcomers > most / NEWCOMERS_ONE_IN => all.remove(oldest),
        _ => all.pop_front(),
    };
}

/// Waits until the verdict on the client's account is final, and performs the TLS handshake if the
/// client starts one. Returns `None` if the connection has ended.
pub async fn negotiate_tls(
    ctx: &NodeContext,
    port: &'static str,
    connection: NewConnection,
    credit: Rc<ConnectionReadCredit>,
) -> Option<(AcceptedStream, Caller)> {
    let NewConnection {
        stream,
        from,
        verdict,
    } = connection;
    let account_refusal = match &ctx.accounts {
        Some(guard) => guard.settle(verdict, async |time| sleep(time).await).await,
        None => None,
    };

    let tls = ctx.security.tls.as_deref();
    let is_tls = tls.is_some() && starts_handshake(&stream).await.ok()?;
    let (socket, begin_batching) = BatchedSocket::new(Socket::tuned(stream).ok()?);
    let socket = CreditLimitedSocket(socket, credit.clone());

    // A handshake has its first turn only once the throttle lets it run.
    credit.has_had_turn.set(!is_tls);
    let handshake = async |tls, socket| {
        credit.has_had_turn.set(true);
        Stream::accept(tls, socket).await
    };

    let stream = match tls {
        None => Stream::Clear(socket),
        Some(_) if !is_tls => {
            audit::log_insecure_connection(&ctx.metrics.access, port, from, None);
            Stream::Clear(socket)
        }
        // Boxed, so that connections in clear text do not pay for the TLS state.
        Some(tls) => match throttled_tls_handshake(Box::pin(handshake(tls, socket))).await {
            Ok(stream) => stream,
            Err((why, socket)) => {
                audit::log_insecure_connection(&ctx.metrics.access, port, from, Some(why));
                close_gracefully(socket).await;
                return None;
            }
        },
    };
    begin_batching();
    let caller = Caller {
        from,
        encrypted: is_tls,
        who: stream.peer().unwrap_or_default(),
        account_refusal: account_refusal.map(Arc::new),
    };
    Some((stream, caller))
}

/// Builds the stream of a connection that has moved here from another shard. Returns it with its
/// descriptor.
pub async fn resume_stream(
    ctx: &NodeContext,
    socket: OwnedFd,
    session: Option<rustls::Connection>,
    credit: Rc<ConnectionReadCredit>,
) -> std::io::Result<(AcceptedStream, RawFd)> {
    let descriptor = socket.into_raw_fd();
    // SAFETY: the descriptor is a connected socket, and its owner has just given it up.
    let stream = unsafe { TcpStream::from_raw_fd(descriptor) };
    let (socket, begin_batching) = BatchedSocket::new(Socket::tuned(stream)?);
    let socket = CreditLimitedSocket(socket, credit);
    let stream = match session.zip(ctx.security.tls.as_deref()) {
        None => Stream::Clear(socket),
        Some((session, tls)) => Box::pin(Stream::resume(tls, socket, session)).await?,
    };
    begin_batching();
    Ok((stream, descriptor))
}

/// Closes a connection so that its last answer arrives.
pub async fn close_gracefully(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drained = async {
        stream.close().await?;
        futures::io::copy(stream, &mut futures::io::sink()).await
    };
    select(pin!(drained), pin!(sleep(LINGER))).await;
}

/// Runs a Cap'n Proto connection. At shutdown it finishes the calls in progress, then notifies the
/// client and closes.
pub async fn run_rpc_until_shutdown(
    ctx: &NodeContext,
    connection: &ConnectionState,
    serving: impl Future<Output = ()>,
) {
    // Shutdown waits until this receiver is dropped.
    let mut goodbye = ctx.close_connections.subscribe();
    let closing = async {
        let _ = goodbye.wait_for(|now| *now).await;
        connection.begin_closing();
        connection.answered().await;
        // Closing would return the leases of any consume response whose receipt the client has not
        // released yet.
        select(pin!(connection.receipts_released()), pin!(sleep(LINGER))).await;
        connection.say_goodbye();
        connection.answered().await;
        // An idle client may not notice the shutdown notice and close.
        sleep(LINGER).await;
    };
    select(pin!(serving), pin!(closing)).await;
}

/// Runs the message loop of a Cap'n Proto connection, which counts as open meanwhile.
pub async fn run_rpc_task(
    ctx: &NodeContext,
    port: &'static str,
    message_loop: impl Future<Output = Result<(), WireError>> + 'static,
) {
    struct Counted<'a>(&'a NodeContext);
    impl Drop for Counted<'_> {
        fn drop(&mut self) {
            self.0.metrics.connections.dec();
        }
    }
    ctx.metrics.connections.inc();
    let _counted = Counted(ctx);
    // In a task of its own, a call does not poll the connection's deadlines. Dropping the task ends
    // it.
    if let Err(error) = tasks::spawn(message_loop).await {
        tracing::debug!(port, %error, "a connection ended");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds so many strangers, and returns the ends that tell whether they have kept their places.
    fn arrive(
        all: &mut VecDeque<Stranger>,
        count: usize,
        has_had_turn: bool,
    ) -> Vec<oneshot::Receiver<()>> {
        let arrival = |_| {
            let connection = ConnectionState::default();
            connection.set_unauthenticated_byte_limit(Some(STRANGER_BYTES));
            let credit = Rc::<ConnectionReadCredit>::default();
            credit.has_had_turn.set(has_had_turn);

            let (place, evicted) = oneshot::channel();
            make_room(all, STRANGERS_MAX);
            all.push_back(Stranger {
                connection,
                credit,
                place,
            });
            evicted
        };
        (0..count).map(arrival).collect()
    }

    fn kept(ends: &mut [oneshot::Receiver<()>]) -> usize {
        let answers = ends.iter_mut().map(oneshot::Receiver::try_recv);
        answers
            .filter(|answer| *answer == Err(oneshot::error::TryRecvError::Empty))
            .count()
    }

    #[test]
    fn a_storm_of_connections_closes_no_handshake_that_has_begun() {
        let mut all = VecDeque::new();
        let mut begun = arrive(&mut all, 300, true);
        let mut storm = arrive(&mut all, 5_000, false);

        assert_eq!(kept(&mut begun), 300);
        assert_eq!(kept(&mut storm), STRANGERS_MAX - 300);
    }

    #[test]
    fn handshakes_that_never_end_leave_room_for_newcomers() {
        let room = STRANGERS_MAX / NEWCOMERS_ONE_IN;
        let mut all = VecDeque::new();
        let mut before = arrive(&mut all, STRANGERS_MAX, true);
        let mut newcomers = arrive(&mut all, room, false);
        let mut after = arrive(&mut all, STRANGERS_MAX - room, true);

        assert_eq!(kept(&mut before), 0);
        assert_eq!(kept(&mut newcomers), room);
        assert_eq!(kept(&mut after), STRANGERS_MAX - room);
    }
}
