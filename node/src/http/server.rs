//! Accepts HTTP connections, and hands their requests to the routes.

use super::connection::{HttpConnection, ShardReadyFuture};
use super::io::HyperIoAdapter;
use super::{limits, routes};
use crate::accept;
use crate::context::NodeContext;
use crate::memory::{ConnectionMemorySlot, ShardMemory};
use futures::future::select;
use glommio::net::{TcpListener, TcpStream};
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::server::conn::http1;
use narad_wire::rpc::MonitoredStream;
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A response body that is yielded in pieces, since hyper copies each piece into a buffer that the connection keeps.
struct Pieces(Bytes);

impl Body for Pieces {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let len = self.0.len().min(limits::BUFFER_MAX_BYTES);
        Poll::Ready((len > 0).then(|| Ok(Frame::data(self.0.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.len() as u64)
    }
}

/// Accepts connections until the future is dropped.
pub(crate) async fn accept_http_connections(
    ctx: Arc<NodeContext>,
    opening: ShardReadyFuture,
    listener: TcpListener,
) {
    accept::accept_loop(listener, |stream| {
        let (ctx, opening) = (ctx.clone(), opening.clone());
        async move {
            let seat = ShardMemory::for_current_shard(&ctx).register_connection();
            if let Ok(from) = stream.peer_addr() {
                accept::run_client_connection(
                    &ctx,
                    &seat,
                    from,
                    serve(ctx.clone(), opening, stream, seat.clone()),
                )
                .await;
            }
        }
    })
    .await;
}

async fn serve(
    ctx: Arc<NodeContext>,
    opening: ShardReadyFuture,
    stream: TcpStream,
    seat: Rc<ConnectionMemorySlot>,
) {
    let socket = stream.as_raw_fd();
    let Some((stream, caller)) =
        accept::negotiate_tls(&ctx, "http", stream, seat.credit.clone()).await
    else {
        return;
    };
    accept::admit_if_authenticated(&ctx, &seat, &caller);
    let connection = Rc::new(HttpConnection::new(ctx, caller, seat, socket, opening));
    // Serve requests in a separate task, so that their wake-ups do not poll the deadlines. Dropping the task ends it.
    let answering = glommio::spawn_local(answer_all(connection.clone(), stream));
    let stopping = async {
        connection.finish_request_before_shutdown().await;
        // Keep the connection open during shutdown, so that health probes still get responses.
        std::future::pending::<()>().await;
    };
    select(
        answering,
        select(pin!(connection.wait_for_client_timeout()), pin!(stopping)),
    )
    .await;
}

async fn answer_all(connection: Rc<HttpConnection>, mut stream: accept::AcceptedStream) {
    let connection = &*connection;
    let service = hyper::service::service_fn(|request| async move {
        let reply = routes::route_http_request(connection, request).await;
        connection.set_client_timeout(Some(limits::HTTP_IDLE_TIMEOUT));
        connection.line.add_unsent_bytes(reply.body().len() as u64);
        Ok::<_, std::convert::Infallible>(reply.map(Pieces))
    });
    let served = http1::Builder::new()
        .half_close(true)
        .title_case_headers(true)
        .header_read_timeout(None)
        .max_buf_size(limits::BUFFER_MAX_BYTES)
        .serve_connection(
            HyperIoAdapter(MonitoredStream::new(&mut stream, connection.line.clone())),
            service,
        );
    if let Err(error) = served.await {
        tracing::debug!(%error, "an HTTP connection ended");
    }
    accept::close_gracefully(&mut stream).await;
    connection.wait_until_sent().await;
}
