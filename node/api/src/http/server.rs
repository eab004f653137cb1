//! Accepts HTTP connections, and hands their requests to the routes.

use super::connection::{HttpConnection, ShardReadyFuture};
use super::io::{HyperIoAdapter, IoActivity};
use super::{limits, routes};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, select};
use glommio::net::TcpListener;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::header::CONNECTION;
use hyper::server::conn::http1;
use narad_base::accept::{self, AcceptedStream, NewConnection};
use narad_base::context::NodeContext;
use narad_base::memory::ConnectionMemorySlot;
use narad_wire::rpc::MonitoredStream;
use narad_wire::runtime::tasks;
use std::cell::Cell;
use std::future::poll_fn;
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A response body that is yielded in pieces, since hyper copies each piece into a buffer that the
/// connection keeps.
struct Pieces {
    bytes: Bytes,
    /// The size of the allocation that `bytes` keep alive.
    allocated_bytes: usize,
    _running: Rc<()>,
}

impl Pieces {
    /// Only the unsent bytes count against the memory budget, but they keep the whole body alive.
    /// The kernel may take megabytes for a client that has stopped reading. So the rest is copied
    /// whenever half has gone, which adds up to one copy of the body.
    fn free_sent_bytes(&mut self) {
        if self.bytes.len() <= self.allocated_bytes / 2 {
            self.bytes = Bytes::copy_from_slice(&self.bytes);
            self.allocated_bytes = self.bytes.len();
        }
    }
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let len = self.bytes.len().min(limits::BUFFER_MAX_BYTES);
        let piece = self.bytes.split_to(len);
        self.free_sent_bytes();
        Poll::Ready((len > 0).then(|| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes.len() as u64)
    }
}

/// Accepts connections until the future is dropped.
pub(crate) async fn accept_http_connections(
    ctx: Arc<NodeContext>,
    opening: ShardReadyFuture,
    listener: TcpListener,
) {
    accept::accept_loop(&ctx, listener, |new, memory_slot| {
        serve(ctx.clone(), opening.clone(), new, memory_slot)
    })
    .await;
}

async fn serve(
    ctx: Arc<NodeContext>,
    opening: ShardReadyFuture,
    new: NewConnection,
    memory_slot: Rc<ConnectionMemorySlot>,
) {
    let socket = new.stream.as_raw_fd();
    let Some((stream, caller)) =
        accept::negotiate_tls(&ctx, "http", new, memory_slot.credit.clone()).await
    else {
        return;
    };
    accept::admit_if_authenticated(&ctx, &memory_slot, &caller);
    let connection = HttpConnection::new(ctx, caller, memory_slot, socket, Some(opening));
    run(connection, stream, Bytes::new()).await;
}

/// Runs a connection until it ends, times out or moves to another shard. Boxed, because it goes on
/// there.
fn run(
    connection: HttpConnection,
    stream: AcceptedStream,
    unread: Bytes,
) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let connection = Rc::new(connection);
        // Serve requests in a separate task, so that their wake-ups do not poll the deadlines.
        // Dropping the task ends it.
        let answering = tasks::spawn(answer_all(connection.clone(), stream, unread));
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
    })
}

/// Serves a connection's requests until it ends or moves to another shard. `unread` holds what an
/// earlier shard has read but not parsed.
async fn answer_all(connection: Rc<HttpConnection>, mut stream: AcceptedStream, unread: Bytes) {
    let connection = &*connection;
    let activity = &IoActivity::default();

    // Each request holds a clone until its whole response is with hyper.
    let request_count = Rc::new(());
    let stays_open = &Cell::new(false);
    let service = hyper::service::service_fn(|request| {
        let request_guard = request_count.clone();
        async move {
            let reply = routes::route_http_request(connection, request).await;
            connection.set_client_timeout(Some(limits::HTTP_IDLE_TIMEOUT));
            connection.state.add_unsent_bytes(reply.body().len() as u64);
            // After a failure, the request's body may be unread.
            stays_open
                .set(reply.status().is_success() && !reply.headers().contains_key(CONNECTION));
            Ok::<_, std::convert::Infallible>(reply.map(|bytes| Pieces {
                allocated_bytes: bytes.len(),
                bytes,
                _running: request_guard,
            }))
        }
    });

    let io = HyperIoAdapter {
        stream: MonitoredStream::new(&mut stream, connection.state.clone()),
        unread,
        activity,
    };
    let mut server = http1::Builder::new()
        .half_close(true)
        .title_case_headers(true)
        .header_read_timeout(None)
        .max_buf_size(limits::BUFFER_MAX_BYTES)
        .serve_connection(io, service);

    // Serve until the connection ends, or can move to another shard between two requests.
    let serving = poll_fn(|cx| {
        if let Poll::Ready(result) = server.poll_unpin(cx) {
            return Poll::Ready(result.map(|()| None));
        }
        let is_at_rest =
            stays_open.get() && activity.is_at_rest() && Rc::strong_count(&request_count) == 1;
        match is_at_rest.then(|| connection.plan_move()).flatten() {
            Some(plan) => Poll::Ready(Ok(Some(plan))),
            None => Poll::Pending,
        }
    });

    match serving.await {
        Ok(Some((departure, login))) => {
            let unread = server.into_parts().read_buf;
            return departure.send(stream, move |api, stream, socket| {
                run(HttpConnection::resume(api, socket, login), stream, unread)
            });
        }
        Ok(None) => {}
        Err(error) => tracing::debug!(%error, "an HTTP connection ended"),
    }

    drop(server);
    accept::close_gracefully(&mut stream).await;
    connection.wait_until_sent().await;
}
