//! Rewrites responses for clients of Narad's Go implementation, where a field name means something
//! different there.
//!
//! Its clients get it by adding [`GO_CLIENT_PATH_PREFIX`] to the server's address. Everything else
//! is the same under both.

use super::reply::{Reply, empty_response};
use serde_json::{Value, json};

pub(super) const GO_CLIENT_PATH_PREFIX: &str = "/go";

pub(super) fn rewrite_for_go_client(route: &str, method: &hyper::Method, reply: Reply) -> Reply {
    let change: fn(&mut Value) = match route {
        _ if !reply.status().is_success() => error,
        "/v1/cluster/members/{id}/decommission" if !method.is_safe() => return empty_response(204),
        "/v1/topics" | "/v1/topics/{topic}" | "/v1/topics/{topic}/children" => topic,
        _ => return reply,
    };
    reply.map(|body| {
        let Ok(mut value) = serde_json::from_slice(&body) else {
            return body;
        };
        change(&mut value);
        format!("{value}\n").into()
    })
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
