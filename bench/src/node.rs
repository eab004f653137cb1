//! A benchmark's own cluster, with errors that name the benchmark's options.

use narad_launch::network::Network;
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

/// What goes wrong with the nodes.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The program cannot be started.
    #[error(
        "cannot start {program}: {error}; build it (cargo build --release -p narad) or name it with --narad"
    )]
    Start {
        /// Which.
        program: PathBuf,
        /// Why.
        error: std::io::Error,
    },
    /// A directory or file cannot be made.
    #[error("cannot use {path}: {error}; name another directory with --dir")]
    Directory {
        /// Which.
        path: PathBuf,
        /// Why.
        error: std::io::Error,
    },
    /// There is no link between the nodes.
    #[error(
        "cannot put a link between the nodes: {0}; --rtt needs root, /dev/net/tun, ip and nsenter, so run it with sudo and outside a container"
    )]
    Link(std::io::Error),
    /// A node has no ports, has ended or does not answer.
    #[error(transparent)]
    Node(#[from] std::io::Error),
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
    pub fn start(program: &Path, dir: &Path, count: usize) -> Result<Self, NodeError> {
        Self::start_with(program, dir, count, &[])
    }

    /// As [`Cluster::start`], with further arguments for every node.
    pub fn start_with(
        program: &Path,
        dir: &Path,
        count: usize,
        more: &[&str],
    ) -> Result<Self, NodeError> {
        Self::start_on(None, program, dir, count, more)
    }

    /// As [`Cluster::start_with`], with the nodes on the machines of this network.
    pub(crate) fn start_on(
        network: Option<Arc<Network>>,
        program: &Path,
        dir: &Path,
        count: usize,
        more: &[&str],
    ) -> Result<Self, NodeError> {
        let path = dir.join(format!("narad-bench-{}", std::process::id()));
        let mut launched = narad_launch::Cluster::try_new(&program.to_string_lossy(), path.clone())
            .map_err(|error| NodeError::Directory { path, error })?;
        launched.network = network;
        launched.try_add_founders("b", count, more)?;
        let mut cluster = Self {
            launched,
            keep: false,
        };
        cluster.start_from(0)?;
        Ok(cluster)
    }

    fn start_from(&mut self, first: usize) -> Result<(), NodeError> {
        let nodes = &mut self.launched.nodes[first..];
        for node in &mut *nodes {
            node.has_own_group = true;
            let program = node.program.clone().into();
            node.try_start()
                .map_err(|error| NodeError::Start { program, error })?;
        }
        Ok(nodes
            .iter_mut()
            .try_for_each(|node| node.try_wait_ready())?)
    }

    /// Starts one more node, which joins.
    pub fn join(&mut self) -> Result<(), NodeError> {
        let servers = self.servers();
        let id = format!("b{}", servers.len() + 1);
        let at = self.launched.try_add(&id, &["--join", &servers[0]])?;
        self.start_from(at)
    }

    /// Stops the first node in order and starts it again, without waiting until it is ready.
    pub(crate) fn restart_first(&mut self) -> Result<(), NodeError> {
        let node = &mut self.launched.nodes[0];
        node.signal(Signal::SIGTERM);
        node.try_wait_end()?;
        Ok(node.try_start()?)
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
