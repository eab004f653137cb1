//! Rewrites responses for clients of Narad's Go implementation, where a field name means something
//! different there.
//!
//! Its clients get it by adding [`GO_CLIENT_PATH_PREFIX`] to the server's address, which also gives
//! them [its batches](super::go_batches) and [its leniency](super::go_leniency). Everything else is
//! the same under both.

use super::call::HttpCall;
use super::reply::{Reply, empty_response};
use narad_core::ids::NodeId;
use narad_core::meta::MetaState;
use serde_json::{Value, json};

pub(super) const GO_CLIENT_PATH_PREFIX: &str = "/go";

pub(super) fn rewrite_for_go_client(call: &HttpCall<'_>, route: &str, mut reply: Reply) -> Reply {
    let status = status_for_go_client(call, reply.status().as_u16());
    *reply.status_mut() = status.try_into().expect("a status of ours");

    let change: fn(&mut Value) = match route {
        _ if !reply.status().is_success() => error,
        "/v1/cluster/members/{id}/decommission" if !call.head.method.is_safe() => {
            return empty_response(204);
        }
        "/v1/topics" | "/v1/topics/{topic}" | "/v1/topics/{topic}/children" => topic,
        _ => return reply,
    };
    reply.map(|body| {
        let Ok(mut value) = serde_json::from_slice(&body) else {
            return body;
        };
        mark_unavailable_partitions(&mut value, &call.connection.ctx.applied_metadata());
        change(&mut value);
        format!("{value}\n").into()
    })
}

/// Their Go client takes 502 for an unknown outcome, but 504 for a request that had no effect.
pub(super) fn status_for_go_client(call: &HttpCall<'_>, status: u16) -> u16 {
    match status {
        504 if call.is_from_go_3_client() => 502,
        status => status,
    }
}

/// If a topic's `partition_stats` lack the figures of an owner, says of each whether it is real.
fn mark_unavailable_partitions(topic: &mut Value, state: &MetaState) {
    let Some(all_stats) = topic["partition_stats"].as_array() else {
        return;
    };
    let is_known = |stats: &Value| {
        let index = stats["index"].as_u64().unwrap_or_default();
        topic["partitions"][index as usize]["known"] == true
    };
    if all_stats.iter().all(is_known) {
        return;
    }

    let mut marked = all_stats.clone();
    for stats in &mut marked {
        if is_known(stats) {
            stats["status"] = "ok".into();
            continue;
        }

        let owner = NodeId(stats["owner_node"].as_str().unwrap_or_default().into());
        stats["status"] = "owner_unavailable".into();
        stats["owner_liveness"] = match state.is_alive(&owner) {
            true => "unreachable".into(),
            false => "dead".into(),
        };
    }

    topic["partition_stats"] = Value::Array(marked);
    topic["partial"] = true.into();
}

fn error(value: &mut Value) {
    let error = value["error"].take();
    *value = json!({ "error": error["message"], "code": error["code"], "hint": error["hint"] });
}

fn topic(value: &mut Value) {
    if let Some(Value::Array(topics)) = value.get_mut("topics") {
        return topics.iter_mut().for_each(topic);
    }
    let count = value
        .as_object_mut()
        .and_then(|fields| fields.remove("partition_count"));
    let Some(count) = count else {
        return;
    };
    value["partitions"] = count;
    for child in value["children"].as_array_mut().into_iter().flatten() {
        *child = child["name"].take();
    }
    if let Value::Object(fields) = value {
        fields.retain(|_, field| *field != json!("") && *field != json!([]));
    }
}
