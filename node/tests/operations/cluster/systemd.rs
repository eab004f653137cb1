//! What a service manager is told, and the unit file that it is told by.

use crate::support::{Node, founders, wait_for};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;

const UNIT: &str = include_str!("../../../docs/narad.service");
const WORKER_UNIT: &str = include_str!("../../../docs/narad-worker.service");
const SAMPLE: &str = include_str!("../../../docs/narad.toml");

/// The manager's side of `NOTIFY_SOCKET`.
pub(crate) struct Manager(UnixDatagram);

impl Manager {
    /// Listens, and has the node's next start know where.
    fn at_path(node: &mut Node, path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).expect("a socket");
        Self::of(node, socket, &path.display().to_string())
    }

    /// The same without a file.
    pub(crate) fn abstract_(node: &mut Node, name: &str) -> Self {
        let addr = SocketAddr::from_abstract_name(name).expect("a name");
        let socket = UnixDatagram::bind_addr(&addr).expect("a socket");
        Self::of(node, socket, &format!("@{name}"))
    }

    fn of(node: &mut Node, socket: UnixDatagram, name: &str) -> Self {
        socket.set_nonblocking(true).expect("a socket");
        node.next_env.push(("NOTIFY_SOCKET".into(), name.into()));
        Self(socket)
    }

    /// The next message, if one has come.
    pub(crate) fn told(&self) -> Option<String> {
        let mut message = [0; 4_096];
        let len = self.0.recv(&mut message).ok()?;
        Some(String::from_utf8_lossy(&message[..len]).into_owned())
    }

    fn wait_told(&self, expected: &str) {
        let message = wait_for(expected, || self.told());
        assert!(message.lines().any(|line| line == expected), "{message}");
        assert!(message.contains("STATUS="), "{message}");
    }
}

#[test]
fn the_service_manager_hears_of_readiness_when_there_is_some_and_of_the_stop() {
    let mut cluster = founders("notify", 3, &[]);
    // A socket's path has at most 107 bytes, which one below the clone could exceed.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let first = Manager::at_path(&mut cluster.nodes[0], &path);
    let name = format!("narad-test-{}", std::process::id());
    let second = Manager::abstract_(&mut cluster.nodes[1], &name);
    cluster.nodes[0].start();
    // Alone it founds nothing; it answers, and says that it is not ready.
    let mut asked = 0;
    wait_for("it says often enough that it is not ready", || {
        let (status, _) = cluster.nodes[0].http("GET", "/readyz")?;
        assert_eq!((status, first.told()), (503, None));
        asked += 1;
        (asked == 20).then_some(())
    });
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    for (at, manager) in [(0, &first), (1, &second)] {
        manager.wait_told("READY=1");
        assert_eq!(cluster.nodes[at].http("GET", "/readyz").unwrap().0, 200);
    }
    cluster.wait_ready();
    assert_eq!(first.told(), None, "once");

    assert!(cluster.nodes[0].stop().success());
    first.wait_told("STOPPING=1");
    assert_eq!(first.told(), None, "once");
    // A node that is killed says nothing.
    cluster.nodes[1].kill();
    assert_eq!(second.told(), None);
    // A manager that is gone holds nobody up.
    drop(second);
    let gone = ("NOTIFY_SOCKET".into(), format!("@{name}"));
    cluster.nodes[1].next_env.push(gone);
    cluster.nodes[1].start_ready();
}

#[test]
fn a_node_outlives_sighup() {
    let mut cluster = crate::support::started("sighup", 1, &[]);
    let node = &mut cluster.nodes[0];

    node.signal(nix::sys::signal::Signal::SIGHUP);
    wait_for("it is logged", || node.log().find("SIGHUP is ignored"));

    node.wait_ready();
    assert!(node.stop().success());
}

/// What systemd says about a unit.
fn verified(unit: &str) -> String {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("unit-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a directory");
    let path = dir.join("narad.service");
    // The program is not installed here.
    let unit = unit.replace(
        "/usr/bin/narad",
        &format!("\"{}\"", crate::support::program()),
    );
    std::fs::write(&path, unit).expect("written");
    let output = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .arg(&path)
        .output();
    std::fs::remove_dir_all(&dir).expect("removed");
    crate::text(&output.expect("systemd is installed"))
}

#[test]
fn systemd_has_nothing_to_say_about_the_units() {
    narad_launch::skip_without!(Program("systemd-analyze"));
    assert_eq!(verified(UNIT), "");
    assert_eq!(verified(WORKER_UNIT), "");
    // It would say so if there were something.
    let wrong = UNIT.replace("RestartSec=", "RestartSecs=");
    let told = verified(&wrong);
    assert!(told.contains("RestartSecs"), "{told}");
}

#[test]
fn no_sample_of_the_settings_opens_a_node_to_the_network() {
    for sample in [SAMPLE, include_str!("../../../package/narad.toml")] {
        let active: toml::Table = sample.parse().expect("TOML");
        assert!(active.contains_key("listen"));
        assert!(!active.contains_key("insecure"));
    }
}

#[test]
fn the_unit_waits_longer_for_an_orderly_stop_than_the_node_takes() {
    let setting = |name: &str| {
        let line = UNIT.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("{name} is missing"))
    };
    let seconds: u64 = setting("TimeoutStopSec=").parse().expect("seconds");
    let stop_ms = SAMPLE.lines().find_map(|line| {
        let (name, value) = line.trim_start_matches(['#', '=', ' ']).split_once('=')?;
        (name.trim() == "stop_timeout_ms").then(|| value.trim().parse::<u64>().ok())?
    });
    assert!(seconds * 1_000 > stop_ms.expect("the default is in the sample"));
    assert_eq!(setting("Type="), "notify");
    assert_eq!(setting("Restart="), "on-failure");
    // A node that is out of its cluster may find that out before it serves, which counts as a
    // failure otherwise.
    assert_eq!(setting("RestartPreventExitStatus="), "0 2");
    assert_eq!(setting("LimitMEMLOCK="), "infinity");
    assert!(setting("LimitNOFILE=").parse::<u64>().expect("a number") >= 65_536);
}
