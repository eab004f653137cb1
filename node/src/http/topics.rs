//! The topic routes.

use super::call::Call;
use super::reply::{Problem, Reply, json};
use narad_core::retention::Retention;
use narad_wire::error::ErrorCode;

pub(super) async fn list(call: &Call<'_>) -> Result<Reply, Problem> {
    let mut topics = call.api().await?.topics(true).await?;
    topics.sort_by_key(|topic| topic.id);
    Ok(json(200, &serde_json::json!({ "topics": topics })))
}

pub(super) async fn describe(call: &Call<'_>) -> Result<Reply, Problem> {
    let name = call.args[0];
    let hint = "see /v1/topics";
    match call.api().await?.topic(name, Retention::default()).await {
        Ok(topic) => Ok(json(200, &topic)),
        Err(fault) => Err(match fault.code {
            ErrorCode::Invalid => Problem::invalid("this is not a topic name", hint),
            ErrorCode::UnknownTopic => Problem::new(
                404,
                "unknownTopic",
                format!("there is no topic {name}"),
                hint,
            ),
            _ => fault.into(),
        }),
    }
}
