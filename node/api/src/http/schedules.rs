//! The HTTP routes of schedules.

use super::bodies::{Json, NoQuery};
use super::call::HttpCall;
use super::reply::HandlerResult;
use hyper::Method;
use narad_text::json::schedule::{NewSchedule, ScheduleJson, SchedulesJson};

pub(super) async fn list(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<SchedulesJson>> {
    let api = call.caller_api_session().await?;
    let views = api.list_schedules(call.args[0]).await?;
    Ok(Json(views.as_slice().into()))
}

pub(super) async fn set(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(body): Json<NewSchedule>,
) -> HandlerResult<Json<ScheduleJson>> {
    let api = call.caller_api_session().await?;
    let view = api
        .set_schedule(call.args[0], call.args[1], body.decode()?)
        .await?;
    Ok(Json((&view).into()))
}

pub(super) async fn delete(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<ScheduleJson>> {
    let api = call.caller_api_session().await?;
    let view = api.delete_schedule(call.args[0], call.args[1]).await?;
    Ok(Json((&view).into()))
}

pub(super) async fn pause(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<ScheduleJson>> {
    let api = call.caller_api_session().await?;
    let is_paused = call.head.method == Method::POST;
    let view = api
        .pause_schedule(call.args[0], call.args[1], is_paused)
        .await?;
    Ok(Json((&view).into()))
}
