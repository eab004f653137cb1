//! RPC handlers for schedules.

use crate::api::Api;
use narad_base::methods::RpcResult;
use narad_schema::client_capnp::node;
use narad_wire::convert::{list_len, read_record, write_each, write_schedule};
use narad_wire::error::WireFault;
use narad_wire::view::Schedule;

pub(super) async fn set(
    api: &Api,
    params: node::SetScheduleParams,
    results: &mut node::SetScheduleResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = params.get_topic()?.to_str()?;
    let name = params.get_name()?.to_str()?;

    let mut schedule =
        Schedule::cron(params.get_cron()?.to_str()?).zone(params.get_zone()?.to_str()?);
    schedule.every_ms = params.get_every_ms();
    schedule.max_late_ms = params.get_max_late_ms();
    schedule.job = read_record(params.get_job()?).map_err(WireFault::malformed)?;

    let view = api.set_schedule(topic, name, schedule).await?;
    write_schedule(results.get().init_schedule(), &view);
    Ok(())
}

pub(super) async fn delete(
    api: &Api,
    params: node::DeleteScheduleParams,
    results: &mut node::DeleteScheduleResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = params.get_topic()?.to_str()?;

    let view = api
        .delete_schedule(topic, params.get_name()?.to_str()?)
        .await?;
    write_schedule(results.get().init_schedule(), &view);
    Ok(())
}

pub(super) async fn pause(
    api: &Api,
    params: node::PauseScheduleParams,
    results: &mut node::PauseScheduleResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = params.get_topic()?.to_str()?;
    let name = params.get_name()?.to_str()?;

    let view = api.pause_schedule(topic, name, params.get_paused()).await?;
    write_schedule(results.get().init_schedule(), &view);
    Ok(())
}

pub(super) async fn list(
    api: &Api,
    params: node::ListSchedulesParams,
    results: &mut node::ListSchedulesResults,
) -> RpcResult {
    let views = api
        .list_schedules(params.get()?.get_topic()?.to_str()?)
        .await?;

    let list = results.get().init_schedules(list_len(views.len()));
    write_each(list, &views, write_schedule);
    Ok(())
}
