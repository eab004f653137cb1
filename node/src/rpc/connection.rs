//! A shard's Cap'n Proto connections. The shards share a port, and the kernel spreads connections over them.

use crate::api::Api;
use crate::consumers::Router;
use crate::messages::ControlRequest;
use crate::shard::shard::Shard;
use glommio::net::{TcpListener, TcpStream};
use narad_wire::rpc::Door;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::rc::Rc;
use tokio::sync::OwnedSemaphorePermit;

/// Counts a connection as long as it lives.
struct Counted(Rc<Shard>);

impl Counted {
    fn new(shard: Rc<Shard>) -> Self {
        shard.ctx.metrics.connections.inc();
        Self(shard)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.ctx.metrics.connections.dec();
    }
}

/// Gives a connection to the control core.
async fn hand_on(shard: &Rc<Shard>, stream: &TcpStream, permit: OwnedSemaphorePermit) {
    // SAFETY: the descriptor belongs to `stream`, which is borrowed for longer than `fd` is used.
    let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
    // A descriptor of its own: the stream's closes with the stream, on this executor.
    match fd.try_clone_to_owned() {
        Ok(socket) => {
            let request = ControlRequest::Connection { socket, permit };
            // A node that is stopping takes none: the peer sees the end of the connection.
            let _ = shard.ctx.control.send(request).await;
        }
        Err(error) => {
            tracing::warn!(%error, "a connection could not be handed to the control core")
        }
    }
}

/// Accepts connections until the future is dropped.
pub(crate) async fn listen(router: Router, listener: TcpListener) {
    crate::accept::each(listener, |stream, permit| {
        serve(router.clone(), stream, permit)
    })
    .await;
}

async fn serve(router: Router, mut stream: TcpStream, permit: OwnedSemaphorePermit) {
    match Door::hear(&mut stream).await {
        Ok(Door::Shard) => {}
        Ok(Door::Control) => return hand_on(&router.shard, &stream, permit).await,
        Err(error) => return tracing::debug!(%error, "a connection ended before it began"),
    }
    let _counted = Counted::new(router.shard.clone());
    let api = Api::new(router);
    let line = api.line.clone();
    if let Err(error) = narad_wire::rpc::serve(stream, narad_wire::rpc::new_client(api), line).await
    {
        tracing::debug!(%error, "a connection ended");
    }
}
