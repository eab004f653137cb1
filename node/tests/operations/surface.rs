//! Routes, JSON fields, flags and metric names only grow: `surface.txt` has those of an earlier release.
//!
//! `NARAD_RECORD_SURFACE=PROGRAM` writes the file anew from that program.

use crate::support::{Cluster, Node, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;

const MEMBERS: &str = "/v1/cluster/members";

/// One line for each leaf: its path and type, or its value if that is the same in every run.
fn leaves(path: String, value: &Value, exact: bool, into: &mut BTreeSet<String>) {
    let shown = match value {
        Value::Object(fields) => {
            return fields
                .iter()
                .for_each(|(name, field)| leaves(format!("{path}.{name}"), field, exact, into));
        }
        Value::Array(items) => {
            items
                .iter()
                .for_each(|item| leaves(format!("{path}[]"), item, exact, into));
            "list".into()
        }
        _ if exact => value.to_string(),
        Value::Null | Value::Number(_) => "number".into(),
        Value::Bool(_) => "bool".into(),
        Value::String(_) => "text".into(),
    };
    into.insert(format!("{path} {shown}"));
}

fn ask(node: &Node, method: &str, path: &str, into: &mut BTreeSet<String>) {
    let (status, body) = node.http(method, path).unwrap();
    leaves(
        format!("{method} {path} {status} "),
        &serde_json::from_str(&body).unwrap(),
        method != "GET" || status >= 400,
        into,
    );
}

fn orders(node: &Node, id: &str, into: &mut BTreeSet<String>) {
    for (method, order) in [
        ("GET", "forget"),
        ("POST", "forget"),
        ("PUT", "forget"),
        ("POST", "forget?accept_loss=true&deaths=x"),
        ("POST", "forget?accept_loss=true&deaths=99"),
        ("POST", "forget?accept_loss=true"),
        ("GET", "decommission"),
        ("POST", "decommission"),
        ("DELETE", "decommission"),
    ] {
        ask(node, method, &format!("{MEMBERS}/{id}/{order}"), into);
    }
}

fn flags(program: &str, command: &[&str], into: &mut BTreeSet<String>) {
    let help = crate::text(
        &std::process::Command::new(program)
            .args(command)
            .arg("-h")
            .output()
            .unwrap(),
    );
    let named = help
        .lines()
        .filter_map(|line| line.strip_prefix("      --")?.split("  ").next());
    let own =
        named.filter(|flag| command.is_empty() || !into.contains(&format!("narad  --{flag}")));
    let own: Vec<_> = own
        .map(|flag| format!("narad {} --{flag}", command.join(" ")))
        .collect();
    into.extend(own);
    into.insert(format!("narad {}", command.join(" ")).trim().into());
    let listed = help
        .lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| !line.is_empty());
    for name in listed
        .filter_map(|line| line.split(' ').nth(2))
        .filter(|name| !["", "help"].contains(name))
    {
        flags(program, &[command, &[name]].concat(), into);
    }
}

#[test]
fn what_was_there_is_still_there() {
    let recorded = std::env::var("NARAD_RECORD_SURFACE");
    let mut cluster = Cluster::founders("surface", 3, &[]);
    if let Ok(program) = &recorded {
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.program.clone_from(program));
    }
    let server = crate::with_topic(&mut cluster);
    crate::produce(&server, "t", &crate::numbered("r", 3));
    crate::move_to(&server, "n3");
    let mut seen = BTreeSet::new();
    let node = &cluster.nodes[0];
    flags(&node.program, &[], &mut seen);
    wait_for("the move is listed", || {
        node.get("/v1/cluster/moves")?["finished"].get(0).map(drop)
    });
    for path in [
        "/healthz",
        "/readyz",
        MEMBERS,
        "/v1/cluster/moves",
        "/v1/cluster/plan",
        "/v1/cluster/pause",
        "/v1/topics",
        "/v1/topics/t",
        "/v1/topics/none",
        "/v1/topics/a!",
        "/nothing",
    ] {
        ask(node, "GET", path, &mut seen);
    }
    let metrics = node.http("GET", "/metrics").unwrap().1;
    seen.extend(
        metrics
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE "))
            .map(String::from),
    );
    for id in ["a!", "nobody", "n2"] {
        orders(node, id, &mut seen);
    }
    cluster.nodes[2].kill();
    crate::wait_dead(&mut cluster, 0, "n3");
    let node = &cluster.nodes[0];
    orders(node, "n3", &mut seen);
    for method in ["DELETE", "POST", "PUT"] {
        ask(node, method, "/v1/cluster/pause", &mut seen);
    }
    if recorded.is_ok() {
        // What these lists hold depends on the moment.
        seen.retain(|line| {
            ![".notes[]", ".copies[]", ".moves[]", ".tails[]"]
                .iter()
                .any(|list| line.contains(list))
        });
        return std::fs::write(
            "tests/operations/surface.txt",
            seen.into_iter().map(|line| line + "\n").collect::<String>(),
        )
        .unwrap();
    }
    let before = std::fs::read_to_string("tests/operations/surface.txt").unwrap();
    let gone: Vec<_> = before
        .lines()
        .filter(|line| !seen.contains(*line))
        .collect();
    assert!(gone.is_empty(), "{gone:?}");
}
