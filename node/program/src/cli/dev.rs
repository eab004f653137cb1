//! `narad dev`: a single node on loopback with default settings.

use narad_base::config::{Config, ServeArgs};
use narad_base::data_dir;
use narad_cli::{DEFAULT_SERVER, narad_xdg_dir, wrap_text};
use narad_wire::tls::TlsMode;
use std::path::Path;

/// The variables that may hold the login for another cluster.
const LOGIN_VARIABLES: [&str; 7] = [
    "NARAD_CONTEXT",
    "NARAD_USER",
    "NARAD_PASSWORD",
    "NARAD_PASSWORD_FILE",
    "NARAD_TOKEN",
    "NARAD_TOKEN_FILE",
    "NARAD_AS_NODE",
];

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
pub(super) fn with_dev_defaults(args: ServeArgs) -> ServeArgs {
    if args.config.is_some() {
        return args;
    }
    let id = args.node_id.clone().unwrap_or("dev".into());
    let listen = args.listen.clone().unwrap_or(DEFAULT_SERVER.into());
    let http = narad_text::user_input::split_host_and_port(&listen)
        .ok()
        .and_then(|(host, port)| Some(format!("{host}:{}", port.checked_add(2)?)));
    let peers = args.join.is_none().then(|| vec![format!("{id}={listen}")]);
    args.or(ServeArgs {
        data_dir: narad_xdg_dir("XDG_DATA_HOME", ".local/share"),
        node_id: Some(id),
        listen: Some(listen),
        http,
        peers,
        shards: Some(1),
        cpus: Some("none".into()),
        allow_volatile_disk: Some(true),
        ..ServeArgs::default()
    })
}

/// The shell lines with which commands in any directory reach this node, and log in to it.
fn exports(
    addr: &str,
    certs_dir: Option<&Path>,
    node_id: &str,
    is_set: impl Fn(&str) -> bool,
) -> String {
    // Even the default address is named. The commands are typed in another terminal, where a
    // variable or a context may point to another cluster.
    let mut lines = format!("  export NARAD_SERVER={addr}");

    // An empty variable counts as unset.
    for name in LOGIN_VARIABLES.into_iter().filter(|name| is_set(name)) {
        lines += &format!(" {name}=");
    }
    lines.push('\n');

    if let Some(dir) = certs_dir {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.into());
        let dir = dir.to_string_lossy().replace('\'', r"'\''");
        lines += &format!("  export NARAD_CERTS_DIR='{dir}' NARAD_AS_NODE={node_id}\n");
    }
    lines
}

/// Tells a newcomer where the node runs, and what to type next.
pub(super) fn print_banner(config: &Config) {
    let addr = &config.addr;
    let http = &config.http_addr;
    let dir = config.data_dir.display();
    let exports = exports(
        addr,
        config.security.certs_dir.as_deref(),
        &config.node_id.0,
        |name| std::env::var_os(name).is_some_and(|value| !value.is_empty()),
    );
    let scheme = match config.security.tls {
        TlsMode::Off => "http",
        _ => "https",
    };
    let warning = data_dir::disk_warning(&config.data_dir);
    let warning = warning.map_or_else(String::new, |text| {
        wrap_text(&format!("Warning: {text}.")) + "\n"
    });
    narad_cli::stderr_line!(
        "
Narad runs at {addr}, with its data in {dir}; ctrl-c stops it.
{warning}Open {scheme}://{http}/, or type in another terminal:

{exports}  narad topic create jobs
  echo hello | narad produce jobs
  narad consume jobs
"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_always_exports_the_server_and_a_login_only_with_tls() {
        assert_eq!(
            exports(DEFAULT_SERVER, None, "dev", |_| false),
            "  export NARAD_SERVER=127.0.0.1:7420\n"
        );
        assert_eq!(
            exports("h:1", Some("/ann's certs".as_ref()), "dev", |name| name
                == "NARAD_USER"),
            "  export NARAD_SERVER=h:1 NARAD_USER=\n  \
             export NARAD_CERTS_DIR='/ann'\\''s certs' NARAD_AS_NODE=dev\n"
        );
    }
}
