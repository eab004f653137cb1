//! A shard's Cap'n Proto connections. The shards share a port, and the kernel spreads connections over them.

use crate::api::Api;
use crate::consumers::ConsumeRouter;
use crate::memory::ShardMemory;
use crate::messages::ControlPlaneRequest;
use crate::shard::Shard;
use glommio::net::{TcpListener, TcpStream};
use narad_wire::rpc::Endpoint;
use std::os::fd::{AsRawFd as _, BorrowedFd};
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
            tracing::warn!(%error, "a connection could not be handed to the control core")
        }
    }
}

/// Accepts connections until the future is dropped.
pub(crate) async fn accept_rpc_connections(router: ConsumeRouter, listener: TcpListener) {
    crate::accept::accept_loop(listener, |stream| serve(router.clone(), stream)).await;
}

async fn serve(router: ConsumeRouter, mut stream: TcpStream) {
    let (ctx, Ok(from)) = (&router.shard.ctx, stream.peer_addr()) else {
        return;
    };
    let seat = ShardMemory::for_current_shard(ctx).register_connection();
    let api = |caller| {
        crate::accept::admit_if_authenticated(ctx, &seat, &caller);
        narad_wire::rpc::new_client(Api::new(router.clone(), caller, seat.clone()))
    };
    let line = &seat.line;
    crate::accept::run_client_connection(ctx, &seat, from, async {
        match Endpoint::read_preamble(&mut stream).await {
            Ok(Endpoint::Shard) => {
                let served =
                    crate::accept::serve_rpc_connection(ctx, Endpoint::Shard, stream, &seat, api);
                crate::accept::run_rpc_until_shutdown(ctx, line, served).await;
            }
            Ok(Endpoint::Control) => hand_on(&router.shard, &stream).await,
            Err(error) => tracing::debug!(%error, "a connection ended before it began"),
        }
    })
    .await;
}
