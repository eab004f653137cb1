//! One connection of a pool, and how it is made: the dial, the check of who answers, and the login.

use super::KnownNodes;
use crate::convert::{read_node, trouble_of};
use crate::credentials::Credentials;
use crate::error::{Subcode, WireError, WireFault};
use crate::limits;
use crate::rpc::{Endpoint, Link, MessageLoopKind, call_on, connect_and_identify_node};
use crate::runtime::{AnyRuntime, Runtime, first_to_connect, within};
use crate::tls::{Tls, TlsMode};
use crate::view::NodeView;
use futures::future::{FutureExt, LocalBoxFuture, Shared, TryFutureExt};
use narad_core::access::Principal;
use narad_core::ids::ClusterId;
use narad_core::release::Release;
use narad_core::suspicion::Suspicion;
use narad_schema::client_capnp::node;
use narad_schema::peer_capnp::peer;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The connect timeout and reconnect backoff of a connection pool.
#[derive(Clone, Copy, Debug)]
pub struct PoolOptions {
    /// The timeout for each step of a dial: the name's lookup, connecting, and the first request.
    pub connect_deadline: Duration,
    /// The reconnect backoff after the first failed connection attempt.
    pub backoff_min: Duration,
    /// The maximum reconnect backoff.
    pub backoff_max: Duration,
    /// The part of the node to connect to: a shard or the control core.
    pub door: Endpoint,
}

impl Default for PoolOptions {
    fn default() -> Self {
        Self {
            connect_deadline: Duration::from_millis(limits::CONNECT_DEADLINE_MS),
            backoff_min: Duration::from_millis(limits::BACKOFF_MIN_MS),
            backoff_max: Duration::from_millis(limits::BACKOFF_MAX_MS),
            door: Endpoint::default(),
        }
    }
}

/// What a node's answer to `info` says about its health.
#[derive(Clone, Copy)]
pub(crate) struct ProbeAnswer {
    pub(crate) trouble: Option<Suspicion>,
    pub(crate) is_cut_off: bool,
    pub(crate) round_trip: Duration,
}

impl ProbeAnswer {
    pub(crate) fn read(results: node::info_results::Reader<'_>, asked: Instant) -> Self {
        Self {
            trouble: results.get_condition().ok().and_then(trouble_of),
            is_cut_off: results.get_cut_off(),
            round_trip: asked.elapsed(),
        }
    }
}

type Login = LocalBoxFuture<'static, Result<node::Client, WireError>>;

/// A pooled connection, with the identity and limits of the node at its other end.
pub(crate) struct PooledConnection {
    pub(crate) link: Link,
    /// The login, which begins when it is first awaited. Of several dials only the one that is used
    /// logs in, so a wrong password is tried once.
    pub(super) session: Shared<Login>,
    /// The node's first answer, until a client has taken note of it.
    pub(crate) greeting: Cell<Option<ProbeAnswer>>,
    info: NodeView,
    /// The node-to-node interface, with the cluster that was named to get it.
    peer: RefCell<Option<(Option<ClusterId>, peer::Client)>>,
    pub(super) since: Instant,
    /// When its address was last dialled, to see who answers there.
    pub(super) dialled: Cell<Instant>,
    /// Whether the pool is finding out if this connection has fallen silent.
    pub(super) is_in_doubt: Cell<bool>,
}

impl PooledConnection {
    /// The RPC interface of the connected node: the session, or before a login the bootstrap
    /// capability.
    pub(crate) fn node_rpc_client(&self) -> &node::Client {
        match self.session.peek() {
            Some(Ok(session)) => session,
            Some(Err(_)) | None => self.link.node(),
        }
    }

    /// Whether the login has succeeded, or was found to be needless.
    pub(crate) fn takes_calls(&self) -> bool {
        matches!(self.session.peek(), Some(Ok(_)))
    }

    /// Whether a caller needs a new connection: this one has ended, or its login is due again.
    pub(super) fn is_spent(&self) -> bool {
        let kept = Duration::from_millis(limits::UNCONFIRMED_LOGIN_KEPT_MS);
        self.link.is_closed() || (self.is_login_unconfirmed() && self.since.elapsed() >= kept)
    }

    pub(super) fn is_login_unconfirmed(&self) -> bool {
        matches!(self.session.peek(), Some(Err(error)) if error.subcode() == Some(Subcode::Unconfirmed))
    }

    /// The id, version and limits that the node reported when the connection was made.
    pub(crate) fn remote_node_info(&self) -> &NodeView {
        &self.info
    }

    pub(crate) fn cached_peer_rpc_client(
        &self,
        cluster: Option<ClusterId>,
    ) -> Option<peer::Client> {
        let (named, peer) = self.peer.borrow().clone()?;
        (named == cluster).then_some(peer)
    }

    pub(crate) fn cache_peer_rpc_client(&self, cluster: Option<ClusterId>, peer: peer::Client) {
        *self.peer.borrow_mut() = Some((cluster, peer));
    }
}

pub(super) type Outcome = Result<Rc<PooledConnection>, WireError>;

/// What all connections of a pool are made with.
pub(super) struct Dialler {
    pub(super) runtime: AnyRuntime,
    pub(super) options: PoolOptions,
    pub(super) credentials: Credentials,
    pub(super) message_loop: Cell<MessageLoopKind>,
    /// A client's member list, against which each node is checked before the login is sent.
    pub(super) roster: Option<Rc<RefCell<KnownNodes>>>,
}

pub(super) fn message_of(error: &WireError) -> String {
    match error {
        WireError::Connect { message, .. } | WireError::Disconnected { message } => message.clone(),
        other => other.to_string(),
    }
}

/// Connects and asks the node who it is, so that a port that accepts but does not answer counts as
/// a failed attempt.
pub(super) async fn establish(dialler: &Dialler, addr: &str) -> Outcome {
    let endpoint = dialler.options.door;
    if let Some(tls) = &dialler.credentials.tls {
        match establish_at(dialler, addr, endpoint, Some(tls)).await {
            Err(error @ (WireError::Disconnected { .. } | WireError::Protocol { .. }))
                if tls.mode == TlsMode::Optional =>
            {
                tracing::info!(
                    addr,
                    why = message_of(&error),
                    "TLS is refused; trying clear text"
                )
            }
            outcome => return outcome,
        }
    }

    match establish_at(dialler, addr, endpoint, None).await {
        // A restored node's control core takes no connection while it listens for its cluster. It
        // must still hear the leader through a shard, or it would found a second cluster.
        Err(WireError::Disconnected { .. } | WireError::Protocol { .. } | WireError::Fault(_))
            if endpoint != Endpoint::Shard =>
        {
            establish_at(dialler, addr, Endpoint::Shard, None).await
        }
        outcome => outcome,
    }
}

fn login(dialler: &Dialler, node: &node::Client, encrypted: bool) -> Login {
    // Never send the password or token over a connection that fell back from TLS to clear text.
    let login = dialler
        .credentials
        .login
        .as_ref()
        .filter(|_| encrypted || dialler.credentials.tls.is_none());
    let Some((user, secret)) = login else {
        return std::future::ready(Ok(node.clone())).boxed_local();
    };

    let mut request = node.login_request();
    request.get().set_user(user);
    request.get().set_secret(&secret.0);
    // A login can be slow: the node may ask the Raft leader about a new user, and hashes one
    // password at a time.
    let deadline = Duration::from_millis(limits::CLIENT_DEADLINE_MS);
    let runtime = dialler.runtime.clone();

    Box::pin(async move {
        call_on(&runtime, deadline, request.send(), |answer| {
            crate::convert::check(answer.has_error(), answer.get_error())?;
            Ok(answer.get_session()?)
        })
        .await
    })
}

/// A new connection, with what its node has said about itself.
struct Greeted {
    link: Link,
    certified_as: Option<Principal>,
    greeting: ProbeAnswer,
    info: NodeView,
    cluster: u64,
}

/// Connects to one address, and asks who is there.
async fn greet_address(
    dialler: &Dialler,
    addr: &str,
    endpoint: Endpoint,
    tls: Option<&Tls>,
) -> Result<Greeted, WireError> {
    let runtime = &dialler.runtime;
    let deadline = dialler.options.connect_deadline;
    let (link, certified_as) = connect_and_identify_node(
        runtime,
        addr,
        deadline,
        endpoint,
        tls,
        dialler.message_loop.get(),
    )
    .await?;

    let asked = Instant::now();
    let info_call = within(runtime, deadline, link.node().info_request().send().promise);
    let response = info_call.await?;
    let results = response.get()?;

    Ok(Greeted {
        greeting: ProbeAnswer::read(results, asked),
        info: read_node(results.get_info()?)?,
        cluster: results.get_cluster(),
        link,
        certified_as,
    })
}

/// Takes the first of a name's addresses at which a node answers. A connection alone proves too
/// little, because the kernel of a paused node still accepts it.
async fn greet_name(
    dialler: &Dialler,
    addr: &str,
    endpoint: Endpoint,
    tls: Option<&Tls>,
) -> Result<Greeted, WireError> {
    let runtime = &dialler.runtime;
    let lookup = runtime
        .addresses_of(addr)
        .map_err(|error| WireError::Connect {
            addr: addr.to_owned(),
            message: error.to_string(),
            retry_after_ms: 0,
        });
    let found = within(runtime, dialler.options.connect_deadline, lookup).await?;

    let mut addresses = Vec::from_iter(found.iter().map(ToString::to_string));
    if addresses.is_empty() {
        addresses.push(addr.to_owned());
    }
    let dials = addresses
        .iter()
        .map(|address| greet_address(dialler, address, endpoint, tls));

    // What a node has answered says more than an address where none is, and decides on a fallback.
    let is_answer =
        |error: &WireError| !matches!(error, WireError::Connect { .. } | WireError::Timeout { .. });
    first_to_connect(runtime, dials).await.map_err(|errors| {
        let telling = errors.into_iter().max_by_key(is_answer);
        telling.expect("there was a dial")
    })
}

/// Refuses a node that would drop settings and headers in silence. A client's call ends with this.
/// A node treats its peer as unreachable, since that one may be about to be upgraded.
fn too_old(dialler: &Dialler, addr: &str, node: &NodeView) -> WireError {
    let id = node.id.escape_debug().to_string();
    if dialler.roster.is_some() {
        return WireFault::too_old(&id, &node.version, "client").into();
    }

    WireError::Connect {
        addr: addr.to_owned(),
        message: WireFault::too_old(&id, &node.version, "node").to_string(),
        retry_after_ms: 0,
    }
}

/// Connects to one endpoint, and checks the node's certificate, membership and release.
async fn establish_at(
    dialler: &Dialler,
    addr: &str,
    endpoint: Endpoint,
    tls: Option<&Tls>,
) -> Outcome {
    let Greeted {
        link,
        certified_as,
        greeting,
        info,
        cluster,
    } = greet_name(dialler, addr, endpoint, tls).await?;

    if let Some(holder) = certified_as
        && !matches!(&holder, Principal::Node(id) if id.0 == info.id)
    {
        return Err(WireError::Connect {
            addr: addr.to_owned(),
            message: format!("wrong name: it shows the certificate of {holder}"),
            retry_after_ms: 0,
        });
    }
    if let Some(roster) = &dialler.roster
        && !roster.borrow_mut().verify_membership(addr, &info, cluster)
    {
        return Err(WireError::Connect {
            addr: addr.to_owned(),
            message: format!(
                "node {} answers there, and is no known member of this cluster",
                info.id
            ),
            retry_after_ms: 0,
        });
    }
    if Release::of_version(&info.version).is_too_old() {
        return Err(too_old(dialler, addr, &info));
    }

    Ok(Rc::new(PooledConnection {
        session: login(dialler, link.node(), tls.is_some()).shared(),
        greeting: Cell::new(Some(greeting)),
        link,
        info,
        peer: RefCell::new(None),
        since: Instant::now(),
        is_in_doubt: Cell::new(false),
        dialled: Cell::new(Instant::now()),
    }))
}
