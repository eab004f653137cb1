//! `narad dev`: a single node on loopback with default settings.

use super::contexts::{DEFAULT_SERVER, user_dir};
use crate::config::{Config, ServeArgs};
use narad_wire::tls::TlsMode;

/// Whether to run in dev mode, because no setting gives the node's identity or location.
pub(super) fn is_dev_mode(args: &ServeArgs) -> bool {
    args.config.is_none()
        && args.node_id.is_none()
        && args.data_dir.is_none()
        && args.listen.is_none()
        && args.peers.is_none()
        && args.join.is_none()
}

/// Fills in the dev defaults for missing settings, unless a configuration file is given.
pub(super) fn with_defaults(args: ServeArgs) -> ServeArgs {
    if args.config.is_some() {
        return args;
    }
    let id = args.node_id.clone().unwrap_or("dev".into());
    let listen = args.listen.clone().unwrap_or(DEFAULT_SERVER.into());
    let http = crate::user_input::host_and_port(&listen)
        .ok()
        .and_then(|(host, port)| Some(format!("{host}:{}", port.checked_add(2)?)));
    let peers = args.join.is_none().then(|| vec![format!("{id}={listen}")]);
    args.or(ServeArgs {
        data_dir: user_dir("XDG_DATA_HOME", ".local/share"),
        node_id: Some(id),
        listen: Some(listen),
        http,
        peers,
        shards: Some(1),
        cpus: Some("none".into()),
        ..ServeArgs::default()
    })
}

pub(super) fn print_banner(config: &Config) {
    let (addr, http, dir) = (&config.addr, &config.http_addr, config.data_dir.display());
    let server = if addr == DEFAULT_SERVER {
        String::new()
    } else {
        format!("  export NARAD_SERVER={addr}\n")
    };
    let scheme = match config.security.tls {
        TlsMode::Off => "http",
        _ => "https",
    };
    eprintln!(
        "
Narad runs at {addr}, with its data in {dir}; ctrl-c stops it.
Open {scheme}://{http}/, or type in another terminal:

{server}  narad topic create jobs
  echo hello | narad produce jobs
  narad consume jobs
"
    );
}
