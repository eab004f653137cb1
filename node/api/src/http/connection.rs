//! One HTTP connection: its deadlines and its login.

use super::limits;
use crate::api::disk_wait::ClientSocket;
use crate::api::keys::AccessKeyUser;
use crate::api::records::ConsumeCallParams;
use crate::api::relocation::Departure;
use crate::api::{Api, Frontend, Session};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::channel::oneshot;
use futures::future::{Either, OptionFuture, Shared, select};
use glommio::timer::sleep;
use hyper::header::HeaderValue;
use narad_base::caller::Caller;
use narad_base::config::AccessControlMode;
use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::memory::ConnectionMemorySlot;
use narad_base::messages::DeliveredRecord;
use narad_base::metrics::Call;
use narad_core::access::{AccessControlState, Principal};
use narad_core::ids::TopicId;
use narad_sqs::signature::DayKey;
use narad_wire::error::WireFault;
use narad_wire::rpc::ConnectionState;
use nix::libc;
use std::cell::{Cell, OnceCell, RefCell};
use std::os::fd::RawFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use subtle::ConstantTimeEq;

/// Resolves when the shard has opened its WALs.
pub(super) type ShardReadyFuture = Shared<oneshot::Receiver<Frontend>>;

/// An `Authorization` header, and whom it has proved.
pub(super) type Login = (HeaderValue, Principal);

pub(super) struct HttpConnection {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) caller: Caller,
    pub(super) state: ConnectionState,
    memory_slot: Rc<ConnectionMemorySlot>,
    socket: RawFd,
    /// `None` for a connection that has moved here, and so has its session.
    opening: Option<ShardReadyFuture>,
    /// The anonymous API session, for requests without an `Authorization` header.
    anonymous: OnceCell<Rc<Session>>,
    /// The latest login, so that a password is hashed once a connection.
    session: RefCell<Option<(HeaderValue, Rc<Session>)>>,
    /// The access key of the latest call to SQS.
    pub(super) signer: Cell<Option<CachedSqsAccessKey>>,
    /// The deadline for the client's next step. `None` while the client waits for the server.
    deadline: Cell<Option<Instant>>,
}

/// A connection's cached lookup of the access key that signed its last SQS request.
pub(super) struct CachedSqsAccessKey {
    pub(super) key_id: String,
    /// The snapshot of users in which the key was looked up.
    pub(super) access: Arc<AccessControlState>,
    /// The key's user and signing key. `None` if no user has the key.
    pub(super) holder: Option<(AccessKeyUser, DayKey)>,
}

/// The user and secret of an `Authorization` header.
fn credentials(header: &HeaderValue) -> Option<(String, String)> {
    let (scheme, value) = header.to_str().ok()?.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some((String::new(), value.trim().into())),
        "basic" => {
            let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
            pair.split_once(':')
                .map(|(user, secret)| (user.into(), secret.into()))
        }
        _ => None,
    }
}

impl HttpConnection {
    /// The `socket` must stay open while requests are answered.
    pub(super) fn new(
        ctx: Arc<NodeContext>,
        caller: Caller,
        memory_slot: Rc<ConnectionMemorySlot>,
        socket: RawFd,
        opening: Option<ShardReadyFuture>,
    ) -> Self {
        Self {
            ctx,
            caller,
            state: memory_slot.connection.clone(),
            memory_slot,
            socket,
            opening,
            anonymous: OnceCell::new(),
            session: RefCell::default(),
            signer: Cell::default(),
            deadline: Cell::new(Some(Instant::now() + limits::FIRST_REQUEST_TIMEOUT)),
        }
    }

    /// A connection that has moved here, with its latest login.
    pub(super) fn resume(session: Session, socket: RawFd, login: Option<Login>) -> Self {
        let ctx = session.shard().ctx.clone();
        let resumed = Self::new(
            ctx,
            session.caller.clone(),
            session.memory_slot.clone(),
            socket,
            None,
        );
        let login = login.map(|(header, who)| (header, Rc::new(session.resume_session(who))));
        resumed.session.replace(login);
        resumed.anonymous.get_or_init(|| Rc::new(session));
        resumed.set_client_timeout(Some(limits::HTTP_IDLE_TIMEOUT));
        resumed
    }

    /// Takes room on another shard, if the connection is better off there. Call it between two
    /// requests.
    pub(super) fn plan_move(&self) -> Option<(Departure, Option<Login>)> {
        let session = self.anonymous.get()?;
        let departure = session.depart(session.review_placement()?, self.socket)?;
        let login = self.session.take();
        Some((
            departure,
            login.map(|(header, session)| (header, session.caller.who.clone())),
        ))
    }

    /// The API session for a request with this `Authorization` header.
    pub(super) async fn api_session_for(
        &self,
        authorization: Option<&HeaderValue>,
    ) -> Result<Rc<Session>, WireFault> {
        let anonymous = match self.anonymous.get() {
            Some(session) => session,
            None => {
                let opened = OptionFuture::from(self.opening.clone()).await;
                let frontend = opened
                    .and_then(Result::ok)
                    .ok_or_else(faults::shutting_down)?;
                self.anonymous.get_or_init(|| {
                    Rc::new(Session::new(
                        frontend,
                        self.caller.clone(),
                        self.memory_slot.clone(),
                    ))
                })
            }
        };

        // A node without users or required logins ignores a header that was meant for a proxy in
        // front of it.
        let is_login_required = self.ctx.config.security.access == AccessControlMode::Required;
        let Some(header) = authorization
            .filter(|_| is_login_required || !self.ctx.applied_metadata().access.users.is_empty())
        else {
            return Ok(anonymous.clone());
        };

        // A request that repeats the last header needs no new login.
        if let Some((cached_header, session)) = &*self.session.borrow()
            && cached_header.as_bytes().ct_eq(header.as_bytes()).into()
        {
            return Ok(session.clone());
        }

        let (user, secret) = credentials(header).unwrap_or_default();
        let session = match Box::pin(anonymous.clone().begin_call().login(&user, &secret)).await {
            Ok(session) => Rc::new(session),
            Err(fault) if is_login_required => return Err(fault),
            Err(_) => anonymous.clone(),
        };

        // Copy the header value, because a clone would keep hyper's read buffer alive.
        let cached_header =
            HeaderValue::from_bytes(header.as_bytes()).expect("it is a header's value");
        self.session.replace(Some((cached_header, session.clone())));
        Ok(session)
    }

    /// Waits while the client is connected and its kernel has not taken all that was sent. A busy
    /// client reads late, and a closed socket would not keep the rest for long.
    pub(super) async fn wait_until_sent(&self) {
        self.wait_until_empty(libc::TIOCOUTQ).await;
    }

    /// Waits while the client is connected and a queue of its socket has bytes. `queue` is the
    /// `ioctl` that counts them.
    async fn wait_until_empty(&self, queue: libc::Ioctl) {
        let queued_bytes = || {
            let mut bytes: libc::c_int = 0;
            // SAFETY: the server's `answer_all` owns the socket, and the kernel writes one integer.
            unsafe { libc::ioctl(self.socket, queue, &raw mut bytes) };
            bytes
        };
        while queued_bytes() > 0 && !self.has_hung_up() {
            sleep(limits::DISCONNECT_CHECK_INTERVAL).await;
        }
    }

    /// Leases records for a client that is still connected. Returns them with their topic's
    /// incarnation.
    pub(super) async fn lease_while_connected(
        &self,
        api: &Api,
        request: ConsumeCallParams,
    ) -> Result<(TopicId, Vec<DeliveredRecord>), WireFault> {
        // Only a consume that has to wait for records starts a timer and checks the socket for a
        // disconnect.
        let has_waited = Cell::new(false);
        let hung_up = async {
            has_waited.set(true);
            self.until_hung_up().await;
        };

        let Either::Left((leased, _)) = select(pin!(api.consume(request)), pin!(hung_up)).await
        else {
            // The client has hung up.
            return Ok(Default::default());
        };

        self.ctx.metrics.count_call(Call::Consume, &leased);
        let leased = leased?;
        // Dropping the records releases their leases.
        if leased.records.is_empty() || (has_waited.get() && self.has_hung_up()) {
            return Ok((leased.topic, Vec::new()));
        }

        leased.guard.disarm();
        Ok((leased.topic, leased.records))
    }

    /// Polls the socket until the client disconnects, since hyper does not read while a request is
    /// being handled.
    pub(super) async fn until_hung_up(&self) {
        loop {
            sleep(limits::DISCONNECT_CHECK_INTERVAL).await;
            if self.has_hung_up() {
                return;
            }
        }
    }

    /// Sets how long the HTTP client may take for its next step, such as sending a request or a
    /// body.
    pub(super) fn set_client_timeout(&self, time: Option<Duration>) {
        self.deadline.set(time.map(|time| Instant::now() + time));
    }

    /// Delays shutdown until the current request has its response. A long poll returns at once.
    pub(super) async fn finish_request_before_shutdown(&self) {
        // Shutdown waits until this receiver is dropped.
        let mut goodbye = self.ctx.close_connections.subscribe();
        let _ = goodbye.wait_for(|now| *now).await;
        while self.deadline.get().is_none() {
            self.state.begin_closing();
            sleep(Duration::from_millis(
                narad_base::limits::READINESS_POLL_INTERVAL_MS,
            ))
            .await;
        }
    }

    pub(super) async fn wait_for_client_timeout(&self) {
        loop {
            let left = self.deadline.get().map_or(Duration::MAX, |at| {
                at.saturating_duration_since(Instant::now())
            });
            if left.is_zero() {
                let passed = self.deadline.get();
                self.wait_until_sent().await;
                // A busy shard may not have read what the client has sent in time.
                self.wait_until_empty(libc::FIONREAD).await;
                // The client may have sent its next request meanwhile.
                if self.deadline.get() == passed {
                    return;
                }
            }
            // Sleep in short steps, because the connection's deadline may be moved earlier
            // meanwhile.
            sleep(left.min(limits::FIRST_REQUEST_TIMEOUT)).await;
        }
    }
}

impl ClientSocket for HttpConnection {
    fn has_hung_up(&self) -> bool {
        self.memory_slot.has_hung_up()
    }
}
