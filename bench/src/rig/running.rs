//! The way to a cluster that a user runs.
//!
//! Invariants: servers and logins are found as `narad` finds them; a call that is meant for one
//! node goes to that node's own address.

use super::moves::Mover;
use crate::error::{RigError, call};
use crate::limits::CALL_DEADLINE;
use crate::servers::Servers;
use crate::stop::Stop;
use narad_cli::GlobalArgs;
use narad_wire::client::{Client, MemberView};

/// Connects to every living member of the cluster that these options name.
pub(crate) async fn connect(global: &GlobalArgs, stop: &Stop) -> Result<Mover, RigError> {
    narad_cli::announce_default_context(global);
    let (addresses, credentials) = narad_cli::resolve_servers_and_credentials(global)
        .map_err(|error| RigError::Failed(format!("{error}; {}", error.hint)))?;
    let deadline = global.timeout.unwrap_or(CALL_DEADLINE);

    // The named servers may be only some of the members, or a proxy.
    let named = Servers::secure(&addresses, &credentials, deadline);
    let client = named.next();
    let mut members = call("looking at the members", client.members().await)?.members;
    members.retain(|member| member.status == "alive");
    for member in &members {
        require_reachable(client, member).await?;
    }

    let own_addresses = Vec::from_iter(members.iter().map(|member| member.addr.clone()));
    let servers = match own_addresses.is_empty() {
        true => named,
        false => Servers::secure(&own_addresses, &credentials, deadline),
    };
    Mover::of(servers, stop).await
}

/// A client would quietly call another node instead, and measure that one.
async fn require_reachable(client: &Client, member: &MemberView) -> Result<(), RigError> {
    let why = match client.pool().info(&member.addr).await {
        Ok(node) if node.id == member.id => return Ok(()),
        Ok(node) => format!("{} answers there", node.id),
        Err(error) => error.to_string(),
    };
    Err(RigError::Failed(format!(
        "cannot reach {} at {}: {why}; start that node, or run this on a machine that reaches \
         every node",
        member.id, member.addr
    )))
}
