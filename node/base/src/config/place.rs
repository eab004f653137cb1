//! Validates a node's listen addresses, cluster membership and CPU settings.
//!
//! Invariants: ports do not collide; nothing binds beyond loopback unless the operator said so.

use super::problems::ConfigProblemCollector;
use super::{BootstrapMode, CpuPinning, ServeArgs};
use crate::limits;
use narad_core::budget::min_memory_budget_bytes;
use narad_core::ids::NodeId;
use narad_text::user_input;
use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};

pub(super) fn parse_bootstrap_mode(
    args: &ServeArgs,
    node_id: &Option<NodeId>,
    problems: &mut ConfigProblemCollector,
) -> Option<BootstrapMode> {
    let list = |items: &Option<Vec<String>>| items.as_deref().map(user_input::split_list);
    match (&list(&args.peers), &list(&args.join)) {
        (Some(_), Some(_)) => {
            problems.add(
                "--peers",
                "cannot stand beside --join: founders take --peers, later members --join",
            );
            None
        }
        (None, None) => Some(BootstrapMode::Restart),
        (None, Some(join)) => {
            problems.add_unless(
                (1..=limits::SEED_ADDRESSES_MAX).contains(&join.len()),
                "--join",
                || format!("takes 1 to {} addresses", limits::SEED_ADDRESSES_MAX),
            );
            for addr in join {
                check_addr("--join", addr, problems);
            }
            Some(BootstrapMode::Join(join.clone()))
        }
        (Some(peers), None) => founders(peers, node_id, problems).map(BootstrapMode::Found),
    }
}

/// Parses the `ID=HOST:PORT` items of `--peers`.
fn founders(
    peers: &[String],
    node_id: &Option<NodeId>,
    problems: &mut ConfigProblemCollector,
) -> Option<Vec<(NodeId, String)>> {
    let mut founders = Vec::new();
    let mut ids = BTreeSet::new();
    let mut addrs = BTreeSet::new();
    for peer in peers {
        let Some((id, addr)) = peer.split_once('=') else {
            problems.add(
                "--peers",
                format!("{peer:?} is not of the form ID=HOST:PORT"),
            );
            continue;
        };

        check_addr("--peers", addr, problems);
        match NodeId::parse(id) {
            Ok(id) => {
                problems.add_unless(ids.insert(id.clone()), "--peers", || {
                    format!("{id} is named twice")
                });
                problems.add_unless(addrs.insert(addr), "--peers", || {
                    format!("{addr} is named twice")
                });
                founders.push((id, addr.to_owned()));
            }
            Err(error) => problems.add("--peers", format!("{id:?} {error}")),
        }
    }

    problems.add_unless(
        (1..=limits::SEED_ADDRESSES_MAX).contains(&peers.len()),
        "--peers",
        || format!("takes 1 to {} founders", limits::SEED_ADDRESSES_MAX),
    );
    if let Some(id) = node_id
        && !ids.contains(id)
    {
        problems.add(
            "--peers",
            format!("does not name {id}, this node: list every founder, this one included"),
        );
    }
    Some(founders)
}

fn check_addr(flag: &'static str, addr: &str, problems: &mut ConfigProblemCollector) {
    if let Err(why) = user_input::split_host_and_port(addr) {
        problems.add(flag, why);
    }
}

pub(super) struct BindAddresses {
    pub(super) listen: SocketAddr,
    pub(super) bulk: SocketAddr,
    pub(super) http: Option<SocketAddr>,
}

/// Resolves the address that a flag asks to listen at.
fn bind_addr(
    flag: &'static str,
    text: &str,
    has_run: bool,
    problems: &mut ConfigProblemCollector,
) -> Option<SocketAddr> {
    let text = text.trim();
    match text.to_socket_addrs().map(|mut addrs| addrs.next()) {
        Ok(Some(addr)) if addr.port() != 0 => {
            if text.parse::<SocketAddr>().is_err() {
                let family = if addr.is_ipv4() { "IPv4" } else { "IPv6" };
                tracing::info!("{flag} {text} is served at {addr} only ({family})");
            }
            Some(addr)
        }
        Ok(Some(_)) => {
            problems.add(
                flag,
                "needs a port of 1 to 65535: this address is advertised to others",
            );
            None
        }
        Ok(None) | Err(_) => {
            match user_input::split_host_and_port(text) {
                Ok(_) => problems.add_unresolved(flag, text, has_run),
                Err(why) => problems.add(flag, why),
            }
            None
        }
    }
}

pub(super) fn resolve_listen_addresses(
    args: &ServeArgs,
    requires_tls_and_login: bool,
    has_run: bool,
    problems: &mut ConfigProblemCollector,
) -> Option<BindAddresses> {
    let listen = match &args.listen {
        None => {
            problems.add(
                "--listen",
                "is missing: say where clients and peers connect",
            );
            None
        }
        Some(text) => bind_addr("--listen", text, has_run, problems),
    };

    let bulk = match &args.bulk {
        Some(text) => bind_addr("--bulk", text, has_run, problems),
        None => listen.and_then(|listen| match listen.port().checked_add(1) {
            Some(port) => Some(SocketAddr::new(listen.ip(), port)),
            None => {
                problems.add(
                    "--bulk",
                    "is missing, and there is no port after --listen's",
                );
                None
            }
        }),
    };

    let http = args
        .http
        .as_ref()
        .and_then(|text| bind_addr("--http", text, has_run, problems));

    for (flag, addr) in [("--listen", listen), ("--bulk", bulk), ("--http", http)] {
        if let Some(addr) = addr
            && !addr.ip().is_loopback()
            && !requires_tls_and_login
            && args.insecure != Some(true)
        {
            problems.add(
                flag,
                format!(
                    "{addr} can be reached from other machines without TLS and a login: name a --certs-dir (see narad cert) \
                     and require both, bind a loopback address, or restrict it by the network and say --insecure"
                ),
            );
        }
    }

    let listen = listen?;
    let bulk = bulk?;
    problems.add_unless(listen != bulk, "--bulk", || {
        format!("{bulk} is the same as --listen")
    });
    if let Some(http) = http {
        problems.add_unless(http != listen && http != bulk, "--http", || {
            let other = if http == listen { "--listen" } else { "--bulk" };
            format!("{http} is taken by {other}")
        });
    }
    Some(BindAddresses { listen, bulk, http })
}

pub(super) fn resolve_shards_cpus_memory(
    args: &ServeArgs,
    problems: &mut ConfigProblemCollector,
) -> (u32, CpuPinning, u64) {
    let cpus = match args.cpus.as_deref().map(str::trim) {
        None => CpuPinning::Auto,
        Some("none") => CpuPinning::None,
        Some(list) => match parse_cpus(list) {
            Ok(list) => CpuPinning::List(list),
            Err(message) => {
                problems.add("--cpus", message);
                CpuPinning::None
            }
        },
    };

    let usable_cpus = match &cpus {
        CpuPinning::List(list) => list.len(),
        CpuPinning::Auto | CpuPinning::None => {
            std::thread::available_parallelism().map_or(1, Into::into)
        }
    };
    // By default there is a shard for each CPU but one, or fewer if the memory is too small for
    // them.
    let shards_by_cpus = u32::try_from(usable_cpus)
        .unwrap_or(1)
        .saturating_sub(1)
        .max(1);
    let memory = args
        .memory
        .unwrap_or_else(crate::process::memory::default_budget_bytes);
    let shards_by_memory = (1..=shards_by_cpus)
        .rev()
        .find(|shards| min_memory_budget_bytes(*shards) <= memory);
    let shards = args.shards.or(shards_by_memory).unwrap_or(1);

    problems.add_unless(
        (1..=limits::SHARDS_MAX).contains(&shards),
        "--shards",
        || format!("must be 1 to {}", limits::SHARDS_MAX),
    );

    let min_memory = min_memory_budget_bytes(shards.min(limits::SHARDS_MAX));
    problems.add_unless(
        args.memory.is_none() || memory >= min_memory,
        "--memory",
        || {
            let min_mib = min_memory.div_ceil(1 << 20);
            format!("must be at least {min_mib}MiB with --shards {shards}")
        },
    );
    (shards, cpus, memory.max(min_memory))
}

fn parse_cpus(text: &str) -> Result<Vec<usize>, String> {
    let allowed = crate::process::cpus::allowed_by_affinity();
    let mut list = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (Ok(first), Ok(last)) = (first.trim().parse::<usize>(), last.trim().parse::<usize>())
        else {
            return Err(format!("{part:?} is neither a CPU nor a range like 0-3"));
        };
        if first > last || last >= nix::sched::CpuSet::count() {
            return Err(format!("{part:?} is not a range of CPUs"));
        }

        for cpu in first..=last {
            if list.contains(&cpu) {
                return Err(format!("CPU {cpu} is named twice"));
            }
            if !allowed.contains(&cpu) {
                let exists =
                    std::path::Path::new(&format!("/sys/devices/system/cpu/cpu{cpu}")).exists();
                return Err(match exists {
                    true => format!("CPU {cpu} is not allowed to this process"),
                    false => format!("CPU {cpu} does not exist"),
                });
            }
            list.push(cpu);
        }
    }
    Ok(list)
}
