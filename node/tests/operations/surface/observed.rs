//! What only a running cluster shows: its metrics, and its answers to an operator's orders.

use super::Surface;
use crate::run;
use crate::support::{Cluster, Node, wait_for};
use serde_json::Value;
use std::io::Write;

/// These have series only some time after their cause.
const LATE_METRICS: [&str; 7] = [
    "narad_failed_handshakes",
    "narad_fanout_lag_records",
    "narad_freeze_seconds",
    "narad_memory_used_bytes",
    "narad_moves_ended",
    "narad_moves_running",
    "narad_topic_behind_key_records",
];

impl Surface {
    /// Starts the three nodes.
    pub(super) fn add_cluster(&mut self, cluster: &mut Cluster) {
        for node in &mut cluster.nodes {
            crate::old_data::users::check_logins(node, "log");
        }
        let server = crate::with_topic(cluster);
        // Nothing may move while the orders below drain nodes.
        run(&server, "cluster pause");
        crate::produce(&server, "t", &crate::numbered("r", 3));
        crate::move_to(&server, "n3");
        self.add_metrics(cluster);

        let node = &cluster.nodes[0];
        self.add_routes(&node.get("/v1/openapi.json").unwrap());
        for path in [
            "/healthz",
            "/readyz",
            "/v1/cluster/members",
            "/v1/cluster/moves",
            "/v1/cluster/plan",
            "/v1/cluster/pause",
            "/v1/topics",
            "/v1/topics/t",
            "/v1/topics/none",
            "/v1/topics/a!",
            "/nothing",
        ] {
            self.add_answer(node, "GET", path);
        }

        for id in ["a!", "nobody", "n2"] {
            self.add_orders(node, id);
        }

        cluster.nodes[2].kill();
        crate::wait_dead(cluster, 0, "n3");
        let node = &cluster.nodes[0];
        self.add_orders(node, "n3");
        for method in ["DELETE", "POST", "PUT"] {
            self.add_answer(node, method, "/v1/cluster/pause");
        }
    }

    /// A metric with labels shows only once it has counted something, so each gets a cause.
    fn add_metrics(&mut self, cluster: &Cluster) {
        let server = cluster.nodes[0].addr();
        run(&server, "consume t --follow --count 1");
        run(&server, "topic create child --parent t");
        cluster.nodes[0].http("GET", "/?Action=ListQueues").unwrap();
        // A TLS record with an empty ClientHello.
        let mut stranger = std::net::TcpStream::connect(&server).unwrap();
        stranger.write_all(&[22, 3, 1, 0, 4, 1, 0, 0, 0]).unwrap();
        for name in LATE_METRICS {
            wait_for(name, || {
                for node in &cluster.nodes {
                    self.add_exposition(&node.http("GET", "/metrics")?.1);
                }
                self.0.get(&format!("labels {name}")).map(drop)
            });
        }
        run(&server, "topic delete child");
    }

    fn add_exposition(&mut self, text: &str) {
        for family in text.split("# TYPE ").skip(1) {
            let (name, kind) = family.lines().next().unwrap().split_once(' ').unwrap();
            self.add(format!("metrics {kind}"), name);
            let samples = family.lines().filter(|line| !line.starts_with('#'));
            let pairs = samples.flat_map(|line| line.split(['{', ',']));
            for (label, _) in pairs.filter_map(|pair| pair.split_once('=')) {
                if label != "le" {
                    self.add(format!("labels {name}"), label);
                }
            }
        }
    }

    fn add_orders(&mut self, node: &Node, id: &str) {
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
            self.add_answer(node, method, &format!("/v1/cluster/members/{id}/{order}"));
        }
    }

    fn add_answer(&mut self, node: &Node, method: &str, path: &str) {
        let (status, body) = node.http(method, path).unwrap();
        let owner = format!("answer {path} {method}");
        self.add(&owner, status.to_string());
        // A view's values depend on the moment, and its fields are in the OpenAPI document.
        if method != "GET" || status >= 400 {
            self.add_values(&owner, "", &serde_json::from_str(&body).unwrap());
        }
    }

    fn add_values(&mut self, owner: &str, path: &str, value: &Value) {
        let Some(fields) = value.as_object() else {
            return self.add(owner, format!("{path} {value}"));
        };
        for (name, field) in fields {
            self.add_values(owner, &format!("{path}.{name}"), field);
        }
    }
}
