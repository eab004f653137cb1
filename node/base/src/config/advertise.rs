//! The addresses that a node advertises to peers and clients.
//!
//! Invariants: an address that cannot lead to this node is refused before it is advertised.

use super::place::BindAddresses;
use super::problems::ConfigProblemCollector;
use super::{BootstrapMode, ServeArgs};
use narad_core::ids::NodeId;
use narad_text::user_input;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

/// The advertised `host:port` for RPC, for partition copies, and for HTTP (empty without that
/// port).
pub(super) fn advertised_addresses(
    args: &ServeArgs,
    binds: &BindAddresses,
    start: &Option<BootstrapMode>,
    node_id: Option<&NodeId>,
    problems: &mut ConfigProblemCollector,
) -> Option<(String, String, String)> {
    let listen = binds.listen;
    let (own_addr, other_addrs) = members(start, node_id);
    let (host, port) = match (&args.advertise, own_addr) {
        (Some(text), _) => given("--advertise", text, listen.port(), problems)?,
        (None, Some(own_addr)) => {
            problems.add_unless(leads_to(own_addr, listen), "--peers", || {
                format!(
                    "names this node at {own_addr}, but it listens at {listen}: make them agree, or say by which host \
                     others reach it (--advertise)"
                )
            });
            (own_addr.rsplit_once(':')?.0.to_owned(), listen.port())
        }
        (None, None) if listen.ip().is_unspecified() => {
            let why = format!(
                "is missing: --listen {listen} binds every interface, so say by which host others reach this node"
            );
            problems.add("--advertise", why);
            return None;
        }
        (None, None) => (bracket(&listen.ip().to_string()), listen.port()),
    };

    // Port forwarding is assumed to shift all ports by the same amount.
    let advertised_for = |bind: SocketAddr| {
        if bind.ip() != listen.ip() && !bind.ip().is_unspecified() {
            return Some((bracket(&bind.ip().to_string()), bind.port()));
        }
        let shifted = i32::from(port) + i32::from(bind.port()) - i32::from(listen.port());
        Some((
            host.clone(),
            u16::try_from(shifted).ok().filter(|port| *port > 0)?,
        ))
    };

    let bulk = match &args.advertise_bulk {
        Some(text) => given("--advertise-bulk", text, binds.bulk.port(), problems)?,
        None => advertised_for(binds.bulk).or_else(|| {
            problems.add(
                "--advertise-bulk",
                "is missing, and no port follows from --advertise's",
            );
            None
        })?,
    };

    check_reach("--advertise", &host, listen, &other_addrs, problems);
    if bulk.0 != host {
        check_reach(
            "--advertise-bulk",
            &bulk.0,
            binds.bulk,
            &other_addrs,
            problems,
        );
    }

    let text = |(host, port): (String, u16)| format!("{host}:{port}");
    let http = binds
        .http
        .and_then(advertised_for)
        .map(text)
        .unwrap_or_default();
    Some((text((host, port)), text(bulk), http))
}

/// This node's address in the list of founding members, and the configured addresses of the other
/// nodes.
fn members<'a>(
    start: &'a Option<BootstrapMode>,
    node_id: Option<&NodeId>,
) -> (Option<&'a str>, Vec<&'a str>) {
    let Some(start) = start else {
        return (None, Vec::new());
    };
    let own = match start {
        BootstrapMode::Found(founders) => founders.iter().find(|(id, _)| Some(id) == node_id),
        BootstrapMode::Join(_) | BootstrapMode::Restart => None,
    };
    let own = own.map(|(_, addr)| addr.as_str());
    let mut others = start.addresses();
    others.retain(|addr| Some(*addr) != own);
    (own, others)
}

/// Parses an advertised `HOST` or `HOST:PORT`. The port defaults to `bound_port`.
fn given(
    flag: &'static str,
    text: &str,
    bound_port: u16,
    problems: &mut ConfigProblemCollector,
) -> Option<(String, u16)> {
    let text = text.trim();
    let is_only_port = text
        .strip_prefix(':')
        .unwrap_or(text)
        .parse::<u32>()
        .is_ok();
    let parsed = if text.is_empty() {
        Err("is empty".to_owned())
    } else if is_only_port {
        Err(format!("{text:?} is only a port"))
    } else if user_input::is_valid_host(text) {
        Ok((text, bound_port))
    } else {
        user_input::split_host_and_port(text)
    };

    let why = match parsed {
        Ok((host, _))
            if user_input::parse_ip(host)
                .is_some_and(|ip| ip.is_unspecified() || ip.is_multicast()) =>
        {
            format!("{host} is no address that others can connect to")
        }
        Ok((host, port)) => return Some((bracket(host), port)),
        Err(why) => why,
    };
    problems.add(
        flag,
        format!("{why}; it takes the host by which others reach this node, as HOST or HOST:PORT"),
    );
    None
}

/// Nodes on other machines reach neither a loopback address nor a port that is bound to one.
fn check_reach(
    flag: &'static str,
    host: &str,
    bind: SocketAddr,
    others: &[&str],
    problems: &mut ConfigProblemCollector,
) {
    let is_local = |ip: IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
    let advertises_loopback =
        host.eq_ignore_ascii_case("localhost") || user_input::parse_ip(host).is_some_and(is_local);
    if !advertises_loopback && !bind.ip().is_loopback() {
        return;
    }

    match others.iter().find(|addr| is_elsewhere(addr)) {
        Some(other) if advertises_loopback => problems.add(
            flag,
            format!(
                "others would be given {host}, which leads to their own loopback, and {other} is on another machine: \
                 listen on an address that it can reach, and advertise that"
            ),
        ),
        Some(other) => tracing::warn!("{other} is on another machine and cannot reach {bind} as {host} unless the port is forwarded"),
        None => {}
    }
}

/// Whether an address is certainly another machine's: only this machine's can be bound. Nothing is
/// sent.
fn is_elsewhere(addr: &str) -> bool {
    let foreign = |addr: SocketAddr| {
        let bound = UdpSocket::bind((addr.ip(), 0));
        !addr.ip().is_loopback()
            && bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
    };
    addr.to_socket_addrs().is_ok_and(|mut all| all.all(foreign))
}

/// Whether connecting to `addr` can reach `listen`, judged without DNS: a host name may resolve to
/// anything.
fn leads_to(addr: &str, listen: SocketAddr) -> bool {
    match addr.parse::<SocketAddr>() {
        Ok(addr) if !listen.ip().is_unspecified() => addr == listen,
        _ => addr.rsplit_once(':').map(|(_, port)| port) == Some(&listen.port().to_string()),
    }
}

fn bracket(host: &str) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}
