//! One HTTP connection and its deadlines.

use super::{limits, routes};
use crate::api::Api;
use crate::consumers::Router;
use crate::context::NodeContext;
use crate::faults;
use futures::AsyncWriteExt;
use futures::channel::oneshot;
use futures::future::{Shared, select};
use glommio::net::{TcpListener, TcpStream};
use glommio::timer::sleep;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use narad_wire::error::WireFault;
use std::cell::{Cell, OnceCell};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::compat::FuturesAsyncReadCompatExt;

/// Resolves when the shard has opened its WALs.
type Opening = Shared<oneshot::Receiver<Router>>;

pub(super) struct Connection {
    pub(super) ctx: Arc<NodeContext>,
    opening: Opening,
    api: OnceCell<Api>,
    /// When the client has taken too long. `None` while it waits for us.
    deadline: Cell<Option<Instant>>,
}

/// Accepts connections until the future is dropped.
pub(crate) async fn listen(ctx: Arc<NodeContext>, opening: Opening, listener: TcpListener) {
    crate::accept::each(listener, |stream, permit| {
        let connection = Connection {
            ctx: ctx.clone(),
            opening: opening.clone(),
            api: OnceCell::new(),
            deadline: Cell::new(Some(Instant::now() + limits::FIRST_REQUEST)),
        };
        async move {
            select(pin!(connection.serve(stream)), pin!(connection.overdue())).await;
            drop(permit);
        }
    })
    .await;
}

impl Connection {
    pub(super) async fn api(&self) -> Result<&Api, WireFault> {
        let router = self
            .opening
            .clone()
            .await
            .map_err(|_| faults::shutting_down())?;
        Ok(self.api.get_or_init(|| Api::new(router)))
    }

    /// Gives the client so long for its next step.
    pub(super) fn allow(&self, time: Option<Duration>) {
        self.deadline.set(time.map(|time| Instant::now() + time));
    }

    async fn overdue(&self) {
        loop {
            let left = self.deadline.get().map_or(Duration::MAX, |at| {
                at.saturating_duration_since(Instant::now())
            });
            if left.is_zero() {
                return;
            }
            // The deadline may move closer meanwhile.
            sleep(left.min(limits::FIRST_REQUEST)).await;
        }
    }

    async fn serve(&self, mut stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let service = hyper::service::service_fn(|request| async move {
            let reply = routes::answer(self, request).await;
            self.allow(Some(limits::IDLE));
            Ok::<_, std::convert::Infallible>(reply)
        });
        let served = http1::Builder::new()
            .half_close(true)
            .title_case_headers(true)
            .header_read_timeout(None)
            .max_buf_size(limits::BUFFER_MAX_BYTES)
            .serve_connection(TokioIo::new((&mut stream).compat()), service);
        if let Err(error) = served.await {
            tracing::debug!(%error, "an HTTP connection ended");
        }
        let _ = stream.close().await;
        select(
            futures::io::copy(stream, &mut futures::io::sink()),
            pin!(sleep(limits::LINGER)),
        )
        .await;
    }
}
