//! Faults of identity: something else answers at a node's address, or the node at another's.

use crate::disk::list;
use crate::plan::Fault;
use crate::sandbox::{command, run};
use crate::world::World;
use crate::{access, setup};
use narad_launch::Node;
use narad_launch::network::{Link, ip};
use std::fs;
use std::path::{Path, PathBuf};

/// What runs at the address of a killed node until the episode is healed.
pub(crate) struct StandIn {
    fault: Fault,
    host: usize,
    nodes: Vec<Node>,
}

/// Room for Raft's log, but below what a partition needs: a node that joins takes no records along.
const STAND_IN_DISK: &str = "mount -t tmpfs -o size=128m none";

impl World {
    /// Two machines start at each other's address.
    pub(crate) fn swap_addresses(&mut self, host: usize) {
        let other = (host + 1) % self.machines.len();
        for at in [host, other] {
            self.machines[at].trouble_begins();
            self.machines[at].kill();
        }
        for (at, place) in [(host, other), (other, host)] {
            self.machines[at].away = Some((place, self.network.enter(place)));
            self.machines[at].start();
        }
    }

    /// Kills the node of `host`, and starts what `fault` says on an empty disk at its address.
    pub(crate) fn start_stand_in(&mut self, fault: Fault, host: usize) -> Option<()> {
        let hosts = self.machines.len();
        self.machines[host].kill();
        if fault == Fault::Wiped && !self.is_tied_to_its_disk(host) {
            return None;
        }

        let dir = self.stand_in_dir(host);
        fs::create_dir_all(&dir).unwrap();
        run(command(STAND_IN_DISK).arg(&dir));
        // A client takes whatever cluster answers at an address that it was given.
        self.network.set_both(host, [hosts], Link::Cut);

        let id = self.machines[host].id();
        let mut nodes = match fault {
            Fault::Wiped => vec![self.stand_in_node(host, &id)],
            Fault::Renamed => vec![self.newcomer(host)],
            _ => self.strangers(host, &id),
        };
        for node in &mut nodes {
            node.start();
            node.may_fail();
        }

        self.machines[host].is_held = true;
        self.stand_in = Some(StandIn { fault, host, nodes });
        Some(())
    }

    /// Whether the cluster has to refuse an empty disk under this id: it owns a partition for good.
    fn is_tied_to_its_disk(&self, host: usize) -> bool {
        let id = self.machines[host].id();
        let topics = self
            .ask(async |client| client.describe_topics().await)
            .unwrap_or_default();
        let lasting = topics.iter().filter(|topic| topic.name != setup::SCRATCH);
        let mut partitions = lasting.flat_map(|topic| &topic.partitions);
        partitions.any(|partition| partition.owner == id && partition.target.is_empty())
    }

    fn stand_in_dir(&self, host: usize) -> PathBuf {
        self.machines[host].disk.dir.with_extension("stand-in")
    }

    /// A node with this id, and otherwise the arguments of the node of `host`.
    fn stand_in_node(&self, host: usize, id: &str) -> Node {
        let dir = self.stand_in_dir(host);
        let mut node = Node::new(crate::support::program(), id, &dir.join(id), 0);
        node.log_file = dir.with_extension("stand-in.log");
        node.starter = self.network.enter(host);
        node.set_all(&self.machines[host].args());
        node.set("--node-id", id);
        node.set("--shards", "1");
        node
    }

    fn newcomer(&mut self, host: usize) -> Node {
        self.newcomers += 1;
        let id = format!("new{}", self.newcomers);
        access::certify(&id);

        let mut node = self.stand_in_node(host, &id);
        node.unset("--peers");
        node.set_all(&[setup::join_arg(host, self.machines.len())]);
        node
    }

    /// The founders of another cluster, with the ids of this machine and of the next.
    fn strangers(&self, host: usize, id: &str) -> Vec<Node> {
        let fellow_id = self.machines[(host + 1) % self.machines.len()].id();
        let fellow_addr = format!("{}:{}", ip(host), setup::PORT + 10);
        let peers = format!("{id}={},{fellow_id}={fellow_addr}", setup::addr(host));

        let mut nodes = [id, &fellow_id].map(|id| self.stand_in_node(host, id));
        for node in &mut nodes {
            node.unset("--join");
            node.set("--peers", &peers);
        }
        nodes[1].set("--listen", &fellow_addr);
        nodes[1].set("--http", &format!("{}:{}", ip(host), setup::PORT + 12));
        nodes.into()
    }

    /// Gives every machine its address back. Returns the id of a stand-in that may have joined.
    pub(crate) fn restore_addresses(&mut self) -> Option<String> {
        for machine in &mut self.machines {
            machine.is_held = false;
            if machine.away.take().is_some() {
                machine.kill();
            }
        }

        let StandIn { fault, host, nodes } = self.stand_in.take()?;
        let id = nodes[0].id.clone();
        let log = nodes[0].log();
        drop(nodes);

        let dir = self.stand_in_dir(host);
        let mut history = self.load.recorder.get();
        let panics = log.lines().filter(|line| line.contains("panicked"));
        history
            .violations
            .extend(panics.map(|line| format!("panic: a stand-in: {line}")));
        if fault != Fault::Renamed && mentions(&dir, &self.load.topics[0].name) {
            history
                .violations
                .push(format!("metadata copied: by a {fault:?} node {id}"));
        }

        run(command("umount --lazy").arg(&dir));
        (fault == Fault::Renamed).then_some(id)
    }

    /// Gives a stand-in up as an operator would. It had no room for a partition.
    pub(crate) fn forget_newcomer(&mut self, id: &str) -> Result<(), String> {
        self.until(|world| {
            let view = world.ask(async |client| client.members().await)?;
            match view.members.iter().find(|member| member.id == id) {
                None if !view.local => return Ok(()),
                Some(member) if member.status == "dead" => {
                    world.ask(async |client| client.forget(id, true, 0).await)?;
                }
                _ => {}
            }
            Err(format!("stuck: {id} is still a member"))
        })
    }
}

/// Whether a file below `path` has this text.
fn mentions(path: &Path, text: &str) -> bool {
    match fs::read(path) {
        Ok(bytes) => bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes()),
        Err(_) => list(path).iter().any(|inner| mentions(inner, text)),
    }
}
