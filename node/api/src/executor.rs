//! One shard executor: its data plane and the RPC and HTTP servers in front of it.

use crate::api::relocation::{self, Arrivals, Hosts};
use crate::api::{Frontend, redrive, schedules};
use crate::{http, rpc};
use futures::FutureExt;
use futures::channel::oneshot;
use glommio::net::TcpListener;
use narad_base::context::NodeContext;
use narad_base::messages::ShardRequest;
use narad_core::ids::ShardIndex;
use narad_shard::consumers::ConsumeRouter;
use narad_shard::{ShardError, lifecycle};
use narad_wire::runtime::cold;
use std::os::fd::{FromRawFd, IntoRawFd};
use std::sync::Arc;
use tokio::sync::mpsc;

/// A shard that is ready to be started on its own thread.
pub struct UnstartedShard {
    ctx: Arc<NodeContext>,
    index: ShardIndex,
    requests: mpsc::Receiver<ShardRequest>,
    http: Option<std::net::TcpListener>,
    hosts: Hosts,
    arrivals: Arrivals,
}

/// Creates the node's shards, one for each channel of requests.
pub fn create_shards(
    ctx: &Arc<NodeContext>,
    requests: Vec<mpsc::Receiver<ShardRequest>>,
    mut http: Vec<std::net::TcpListener>,
) -> Vec<UnstartedShard> {
    let (hosts, arrivals) = Hosts::new(ctx.config.shards);
    let shards = (0..).zip(requests).zip(arrivals);
    shards
        .map(|((index, requests), arrivals)| UnstartedShard {
            ctx: ctx.clone(),
            index: ShardIndex(index),
            requests,
            http: http.pop(),
            hosts: hosts.clone(),
            arrivals,
        })
        .collect()
}

impl UnstartedShard {
    /// Runs the shard with its RPC and HTTP servers until the node stops.
    pub fn run(self) -> futures::future::LocalBoxFuture<'static, Result<(), ShardError>> {
        // A future without a box would be compiled in the crate that awaits it.
        Box::pin(run_until_stopped(self))
    }
}

/// Opens a shard, serves its clients until the node stops, and closes it.
async fn run_until_stopped(unstarted: UnstartedShard) -> Result<(), ShardError> {
    let UnstartedShard {
        ctx,
        index,
        requests,
        http,
        hosts,
        arrivals,
    } = unstarted;

    // HTTP starts first and ends last: health probes get answers during a long recovery and a slow
    // stop.
    let (frontend_sender, frontend_receiver) = oneshot::channel();
    let _http_task = http.map(|listener| {
        // SAFETY: the descriptor is a listening socket, and its owner gives it up here.
        let listener = unsafe { TcpListener::from_raw_fd(listener.into_raw_fd()) };
        cold::spawn(http::accept_http_connections(
            ctx.clone(),
            frontend_receiver.shared(),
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
    let announcer_task = cold::spawn(narad_shard::consumers::announce_owner_changes(
        shard.clone(),
    ));
    let frontend = Frontend { router, hosts };
    let _ = frontend_sender.send(frontend.clone());

    // The first shard runs all of the node's redrives, and on the leader the schedules.
    let schedule_task =
        (index.0 == 0).then(|| cold::spawn(schedules::run_schedules(shard.clone())));
    let redrive_task =
        (index.0 == 0).then(|| cold::spawn(redrive::run_active_redrives(frontend.clone())));
    let hosting_task = cold::spawn(relocation::host_connections(frontend.clone(), arrivals));
    let rpc_task = cold::spawn(rpc::accept_rpc_connections(frontend, listener));

    lifecycle::run_shard(shard.clone(), requests).await;
    drop((schedule_task, redrive_task, hosting_task, announcer_task));
    rpc_task.cancel().await;
    lifecycle::close_shard(&shard).await;
    Ok(())
}
