//! The connection of a client command to the cluster.
//!
//! Invariants: an address with no listener is reported at once. Once connected, the client retries
//! reads at other nodes, and never retries a change whose outcome is unknown.

use crate::contexts::GlobalArgs;
use crate::error::{CliError, CliResult};
use crate::terminal::output::ProgressDisplay;
use narad_text::user_input;
use narad_wire::client::{Client, ClientOptions, MemberView};
use narad_wire::error::WireError;
use narad_wire::runtime::Tokio;
use std::ops::Deref;
use std::time::{Duration, Instant};

/// How long a call may take without `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long each step of a dial may take: enough for TLS over a round trip of more than a second.
/// After that a new dial is the better hope, since a balancer may lead it to another node.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// What a client command works with: the client, and how to print.
pub(crate) struct CliSession {
    client: Client<Tokio>,
    /// Machine-readable output is wanted.
    pub json: bool,
    /// `--timeout`, if it was given.
    pub timeout: Option<Duration>,
    /// The words with which a question names the default context, if that is in use.
    pub in_context: String,
    has_tls: bool,
}

impl Deref for CliSession {
    type Target = Client<Tokio>;

    fn deref(&self) -> &Self::Target {
        &self.client
    }
}

impl CliSession {
    /// Connects to the first server that can be reached.
    ///
    /// # Errors
    /// [`CliError`] when none can be, or an address makes no sense.
    pub(crate) async fn open(global: &GlobalArgs) -> CliResult<Self> {
        let (servers, credentials) = crate::contexts::resolve_servers_and_credentials(global)?;
        let deadline = global.timeout.unwrap_or(TIMEOUT);
        let mut options = ClientOptions::new(servers.clone());
        options.deadline = deadline;
        options.pool.connect_deadline = DIAL_TIMEOUT;
        let has_tls = credentials.tls.is_some();
        let client = Client::secure(Tokio, options, credentials);

        let Err(error) = connect_within(&client, deadline).await else {
            return Ok(Self {
                client,
                json: global.json,
                timeout: global.timeout,
                in_context: crate::contexts::in_default_context(global),
                has_tls,
            });
        };
        // A fault is a refusal, and not an unreachable server.
        if error.fault().is_some() {
            return Err(error.into());
        }

        let mut error = CliError::from(error);
        if servers.len() > 1 {
            error.message = format!(
                "none of {} can be reached; the last: {}",
                servers.join(", "),
                error.message
            );
        }
        if let Some(hint) = other_family(&client, &servers[0]).await {
            error.set_hint(hint);
        }
        Err(error)
    }

    /// The address of a member, for a call that is meant for that node alone.
    ///
    /// # Errors
    /// [`WireError::Connect`] if another node answers there, as may happen to a dead member.
    pub(super) async fn address_of<'a>(
        &self,
        member: &'a MemberView,
    ) -> Result<&'a str, WireError> {
        let node = self.pool().info(&member.addr).await?;
        if node.id == member.id {
            return Ok(&member.addr);
        }

        Err(WireError::Connect {
            addr: member.addr.clone(),
            message: format!("node {} answers there, expected {}", node.id, member.id),
            retry_after_ms: 0,
        })
    }

    /// Warns that a removed node's key remains valid.
    pub(super) fn warn_node_key_still_valid(&self, node: &str) {
        if self.has_tls {
            ProgressDisplay::new(self.json).print_notice(&format!("the TLS key of {node} stays valid: delete its key file, or replace all keys with narad cert ca --rotate"));
        }
    }
}

/// Dials silent servers again until `timeout` has passed. A quick failure is final.
async fn connect_within(client: &Client<Tokio>, timeout: Duration) -> Result<(), WireError> {
    let began = Instant::now();
    let time_left = || timeout.saturating_sub(began.elapsed());
    // During its backoff, the pool would only repeat the last error.
    let pause = client.options().pool.backoff_max;

    loop {
        let dialled = Instant::now();
        let outcome = client.connect_any(time_left()).await;
        let was_silent =
            matches!(outcome, Err(WireError::Connect { .. })) && dialled.elapsed() >= DIAL_TIMEOUT;
        if !was_silent || time_left() <= pause {
            return outcome;
        }
        tokio::time::sleep(pause).await;
    }
}

/// `localhost` has two addresses, and a node serves one of them: says so if it is the other one.
async fn other_family(client: &Client<Tokio>, server: &str) -> Option<String> {
    let (host, port) = user_input::split_host_and_port(server).ok()?;
    let (other, family) = match host {
        "127.0.0.1" | "localhost" => (format!("[::1]:{port}"), "IPv6"),
        "[::1]" => (format!("127.0.0.1:{port}"), "IPv4"),
        _ => return None,
    };
    let time = Duration::from_millis(narad_wire::limits::DISCOVERED_NODE_CONNECT_MS);
    client.connect(&other, time).await.ok()?;
    Some(format!(
        "a node serves this port on {family} only: use --server {other}"
    ))
}
