//! RPC handlers for purge, cancel, pause, consumers, keys and single jobs.

use crate::api::Api;
use narad_base::methods::RpcResult;
use narad_core::ids::{Offset, PartitionIndex};
use narad_schema::client_capnp::{CancelOutcome as WireOutcome, node};
use narad_wire::view::{CancelOutcome, PauseView};
use narad_wire::{convert, write_fields};

pub(super) async fn purge(
    api: &Api,
    params: node::PurgeTopicParams,
    results: &mut node::PurgeTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let purged = api
        .purge_topic(params.get_name()?.to_str()?, params.get_dry_run(), false)
        .await?;
    results.get().set_ids_still_count(purged.ids_still_count);
    let view = purged.view;
    write_fields!(results.get(), view; records, unreached[unreached]);
    Ok(())
}

pub(super) async fn purge_with_ids(
    api: &Api,
    params: node::PurgeTopicAndIdsParams,
    results: &mut node::PurgeTopicAndIdsResults,
) -> RpcResult {
    let params = params.get()?;
    let purged = api
        .purge_topic(params.get_name()?.to_str()?, params.get_dry_run(), true)
        .await?;
    let view = purged.view;
    write_fields!(results.get(), view; records, unreached[unreached]);
    Ok(())
}

pub(super) async fn purge_key(
    api: &Api,
    params: node::PurgeKeyParams,
    results: &mut node::PurgeKeyResults,
) -> RpcResult {
    let params = params.get()?;
    let name = params.get_topic()?.to_str()?;
    let purged = api
        .purge_key(name, params.get_key()?, params.get_dry_run())
        .await?;
    results.get().set_ids_still_count(purged.ids_still_count);
    results.get().set_remaining(purged.remaining);
    let view = purged.view;
    write_fields!(results.get(), view; records, unreached[unreached]);
    Ok(())
}

pub(super) async fn keys(
    api: &Api,
    params: node::ListKeysParams,
    results: &mut node::ListKeysResults,
) -> RpcResult {
    let params = params.get()?;
    let view = api
        .list_keys(params.get_topic()?.to_str()?, params.get_max_keys())
        .await?;
    write_fields!(results.get(), view; keys[key_jobs], unindexed, unreached[unreached]);
    Ok(())
}

pub(super) async fn cancel(
    api: &Api,
    message: node::CancelParams,
    results: &mut node::CancelResults,
) -> RpcResult {
    let params = message.get()?;
    let topic = params.get_topic()?.to_string()?;
    let id = params.get_dedup_id()?.to_vec();
    let key = params.has_key().then_some(params.get_key()?.to_vec());
    let named = super::records::parse_optional_partition(params.get_partition())?;
    drop(message);
    let outcome = match api.cancel_by_dedup_id(&topic, named, key, id).await? {
        CancelOutcome::NotFound => WireOutcome::NotFound,
        CancelOutcome::Waiting => WireOutcome::Waiting,
        CancelOutcome::Running => WireOutcome::Running,
    };
    results.get().set_outcome(outcome);
    Ok(())
}

pub(super) async fn pause(
    api: &Api,
    params: node::PauseTopicParams,
    results: &mut node::PauseTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let view: PauseView = api
        .set_topic_paused(params.get_name()?.to_str()?, params.get_paused())
        .await?;
    write_fields!(results.get(), view; unreached[unreached]);
    Ok(())
}

pub(super) async fn consumers(
    api: &Api,
    params: node::ListConsumersParams,
    results: &mut node::ListConsumersResults,
) -> RpcResult {
    let view = api
        .list_consumers(params.get()?.get_topic()?.to_str()?)
        .await?;
    write_fields!(results.get(), view; consumers[consumer], unreached[unreached]);
    Ok(())
}

pub(super) async fn settle_job(
    api: &Api,
    params: node::SettleJobParams,
    _: &mut node::SettleJobResults,
) -> RpcResult {
    let params = params.get()?;
    let place = (
        PartitionIndex(params.get_partition()),
        Offset(params.get_offset()),
    );
    let action = convert::job_action_from_wire(params.get_action().map_err(capnp::Error::from)?);
    api.force_settle_job(params.get_topic()?.to_str()?, place, action)
        .await
}

pub(super) async fn redrive_job(
    api: &Api,
    params: node::RedriveJobParams,
    results: &mut node::RedriveJobResults,
) -> RpcResult {
    let params = params.get()?;
    let name = params.get_topic()?.to_str()?;
    let partition = params.get_partition();
    let place = (PartitionIndex(partition), Offset(params.get_offset()));
    let to = api.redrive_job(name, place).await?;
    results.get().set_to(&to);
    Ok(())
}
