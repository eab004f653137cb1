//! A benchmark's own cluster, with errors that name the benchmark's options.

use crate::error::{RigError, cannot, cannot_use};
use narad_launch::network::Network;
use nix::sys::signal::Signal;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

/// The error of a narad program that does not run.
pub(crate) fn cannot_start(program: &Path) -> impl FnOnce(std::io::Error) -> RigError + use<> {
    let advice = "build it (cargo build --release -p narad) or name it with --narad";
    cannot(format!("start {}", program.display()), advice)
}

/// Makes an authority in `dir`, and runs `narad cert` with each of these arguments.
pub(crate) fn certificates(narad: &Path, dir: &Path, holders: &[&[&str]]) -> std::io::Result<()> {
    for args in [&["ca"][..]].iter().chain(holders) {
        let mut command = Command::new(narad);
        command.arg("--certs-dir").arg(dir).arg("cert").args(*args);
        command.stdout(Stdio::null()).status()?;
    }
    Ok(())
}

/// Running nodes, which are stopped in order when this is dropped.
#[derive(Debug)]
pub struct Cluster {
    launched: narad_launch::Cluster,
    /// Leave the directory, for its logs.
    pub keep: bool,
}

impl Cluster {
    /// Starts `count` founding members with their data below `dir` and waits until they are ready.
    pub fn start(program: &Path, dir: &Path, count: usize) -> Result<Self, RigError> {
        Self::start_with(program, dir, count, &[])
    }

    /// As [`Cluster::start`], with further arguments for every node.
    pub fn start_with(
        program: &Path,
        dir: &Path,
        count: usize,
        more: &[&str],
    ) -> Result<Self, RigError> {
        Self::start_on(None, program, dir, count, more)
    }

    /// As [`Cluster::start_with`], with the nodes on the machines of this network.
    pub(crate) fn start_on(
        network: Option<Arc<Network>>,
        program: &Path,
        dir: &Path,
        count: usize,
        more: &[&str],
    ) -> Result<Self, RigError> {
        let path = dir.join(format!("narad-bench-{}", std::process::id()));
        let mut launched = narad_launch::Cluster::try_new(&program.to_string_lossy(), path.clone())
            .map_err(cannot_use(&path))?;
        launched.network = network;
        launched
            .try_add_founders("b", count, more)
            .map_err(RigError::Node)?;
        let mut cluster = Self {
            launched,
            keep: false,
        };
        cluster.start_from(0)?;
        Ok(cluster)
    }

    /// Starts the nodes from this index on, and waits until they are ready.
    pub(crate) fn start_from(&mut self, first: usize) -> Result<(), RigError> {
        let nodes = &mut self.launched.nodes[first..];
        for node in &mut *nodes {
            node.has_own_group = true;
            node.try_start()
                .map_err(cannot_start(node.program.as_ref()))?;
        }
        let ready = nodes.iter_mut().try_for_each(|node| node.try_wait_ready());
        ready.map_err(RigError::Node)
    }

    /// Starts one more node, which joins.
    pub fn join(&mut self) -> Result<(), RigError> {
        let servers = self.servers();
        let id = format!("b{}", servers.len() + 1);
        let at = self.launched.try_add(&id, &["--join", &servers[0]]);
        self.start_from(at.map_err(RigError::Node)?)
    }

    /// Stops all nodes in order, and returns their data directories.
    pub(crate) fn stop_all(&mut self) -> Result<Vec<std::path::PathBuf>, RigError> {
        let mut dirs = Vec::new();
        for node in &mut self.launched.nodes {
            node.signal(Signal::SIGTERM);
            node.try_wait_end().map_err(RigError::Node)?;
            dirs.push(node.dir.clone());
        }
        Ok(dirs)
    }

    /// Ends a node at once, if it still runs.
    pub(crate) fn kill(&mut self, at: usize) {
        let node = &mut self.launched.nodes[at];
        if node.runs() {
            node.kill();
        }
    }

    /// Addresses for clients.
    pub fn servers(&self) -> Vec<String> {
        self.launched.addrs()
    }

    /// Ids and processes, in order.
    pub fn processes(&self) -> impl Iterator<Item = (String, u32)> {
        self.ids().into_iter().zip(self.pids())
    }

    /// The metrics of a node; empty if it does not answer.
    pub(crate) fn metrics(&self, at: usize) -> String {
        self.launched.nodes[at]
            .http("GET", "/metrics")
            .unwrap_or_default()
            .1
    }

    /// Ids in order.
    pub fn ids(&self) -> Vec<String> {
        self.launched.ids()
    }

    /// Process ids in order.
    pub fn pids(&self) -> Vec<u32> {
        let nodes = self.launched.nodes.iter();
        nodes.map(|node| node.pid() as u32).collect()
    }

    /// Where data and logs are.
    pub fn dir(&self) -> &Path {
        &self.launched.dir
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.launched.keep = self.keep;
        let nodes = &mut self.launched.nodes;
        nodes.retain_mut(|node| node.runs());
        nodes.iter().for_each(|node| node.signal(Signal::SIGTERM));
        for error in nodes
            .iter_mut()
            .filter_map(|node| node.try_wait_end().err())
        {
            eprintln!("{error}");
        }
    }
}
