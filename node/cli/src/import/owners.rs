//! Finds the node of a Go Narad that owns a partition. Any other node rewrites JSON and fails on
//! binary keys.

use super::source::{ImportSourceClient, ImportSourceNode, ImportSourceTopic, parse_import_url};
use crate::error::CliResult;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The source node from which an import reads a partition.
#[derive(Clone)]
pub(super) enum ImportReadRoute {
    /// The partition is read from the `--from` address, which is the source's only node.
    Alone,
    /// The partition is read directly from the source node that owns it.
    Owner(ImportSourceClient),
    /// The partition is read from `--from`, which may forward the requests. Holds the reason why
    /// the owner is not used.
    Forwarded(String),
}

pub(super) struct ImportSourceOwners {
    from: ImportSourceClient,
    /// URLs of `--from-node`, by node.
    named: BTreeMap<String, String>,
    routes: BTreeMap<String, ImportReadRoute>,
}

impl ImportSourceOwners {
    pub(super) fn new(from: ImportSourceClient, named: &[(String, String)]) -> Self {
        Self {
            from,
            named: named.iter().cloned().collect(),
            routes: BTreeMap::new(),
        }
    }

    /// Each node is tried once a run, since one that cannot be reached costs a timeout.
    pub(super) async fn route_to_owner(
        &mut self,
        owner: &str,
        topic: &ImportSourceTopic,
    ) -> CliResult<ImportReadRoute> {
        if owner.is_empty() {
            return Ok(ImportReadRoute::Alone);
        }
        if !self.routes.contains_key(owner) {
            let route = match self.find(owner, topic).await {
                Err(error) if !error.transient => ImportReadRoute::Forwarded(error.message),
                found => found?,
            };
            self.routes.insert(owner.into(), route);
        }
        Ok(self.routes[owner].clone())
    }

    /// Finds the route to an owner: at its URL of --from-node, or else at the address that the
    /// source lists.
    async fn find(&self, owner: &str, topic: &ImportSourceTopic) -> CliResult<ImportReadRoute> {
        if let Some(url) = self.named.get(owner) {
            return self
                .from
                .connect_to_peer(url, topic)
                .await
                .map(ImportReadRoute::Owner);
        }

        let members = self.from.fetch_cluster_members().await?;
        let Some(ImportSourceNode { addr, .. }) = members.iter().find(|member| member.id == owner)
        else {
            return Ok(ImportReadRoute::Forwarded(
                "it is not among the members".into(),
            ));
        };
        if members.len() == 1 {
            return Ok(ImportReadRoute::Alone);
        }

        match member_url(&self.from.url, addr, self.from.has_login()) {
            Ok(url) => self
                .from
                .connect_to_peer(&url, topic)
                .await
                .map(ImportReadRoute::Owner),
            Err(why) => Ok(ImportReadRoute::Forwarded(format!(
                "its address {addr:?} {why}"
            ))),
        }
    }
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || ip(host).is_some_and(|ip| ip.is_loopback())
}

/// The URL for a source node's `HOST:PORT`, if sending credentials there is as safe as sending them
/// to `from`.
fn member_url(from: &str, addr: &str, has_login: bool) -> Result<String, &'static str> {
    const MALFORMED: &str = "is not HOST:PORT";
    let from = parse_import_url(from).ok_or(MALFORMED)?;
    let (scheme, from_host) = from.scheme_str().zip(from.host()).ok_or(MALFORMED)?;
    let (host, port) = addr.rsplit_once(':').ok_or(MALFORMED)?;
    // A node that binds every interface may not know its own host.
    let unspecified = host.is_empty() || ip(host).is_some_and(|ip| ip.is_unspecified());
    let host = if unspecified { from_host } else { host };
    narad_text::user_input::split_host_and_port(&format!("{host}:{port}"))
        .map_err(|_| MALFORMED)?;
    match (is_loopback(from_host), is_loopback(host)) {
        (false, true) => Err("would be this machine"),
        // A loopback `--from` may be a tunnel, which keeps the login off the network.
        (true, false) if has_login && scheme == "http" => {
            Err("would get the login in clear text over the network, unlike --from")
        }
        _ => Ok(format!("{scheme}://{host}:{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::member_url;

    #[test]
    fn the_login_goes_only_where_it_is_as_safe() {
        for (from, addr, has_login, url) in [
            ("http://a:1", "b:2", true, Some("http://b:2")),
            ("https://a/old", "b:2", true, Some("https://b:2")),
            ("http://a:1", ":2", true, Some("http://a:2")),
            ("http://[::1]:1", "[::]:2", true, Some("http://[::1]:2")),
            ("http://localhost:1", "b:2", false, Some("http://b:2")),
            ("http://localhost:1", "b:2", true, None),
            ("http://a:1", "127.0.0.1:2", false, None),
            ("http://a:1", "b/path?:2", true, None),
            ("http://a:1", "user@b:2", true, None),
        ] {
            let made = member_url(from, addr, has_login).ok();
            assert_eq!(made.as_deref(), url, "{from} {addr}");
        }
    }
}
