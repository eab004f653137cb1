//! RPC handlers for purge, cancel, pause, consumers and jobs.

use crate::api::Api;
use narad_base::methods::RpcResult;
use narad_core::ids::{Offset, PartitionIndex};
use narad_schema::client_capnp::{CancelOutcome as WireOutcome, node};
use narad_wire::convert::{list_len, write_record};
use narad_wire::rpc::{deliveries_message_bytes, with_message_capacity};
use narad_wire::view::{CancelOutcome, JobsQuery, PauseView};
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

pub(super) async fn jobs(
    api: &Api,
    params: node::ListJobsParams,
    results: &mut node::ListJobsResults,
) -> RpcResult {
    let params = params.get()?;
    let query = JobsQuery {
        state: convert::job_state_from_wire(params.get_state().map_err(capnp::Error::from)?),
        partition: params.get_partition(),
        offset: params.get_from(),
        one_partition: params.get_one_partition(),
        max_records: params.get_max_records(),
    };

    let view = api
        .list_unacked_jobs(params.get_topic()?.to_str()?, query)
        .await?;

    let sizes = view
        .jobs
        .iter()
        .map(|job| job.record.bytes() + job.reason.as_ref().map_or(0, String::len));
    let bytes = sizes.sum();
    let mut answer =
        with_message_capacity(deliveries_message_bytes(view.jobs.len(), bytes), || {
            results.get()
        });

    write_fields!(answer.reborrow(), view; unreached[unreached]);
    if let Some((partition, offset)) = view.next {
        answer.set_more(true);
        answer.set_next_partition(partition);
        answer.set_next_offset(offset);
    }

    let mut list = answer.init_jobs(list_len(view.jobs.len()));
    for (index, job) in (0..).zip(&view.jobs) {
        let mut entry = list.reborrow().get(index);
        write_fields!(entry.reborrow(), job; partition, offset, deliveries, held_ms, due_in_ms, consumer, user, address, reason_lost);
        if let Some(reason) = &job.reason {
            entry.set_reason(reason);
        }
        write_record(entry.init_record(), job.record.get());
    }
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
