//! The network, disks and nodes of one case.

use super::cases::Case;
use super::disk::Disk;
use super::{OutageArgs, PARTITIONS};
use crate::error::{RigError, cannot, cannot_use};
use crate::node::{cannot_start, certificates};
use crate::rig::place::{program, temp_dir_in};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_launch::Cluster;
use narad_launch::network::{Network, ip};
use narad_wire::tls::{Tls, TlsMode};
use serde_json::Value;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

const NODES: usize = 3;
/// The machine of the clients on the direct route. Its links are shaped like those of the nodes.
pub(super) const DIRECT_HOST: usize = NODES;
/// Whom the clients log in as, with TLS.
pub(super) const USER: &str = "bench";
const NEEDS: &str = "outage needs root, /dev/net/tun, loop devices, ip, nsenter and mkfs.ext4";

/// The thread that starts it is the host of the proxy route's clients, until it drops it.
pub(super) struct Testbed {
    /// By host. They are dropped before the nodes, which could not end on a frozen one.
    pub(super) disks: Vec<Disk>,
    pub(super) cluster: Cluster,
    pub(super) network: Arc<Network>,
    pub(super) certs_dir: Option<PathBuf>,
    /// Each client's topic, and the victim's partition of it.
    pub(super) topics: Vec<(String, usize)>,
}

/// Keeps a login or a context of the user's own cluster from a command.
pub(super) fn forget_user_settings(command: &mut Command, empty_dir: &Path) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("NARAD_") {
            command.env_remove(name);
        }
    }
    command.env("XDG_CONFIG_HOME", empty_dir);
}

impl Testbed {
    pub(super) fn start(args: &OutageArgs, case: Case) -> Result<Self, RigError> {
        let network = Network::try_new(NODES + 1, 0).map_err(cannot("make a network", NEEDS))?;
        let network = Arc::new(network);

        let program = program(args.cluster.narad.as_ref());
        let parent = std::path::absolute(&args.cluster.dir)?;
        let dir = temp_dir_in(&parent).map_err(cannot_use(&parent))?.keep();
        let mut cluster = Cluster::try_new(&program.to_string_lossy(), dir)?;
        cluster.network = Some(network.clone());
        cluster.keep = args.cluster.keep;
        let shards = format!("--shards={}", args.shards);
        cluster
            .try_add_founders("b", NODES, &[&shards])
            .map_err(RigError::Node)?;

        let mut testbed = Self {
            disks: Vec::new(),
            cluster,
            network,
            certs_dir: None,
            topics: Vec::new(),
        };
        if case.fault.is_of_disk() {
            testbed
                .mount_disks()
                .map_err(cannot("make a disk", NEEDS))?;
        }
        if args.tls {
            testbed
                .require_tls(&program)
                .map_err(cannot_start(&program))?;
        }

        for host in 0..NODES {
            testbed
                .start_node(host)
                .map_err(cannot("start a node", NEEDS))?;
        }
        for node in &mut testbed.cluster.nodes {
            node.try_wait_ready().map_err(RigError::Node)?;
        }
        if args.tls {
            testbed.ask(0, &format!("user add {USER} admin --no-password"))?;
        }
        Ok(testbed)
    }

    /// Every node gets one, since only the election decides who the victim is.
    fn mount_disks(&mut self) -> io::Result<()> {
        for node in &mut self.cluster.nodes {
            let disk = Disk::mount(&node.dir)?;
            node.set("--data-dir", &disk.dir.join("data").to_string_lossy());
            self.disks.push(disk);
        }
        Ok(())
    }

    fn require_tls(&mut self, program: &Path) -> io::Result<()> {
        let dir = self.cluster.dir.join("certs");
        let addresses = Vec::from_iter((0..NODES).map(ip)).join(",");
        let nodes = ["node", "b1", "b2", "b3", "--host", &addresses];
        certificates(program, &dir, &[&nodes, &["user", USER]])?;

        let holder = Principal::Node(NodeId("b1".into()));
        let tls = Tls::load(&dir, holder, TlsMode::Required).map_err(io::Error::other)?;
        for node in &mut self.cluster.nodes {
            node.set("--certs-dir", &dir.to_string_lossy());
            node.tls = Some(tls.current().client.clone());
        }
        self.certs_dir = Some(dir);
        Ok(())
    }

    pub(super) fn start_node(&mut self, host: usize) -> io::Result<()> {
        let node = &mut self.cluster.nodes[host];
        node.has_own_group = true;
        node.try_start()?;
        // Otherwise its failure would also end the waits of the cases beside this one.
        node.may_fail();
        Ok(())
    }

    /// A command of `narad` that runs on a node's machine, and calls that node.
    fn command(&self, host: usize, words: &str) -> Command {
        let node = &self.cluster.nodes[host];
        let mut command = Command::new(&node.starter[0]);
        command.args(&node.starter[1..]).arg(&node.program);
        command.args(["--json", "--server", &node.addr()]);
        if let Some(dir) = &self.certs_dir {
            command
                .args(["--as-node", &node.id, "--certs-dir"])
                .arg(dir);
        }
        command.args(words.split(' ')).stdin(Stdio::null());
        forget_user_settings(&mut command, &self.cluster.dir);
        command
    }

    /// What such a command prints.
    fn ask(&self, host: usize, words: &str) -> Result<Value, RigError> {
        let output = self.command(host, words).output().map_err(RigError::Node)?;
        let answer = serde_json::from_slice(&output.stdout).ok();
        answer.filter(|_| output.status.success()).ok_or_else(|| {
            let why = String::from_utf8_lossy(&output.stderr);
            RigError::Failed(format!("narad {words}: {}", why.trim()))
        })
    }

    /// The leader's host, once all nodes are members.
    pub(super) fn leader(&self) -> Result<Option<usize>, RigError> {
        let view = self.ask(0, "cluster members")?;
        let members = view["members"].as_array().map_or(0, Vec::len);
        let leader = self
            .cluster
            .ids()
            .iter()
            .position(|id| view["leader"] == *id);
        Ok(leader.filter(|_| members == NODES))
    }

    /// Creates a topic, and returns the victim's partition. Without one, no fault would show.
    pub(super) fn create_topic(&self, words: &str, victim: usize) -> Result<usize, RigError> {
        let words = format!("topic create {words} --partitions {PARTITIONS}");
        let view = self.ask(victim, &words)?;

        let id = &self.cluster.nodes[victim].id;
        let mut partitions = view["partitions"].as_array().into_iter().flatten();
        let owned = partitions.position(|partition| partition["owner"] == *id);
        owned.ok_or_else(|| RigError::Failed(format!("narad {words} gave {id} no partition")))
    }

    /// Fails if a node has ended by itself.
    pub(super) fn check_nodes(&mut self) -> Result<(), RigError> {
        for node in &mut self.cluster.nodes {
            if let Some(status) = node.take_end() {
                let log = node.log();
                let last = log.lines().last().unwrap_or_default();
                return Err(RigError::Failed(format!(
                    "{} has ended ({status}): {last}",
                    node.id
                )));
            }
        }
        Ok(())
    }
}
