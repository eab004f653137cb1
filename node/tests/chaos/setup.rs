//! The cluster under test: its topics, the arguments of its nodes, and how a client is made.

use crate::network::ip;
use crate::support::QUICK;
use narad_wire::client::{ClientOptions, TopicSettingsView};
use narad_wire::runtime::Tokio;
use std::time::Duration;

pub(crate) type Client = narad_wire::client::Client<Tokio>;

pub(crate) struct Topic {
    pub(crate) name: &'static str,
    pub(crate) partitions: u32,
    pub(crate) parent: Option<&'static str>,
}

/// They live through a round and keep all their records.
pub(crate) const TOPICS: &[Topic] = &[
    Topic {
        name: "orders",
        partitions: 5,
        parent: None,
    },
    Topic {
        name: "mail",
        partitions: 2,
        parent: None,
    },
];

/// Made, written, moved and deleted all the time; only its files are checked.
pub(crate) const SCRATCH: &str = "scratch";

pub(crate) const SEGMENT_BYTES: usize = 1 << 20;
pub(crate) const SCRUB_EVERY_MS: u64 = 10_000;

pub(crate) fn topic_settings() -> TopicSettingsView {
    TopicSettingsView {
        visibility_ms: 2_000,
        ..TopicSettingsView::default()
    }
}

/// Of RPC; those of copies and of HTTP follow.
pub(crate) const PORT: u16 = 7420;

pub(crate) fn addr(host: usize) -> String {
    format!("{}:{PORT}", ip(host))
}

pub(crate) fn http_addr(host: usize) -> String {
    format!("{}:{}", ip(host), PORT + 2)
}

/// The name of a host's node, after so many others were decommissioned there.
pub(crate) fn node_id(host: usize, generation: u32) -> String {
    format!("n{}.{generation}", host + 1)
}

pub(crate) fn node_args(host: usize, generation: u32, hosts: usize) -> Vec<String> {
    let cluster = if generation == 0 {
        let peers: Vec<_> = (0..hosts)
            .map(|host| format!("{}={}", node_id(host, 0), addr(host)))
            .collect();
        format!("--peers={}", peers.join(","))
    } else {
        let others: Vec<_> = (0..hosts)
            .filter(|other| *other != host)
            .map(addr)
            .collect();
        format!("--join={}", others.join(","))
    };
    let own = [
        cluster,
        format!("--node-id={}", node_id(host, generation)),
        format!("--listen={}", addr(host)),
        format!("--http={}", http_addr(host)),
        format!("--shards={}", 1 + host % 2),
        format!("--segment-bytes={SEGMENT_BYTES}"),
        format!("--scrub-every-ms={SCRUB_EVERY_MS}"),
    ];
    let timings = QUICK
        .into_iter()
        .filter(|arg| !arg.starts_with("--segment-bytes"));
    [
        "serve",
        "--insecure",
        "--cpus=none",
        "--snapshot-entries=32",
    ]
    .into_iter()
    .chain(timings)
    .map(String::from)
    .chain(own)
    .collect()
}

pub(crate) fn program() -> String {
    std::env::var("NARAD_CHAOS_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_narad").into())
}

/// It gives up soon, so that a silent node does not stop the load.
pub(crate) fn client(addrs: impl IntoIterator<Item = String>) -> Client {
    let options = ClientOptions {
        deadline: Duration::from_secs(3),
        attempt: Duration::from_millis(1_500),
        ..ClientOptions::new(addrs.into_iter().collect())
    };
    Client::with(Tokio, options)
}

/// Connections of clients last as long as one call of this.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, work)
}
