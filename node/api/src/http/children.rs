//! The HTTP routes that list, attach and detach child topics, which get a copy of each record of
//! their parent.

use super::bodies::{Json, NoQuery};
use super::call::HttpCall;
use super::reply::{HandlerResult, Problem};
use super::topics::{AffectedTopicsResponse, Topic, describe_topic_in_url};
use narad_base::faults::refusal::refusal_of;
use narad_core::meta::Refusal;
use narad_wire::view::{Attach, ChildView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, JsonSchema)]
struct Child {
    #[serde(flatten)]
    view: ChildView,
    /// The same as `lag_records`.
    lag_messages: u64,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Children {
    parent: String,
    children: Vec<Child>,
}

pub(super) async fn list(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Children>> {
    let parent = describe_topic_in_url(call).await?;
    Ok(Json(Children {
        parent: parent.name,
        children: parent
            .children
            .into_iter()
            .map(|view| Child {
                lag_messages: view.lag_records,
                view,
            })
            .collect(),
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AttachRequest {
    child: String,
    #[serde(default)]
    delay_ms: u64,
    /// The child topic also gets the records that its parent already stores.
    #[serde(default)]
    from_start: bool,
}

pub(super) async fn attach(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(wanted): Json<AttachRequest>,
) -> HandlerResult<Json<Topic>> {
    let attach = Attach {
        parent: call.args[0].into(),
        delay_ms: wanted.delay_ms,
        from_start: wanted.from_start,
    };
    let api = call.caller_api_session().await?;
    let child = api.attach_child_topic(&wanted.child, &attach).await?.topic;
    let mut parent = Topic::from_topic_view(call, describe_topic_in_url(call).await?);
    let of_child = |warning| format!("{}: {warning}", child.name);
    parent
        .warnings
        .extend(child.warnings().into_iter().map(of_child));
    Ok(Json(parent))
}

pub(super) async fn detach(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<AffectedTopicsResponse> {
    let api = call.caller_api_session().await?;
    let name = call.args[1];
    let parent = Some(call.args[0]);

    let detaching = async {
        let affected_topics = AffectedTopicsResponse::from_removal_preview(
            api.preview_detach_child(name, parent).await,
        )?;
        api.detach_child_topic(name, parent)
            .await
            .map(|()| affected_topics)
    };

    match detaching.await {
        Ok(affected_topics) => Ok(affected_topics),
        Err(fault) if matches!(refusal_of(&fault), Some(Refusal::Conflict { .. })) => {
            Err(Problem::new(
                404,
                "notAttached",
                fault.message,
                "see /v1/topics/PARENT/children",
            ))
        }
        Err(fault) => Err(fault.into()),
    }
}
