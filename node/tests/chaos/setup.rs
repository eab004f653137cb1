//! The cluster under test: its topics, the arguments of its nodes, and how a client is made.

use crate::access;
use crate::extras::DELAY_MAX_MS;
use crate::support::{COMMON_ARGS, quick};
use narad_launch::network::ip;
use narad_wire::build_view;
use narad_wire::client::{ClientOptions, Credentials, Settings};
use narad_wire::runtime::Tokio;
use std::time::Duration;

pub(crate) type Client = narad_wire::client::Client<Tokio>;

/// What a cluster has beside the usual.
#[derive(Debug, Default)]
pub(crate) struct Options {
    /// Fewer topics, calls and seconds of waiting: enough for a case that aims at a few steps.
    pub(crate) is_light: bool,
    pub(crate) child: bool,
    /// A topic with a retention by age.
    pub(crate) retention: bool,
    /// TLS and logins are required, and users change.
    pub(crate) users: bool,
    /// A topic that deletes what is acked, and is purged and paused.
    pub(crate) upkeep: bool,
    /// A queue that is used through SQS. Its calls are not signed, so it excludes `users`.
    pub(crate) sqs: bool,
    /// What the first node runs until its upgrade.
    pub(crate) old_program: Option<String>,
}

pub(crate) const RETENTION_MS: u64 = 8_000;
const _: () = assert!(DELAY_MAX_MS < RETENTION_MS);

pub(crate) struct Topic {
    pub(crate) name: &'static str,
    pub(crate) partitions: u32,
    pub(crate) parent: Option<&'static str>,
    /// 0: it keeps all its records.
    pub(crate) retention_ms: u64,
}

/// The ordered topic. A cluster with an old member cannot create it.
pub(crate) const ORDERED: &str = "steps";
pub(crate) const PURGED: &str = "jobs";
/// The topic of `job_control.rs`. The usual load leaves it alone.
pub(crate) const WAITING: &str = "waiting";
/// The topic of `schedule.rs`, which only its schedule writes to.
pub(crate) const SCHEDULED: &str = "ticks";
/// The topics of `keys.rs`. The usual load leaves them alone.
pub(crate) const REPLACING: &str = "latest";
pub(crate) const FAIR: &str = "tenants";
/// The topic of `key_purges.rs`. The usual load leaves it alone.
pub(crate) const PURGED_KEYS: &str = "accounts";
pub(crate) const SQS_QUEUE: &str = "letters";

impl Options {
    pub(crate) fn light() -> Self {
        Self {
            is_light: true,
            ..Self::default()
        }
    }

    /// They live through a round. A child also gets records of its own.
    pub(crate) fn topics(&self) -> impl Iterator<Item = Topic> {
        let is_full = !self.is_light;
        let has_usual = !(self.is_light && self.upkeep);
        [
            (has_usual, "orders", if is_full { 5 } else { 3 }, None, 0),
            (is_full || self.child, "mail", 2, None, 0),
            (has_usual, ORDERED, 2, None, 0),
            (self.child, "mail-copy", 2, Some("mail"), 0),
            (self.retention, "brief", 2, None, RETENTION_MS),
            (self.upkeep, PURGED, 2, None, 0),
            (self.sqs, SQS_QUEUE, 3, None, 0),
        ]
        .into_iter()
        .filter(|(is_wanted, ..)| *is_wanted)
        .map(|(_, name, partitions, parent, retention_ms)| Topic {
            name,
            partitions,
            parent,
            retention_ms,
        })
    }
}

/// Made, written, moved and deleted all the time; only its files are checked.
pub(crate) const SCRATCH: &str = "scratch";

pub(crate) const SEGMENT_BYTES: usize = 1 << 20;
pub(crate) const SCRUB_EVERY_MS: u64 = 10_000;

pub(crate) fn topic_settings() -> Settings {
    build_view!(Settings {
        visibility_ms: 2_000,
    })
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

/// Only a cluster of four or more has a node with many shards, unless `NARAD_CHAOS_SHARDS` sets
/// those of all.
fn shards(host: usize) -> String {
    std::env::var("NARAD_CHAOS_SHARDS").unwrap_or(["1", "2", "1", "8"][host % 4].into())
}

pub(crate) fn join_arg(host: usize, hosts: usize) -> String {
    let others = (0..hosts).filter(|other| *other != host).map(addr);
    format!("--join={}", Vec::from_iter(others).join(","))
}

pub(crate) fn node_args(host: usize, generation: u32, hosts: usize) -> Vec<String> {
    let cluster = if generation == 0 {
        let peers: Vec<_> = (0..hosts)
            .map(|host| format!("{}={}", node_id(host, 0), addr(host)))
            .collect();
        format!("--peers={}", peers.join(","))
    } else {
        join_arg(host, hosts)
    };
    let security = match access::tls() {
        Some(_) => format!("--certs-dir={}", access::CERTS_DIR),
        None => "--insecure".into(),
    };

    let own = [
        cluster,
        security,
        format!("--node-id={}", node_id(host, generation)),
        format!("--listen={}", addr(host)),
        format!("--http={}", http_addr(host)),
        format!("--shards={}", shards(host)),
        format!("--segment-bytes={SEGMENT_BYTES}"),
        format!("--scrub-every-ms={SCRUB_EVERY_MS}"),
    ];

    let timings = COMMON_ARGS
        .into_iter()
        .chain(quick::TIMEOUTS)
        .filter(|arg| !arg.starts_with("--segment-bytes"));
    ["--snapshot-entries=32"]
        .into_iter()
        .chain(timings)
        .map(String::from)
        .chain(own)
        .collect()
}

/// An administrator.
pub(crate) fn client(addrs: impl IntoIterator<Item = String>) -> Client {
    client_with(addrs, access::credentials(access::ADMIN.get()))
}

/// The user of producers and consumers.
pub(crate) fn worker(addrs: impl IntoIterator<Item = String>) -> Client {
    client_with(addrs, access::credentials(access::WORKER.get()))
}

/// It gives up soon, so that a silent node does not stop the load.
pub(crate) fn client_with(
    addrs: impl IntoIterator<Item = String>,
    credentials: Credentials,
) -> Client {
    let options = ClientOptions {
        deadline: Duration::from_secs(3),
        attempt: Duration::from_millis(1_500),
        ..ClientOptions::new(addrs.into_iter().collect())
    };
    Client::secure(Tokio, options, credentials)
}

/// For the test's own calls. It outlasts most faults, and a TLS handshake on a busy machine.
pub(crate) const ORDER_DEADLINE: Duration = Duration::from_secs(20);

pub(crate) fn patient(hosts: impl IntoIterator<Item = usize>) -> Client {
    with_deadline(&client(hosts.into_iter().map(addr)), ORDER_DEADLINE)
}

/// An administrator at the same nodes who waits for so long.
pub(crate) fn with_deadline(hasty: &Client, deadline: Duration) -> Client {
    let options = ClientOptions {
        deadline,
        attempt: deadline,
        ..hasty.options().clone()
    };
    Client::secure(Tokio, options, access::credentials(access::ADMIN.get()))
}

/// Connections of clients last as long as one call of this.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, work)
}
