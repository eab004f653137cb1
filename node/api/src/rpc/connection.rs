//! A shard's Cap'n Proto connections. The shards share a port, and the kernel spreads connections
//! over them.

use crate::api::{Frontend, Session};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use glommio::net::{TcpListener, TcpStream};
use narad_base::accept::{self, AcceptedStream, NewConnection};
use narad_base::memory::ConnectionMemorySlot;
use narad_base::messages::ControlPlaneRequest;
use narad_core::access::Principal;
use narad_shard::Shard;
use narad_wire::rpc::{Endpoint, RpcServer, Suspended, SuspendedRpc, new_shared_client};
use std::collections::BTreeSet;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::rc::Rc;

/// Passes a peer's connection from this shard to the control core, the thread that runs Raft.
async fn hand_on(shard: &Rc<Shard>, stream: &TcpStream) {
    // SAFETY: the descriptor belongs to `stream`, which is borrowed for longer than `fd` is used.
    let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
    // Duplicate the descriptor, because the original closes when this executor drops the stream.
    match fd.try_clone_to_owned() {
        Ok(socket) => {
            let request = ControlPlaneRequest::Connection { socket };
            // A stopping node drops the socket, and the peer sees the connection close.
            let _ = shard.ctx.control.send(request).await;
        }
        Err(error) => {
            tracing::warn!(%error, "failed to hand a connection to the control core; closing it")
        }
    }
}

/// Accepts connections until the future is dropped.
pub(crate) async fn accept_rpc_connections(frontend: Frontend, listener: TcpListener) {
    let serve = |new, memory_slot| serve_new(frontend.clone(), new, memory_slot);
    accept::accept_loop(&frontend.router.shard.ctx, listener, serve).await;
}

/// Serves a newly accepted connection, or hands it on if its first bytes ask for the control core.
async fn serve_new(
    frontend: Frontend,
    mut new: NewConnection,
    memory_slot: Rc<ConnectionMemorySlot>,
) {
    let shard = frontend.router.shard.clone();
    let ctx = &shard.ctx;

    match Endpoint::read_preamble(&mut new.stream).await {
        Ok(Endpoint::Shard) => {
            let socket = new.stream.as_raw_fd();
            let serving = async {
                let negotiation =
                    accept::negotiate_tls(ctx, "rpc", new, memory_slot.credit.clone());
                if let Some((stream, caller)) = negotiation.await {
                    accept::admit_if_authenticated(ctx, &memory_slot, &caller);
                    let session = Session::new(frontend, caller, memory_slot.clone());
                    accept::run_rpc_task(ctx, "rpc", serve(session, stream, socket, None)).await;
                }
            };
            accept::run_rpc_until_shutdown(ctx, &memory_slot.connection, serving).await;
        }
        Ok(Endpoint::Control) => hand_on(&shard, &new.stream).await,
        Err(error) => tracing::debug!(%error, "a connection ended before it began"),
    }
}

/// A connection's protocol state, and the login behind each of its capabilities. The bootstrap has
/// none.
type Moved = (SuspendedRpc, Vec<(usize, Option<Principal>)>);

/// Boxed, because the connection may move again.
fn serve_moved(
    session: Session,
    stream: AcceptedStream,
    socket: RawFd,
    moved: Moved,
) -> LocalBoxFuture<'static, ()> {
    async move {
        let ctx = session.shard().ctx.clone();
        let connection = session.connection.clone();
        let served = accept::run_rpc_task(&ctx, "rpc", serve(session, stream, socket, Some(moved)));
        accept::run_rpc_until_shutdown(&ctx, &connection, served).await;
    }
    .boxed_local()
}

/// Answers calls until the connection ends or moves to another shard.
async fn serve(
    session: Session,
    stream: AcceptedStream,
    socket: RawFd,
    moved: Option<Moved>,
) -> Result<(), narad_wire::error::WireError> {
    let session = Rc::new(session);
    let mut server = RpcServer::new(
        stream,
        new_shared_client(session.clone()),
        session.connection.clone(),
    );

    // A moved connection's capabilities are made anew, each with the login that it had.
    if let Some((rpc, logins)) = moved {
        let successors = logins.into_iter().map(|(address, principal)| {
            let login =
                principal.map(|principal| session.resume_session(principal).into_shared_session());
            (address, new_shared_client(login.unwrap_or(session.clone())))
        });
        server.resume(rpc, &successors.collect());
    }

    // Any other capability, such as that of a peer, keeps the connection here.
    let login_at = |address| match address == Rc::as_ptr(&session).addr() {
        true => Some((address, None)),
        false => Some((address, Some(session.login_at(address)?))),
    };
    let plan_move = |stream: &AcceptedStream, capabilities: &dyn Fn() -> BTreeSet<usize>| {
        if stream.has_buffered_input() {
            return None;
        }
        let destination = session.review_placement()?;
        let logins: Option<Vec<_>> = capabilities().into_iter().map(login_at).collect();
        Some((logins?, session.depart(destination, socket)?))
    };

    if let Some(Suspended { stream, rpc, plan }) = server.serve(plan_move).await? {
        let (logins, departure) = plan;
        departure.send(stream, move |session, stream, socket| {
            serve_moved(session, stream, socket, (rpc, logins))
        });
    }
    Ok(())
}
