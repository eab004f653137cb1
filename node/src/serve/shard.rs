//! One shard executor: its data plane and the RPC and HTTP servers in front of it.

use crate::api::relocation::{self, Arrivals, Hosts};
use crate::api::{Frontend, redrive};
use crate::{http, rpc};
use futures::FutureExt;
use futures::channel::oneshot;
use glommio::net::TcpListener;
use narad_base::context::NodeContext;
use narad_base::messages::ShardRequest;
use narad_core::ids::ShardIndex;
use narad_shard::consumers::ConsumeRouter;
use narad_shard::{ShardError, lifecycle};
use std::os::fd::{FromRawFd, IntoRawFd};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Runs one shard with its RPC and HTTP servers until the node stops.
pub(super) async fn run_shard_executor(
    ctx: Arc<NodeContext>,
    index: ShardIndex,
    requests: mpsc::Receiver<ShardRequest>,
    http: Option<std::net::TcpListener>,
    (hosts, arrivals): (Hosts, Arrivals),
) -> Result<(), ShardError> {
    // HTTP starts first and ends last: health probes get answers during a long recovery and a slow stop.
    let (opened, opening) = oneshot::channel();
    let _http = http.map(|listener| {
        // SAFETY: the descriptor is a listening socket, and its owner gives it up here.
        let listener = unsafe { TcpListener::from_raw_fd(listener.into_raw_fd()) };
        glommio::spawn_local(http::accept_http_connections(
            ctx.clone(),
            opening.shared(),
            listener,
        ))
    });
    let listen = ctx.config.listen;
    let shard = lifecycle::open_shard(ctx, index).await?;
    let listener = TcpListener::bind(listen).map_err(|error| ShardError::Listen {
        addr: listen.to_string(),
        message: error.to_string(),
    })?;
    tracing::info!(shard = %index, %listen, "shard started");
    let router = ConsumeRouter::new(shard.clone());
    let frontend = Frontend { router, hosts };
    let _ = opened.send(frontend.clone());
    let redrives = (index.0 == 0)
        .then(|| glommio::spawn_local(redrive::run_active_redrives(frontend.clone())));
    let hosting = glommio::spawn_local(relocation::host_connections(frontend.clone(), arrivals));
    let rpc = glommio::spawn_local(rpc::accept_rpc_connections(frontend, listener));
    lifecycle::run_shard(shard.clone(), requests).await;
    drop((redrives, hosting));
    rpc.cancel().await;
    lifecycle::close_shard(&shard).await;
    Ok(())
}
