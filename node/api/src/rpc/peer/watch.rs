//! Another node's watch of the topics for which its consumers wait.

use super::PeerServer;
use futures::future::{Either, select};
use narad_base::faults::{self, Quantity, check_size_limit};
use narad_base::methods::RpcResult;
use narad_core::watch::{CallId, Subject, WATCH_SUBJECTS_MAX};
use narad_schema::peer_capnp::peer;
use narad_shard::limits::WATCH_CALL_MS;
use narad_shard::peers::{read_subject, write_subjects};
use narad_wire::convert::list_len;
use narad_wire::error::WireFault;
use std::pin::pin;
use std::time::Duration;

pub(super) async fn call(
    server: &PeerServer,
    params: peer::WatchParams,
    results: &mut peer::WatchResults,
) -> RpcResult {
    let wait_ms = params.get()?.get_wait_ms().min(WATCH_CALL_MS);
    let wait = Duration::from_millis(wait_ms.into());
    let (id, subjects) = read_call(params)?;
    let waiting = server.watched.call(&server.shard, id, subjects, wait);

    // A watch must not delay closing the connection at shutdown.
    let woken = match select(pin!(waiting), pin!(server.connection.closing())).await {
        Either::Left((woken, _)) => woken?,
        Either::Right(_) => return Err(faults::shutting_down()),
    };

    write_subjects(results.get().init_woken(list_len(woken.len())), &woken);
    Ok(())
}

fn read_call(params: peer::WatchParams) -> Result<(CallId, Vec<Subject>), WireFault> {
    let params = params.get()?;
    let subjects = params.get_add()?;
    check_size_limit(
        Quantity::Of("subjects", "watch"),
        subjects.len() as usize,
        WATCH_SUBJECTS_MAX,
    )?;

    let id = CallId {
        watch: params.get_watch(),
        sequence: params.get_sequence(),
    };
    Ok((id, subjects.iter().map(read_subject).collect()))
}
