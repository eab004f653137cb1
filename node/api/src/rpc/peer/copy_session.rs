//! RPC handlers for the source's side of a partition copy. Each call goes to the shard of its
//! partition.

use super::PeerServer;
use narad_base::faults::parse_node_id;
use narad_base::messages::{CopySessionInfo, MoveStepRequest, ReplySender};
use narad_base::methods::RpcResult;
use narad_base::metrics::{DirectionLabel, MoveDirection};
use narad_core::ids::{CopyId, Epoch, HandoffId, MoveId, PartitionKey};
use narad_core::leases::LeaseSyncRequest;
use narad_core::moves::Steer;
use narad_schema::peer_capnp::{manifest, peer};
use narad_wire::convert::{
    CopyManifest, list_len, read_partition_key, read_segment, write_copy_manifest, write_manifest,
    write_ranges,
};
use narad_wire::error::WireFault;

async fn ask_shard<T>(
    server: &PeerServer,
    key: PartitionKey,
    request: impl FnOnce(ReplySender<Result<T, WireFault>>) -> MoveStepRequest,
) -> Result<T, WireFault> {
    let channel = server.shard.channel_of(key);
    channel.send_and_await_reply(request).await?
}

pub(in crate::rpc) async fn open(
    server: &PeerServer,
    params: peer::OpenCopyParams,
    results: &mut peer::OpenCopyResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let target = parse_node_id(params.get_target()?.to_str()?)?;
    server.sender.check_claimed_id(target.as_str())?;

    let request = |answer| MoveStepRequest::OpenCopy {
        key,
        epoch: Epoch(params.get_epoch()),
        move_id: MoveId(params.get_move_id()),
        target,
        answer,
    };
    let view = ask_shard(server, key, request).await?;

    // A target of 0.21.0 would ask for whole ranges without this.
    results.get().set_sends_pieces(true);
    fill(results.get().init_manifest(), view);
    Ok(())
}

pub(in crate::rpc) async fn refresh(
    server: &PeerServer,
    params: peer::RefreshCopyParams,
    results: &mut peer::RefreshCopyResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);

    let request = |answer| MoveStepRequest::RefreshCopy {
        key,
        move_id: MoveId(params.get_move_id()),
        steer: params.get_steer().then_some(if params.get_steer_keyed() {
            Steer::All
        } else {
            Steer::Unkeyed
        }),
        answer,
    };
    let view = ask_shard(server, key, request).await?;

    results
        .get()
        .set_steering(server.ctx().steered.steering_for_partition(key).is_some());
    fill(results.get().init_manifest(), view);
    Ok(())
}

fn fill(builder: manifest::Builder<'_>, view: CopySessionInfo) {
    let copy = CopyManifest {
        manifest: view.manifest,
        write_bytes_per_s: view.write_bytes_per_s,
        bulk_token: view.bulk_token,
    };
    write_copy_manifest(builder, &copy);
}

pub(in crate::rpc) async fn check_prefix(
    server: &PeerServer,
    params: peer::CheckPrefixParams,
    results: &mut peer::CheckPrefixResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let segment = read_segment(params.get_segment()?);
    let request = |answer| MoveStepRequest::CheckPrefix {
        key,
        move_id: MoveId(params.get_move_id()),
        segment,
        answer,
    };
    let same = ask_shard(server, key, request).await?;
    results.get().set_match(same);
    Ok(())
}

pub(in crate::rpc) async fn recheck(
    server: &PeerServer,
    params: peer::RecheckParams,
    results: &mut peer::RecheckResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let segment = read_segment(params.get_segment()?).id;

    let request = |answer| MoveStepRequest::Recheck {
        key,
        move_id: MoveId(params.get_move_id()),
        segment,
        answer,
    };
    let outcome = ask_shard(server, key, request).await?;

    results.get().set_changed(outcome.changed);
    results.get().set_removed(outcome.removed);
    let list = results.get().init_damaged(list_len(outcome.damaged.len()));
    write_ranges(list, &outcome.damaged);
    Ok(())
}

pub(in crate::rpc) async fn freeze(
    server: &PeerServer,
    params: peer::FreezeParams,
    results: &mut peer::FreezeResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let staged = params
        .has_staged()
        .then_some(read_segment(params.get_staged()?));

    let request = |answer| MoveStepRequest::Freeze {
        staged,
        key,
        move_id: MoveId(params.get_move_id()),
        handoff_id: HandoffId(params.get_handoff_id()),
        answer,
    };
    let capture = ask_shard(server, key, request).await?;

    results.get().set_settle_us(capture.settle_us);
    write_manifest(results.get().init_capture(), &capture.manifest);

    if let Some(tail) = capture.tail {
        results.get().set_tail(&tail.bytes);
        let metrics = &server.ctx().metrics;
        let direction = MoveDirection::Out;
        metrics
            .copied_bytes
            .get_or_create(&DirectionLabel { direction })
            .inc_by(tail.bytes.len() as u64);
        metrics.tails_from_memory.inc();
    }
    Ok(())
}

pub(in crate::rpc) async fn renew(
    server: &PeerServer,
    params: peer::RenewFreezeParams,
    _: &mut peer::RenewFreezeResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let request = |answer| MoveStepRequest::RenewFreeze {
        key,
        handoff_id: HandoffId(params.get_handoff_id()),
        answer,
    };
    ask_shard(server, key, request).await
}

pub(in crate::rpc) async fn close(
    server: &PeerServer,
    params: peer::CloseCopyParams,
    _: &mut peer::CloseCopyResults,
) -> RpcResult {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let request = |answer| MoveStepRequest::CloseCopy {
        key,
        move_id: MoveId(params.get_move_id()),
        answer,
    };
    ask_shard(server, key, request).await
}

pub(in crate::rpc) async fn lease_update(
    server: &PeerServer,
    params: peer::LeaseUpdateParams,
    results: &mut peer::LeaseUpdateResults,
) -> RpcResult {
    let params = params.get()?;
    let copy = CopyId {
        key: read_partition_key(params.get_partition()?),
        epoch: Epoch(params.get_epoch()),
    };

    let request = |answer| MoveStepRequest::LeaseUpdate {
        copy,
        bulk_token: params.get_bulk_token(),
        call: LeaseSyncRequest {
            stream: params.get_stream(),
            seq: params.get_seq(),
            applied: params.get_applied(),
            handover: params.get_handover(),
        },
        answer,
    };
    let update = ask_shard(server, copy.key, request).await?;

    results.get().set_update(&update);
    Ok(())
}
