//! Nodes that share a directory, on loopback or on the machines of a network.

use crate::network::Network;
use crate::{Node, ports, wait_for};
use std::io::Result;
use std::path::PathBuf;
use std::sync::Arc;

/// Dropping it kills the nodes, and removes the directory unless a test has failed.
#[derive(Debug)]
pub struct Cluster {
    /// Holds each node's data and log.
    pub dir: PathBuf,
    /// In the order in which they were added.
    pub nodes: Vec<Node>,
    /// Leaves the directory in any case.
    pub keep: bool,
    /// The arguments that every new node begins with.
    pub defaults: Vec<&'static str>,
    /// The variables that every new node begins with.
    pub env: Vec<(String, String)>,
    /// With this, each new node runs on the machine that has its index.
    pub network: Option<Arc<Network>>,
    program: String,
}

impl Cluster {
    /// Makes the directory of a cluster that has no node yet.
    pub fn try_new(program: &str, dir: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&dir)?;
        Ok(Self {
            dir,
            nodes: Vec::new(),
            keep: false,
            defaults: Vec::new(),
            env: Vec::new(),
            network: None,
            program: program.to_owned(),
        })
    }

    /// Adds a node that is not started yet, and returns its index.
    pub fn try_add(&mut self, id: &str, more: &[&str]) -> Result<usize> {
        let mut node = Node::new(&self.program, id, &self.dir.join(id), ports::claim()?);
        if let Some(network) = &self.network {
            node.place(network, self.nodes.len());
        }
        node.env.clone_from(&self.env);
        node.set_all(&self.defaults);
        node.set_all(more);
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// As [`Self::try_add`].
    pub fn add(&mut self, id: &str, more: &[&str]) -> usize {
        self.try_add(id, more).expect("free ports")
    }

    /// Adds the founding members, whose ids are `prefix` and a number from 1. They are not started
    /// yet.
    pub fn try_add_founders(&mut self, prefix: &str, count: usize, more: &[&str]) -> Result<()> {
        let mut peers = Vec::new();
        for id in (1..=count).map(|n| format!("{prefix}{n}")) {
            let at = self.try_add(&id, more)?;
            peers.push(format!("{id}={}", self.nodes[at].addr()));
        }
        for node in &mut self.nodes {
            node.set("--peers", &peers.join(","));
        }
        Ok(())
    }

    /// The nodes' addresses for clients.
    pub fn addrs(&self) -> Vec<String> {
        self.nodes.iter().map(Node::addr).collect()
    }

    /// The nodes' ids.
    pub fn ids(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.id.clone()).collect()
    }

    /// The node with this id.
    pub fn node(&mut self, id: &str) -> &mut Node {
        let node = self.nodes.iter_mut().find(|node| node.id == id);
        node.expect("there is such a node")
    }

    /// Starts every node.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
    }

    /// Waits until every node is ready.
    pub fn wait_ready(&mut self) {
        self.nodes.iter_mut().for_each(Node::wait_ready);
    }

    /// Starts every node, and waits until all are ready.
    pub fn start_ready(&mut self) {
        self.start_all();
        self.wait_ready();
    }

    /// Waits until all running nodes name the same leader, and returns its id.
    pub fn leader(&mut self) -> String {
        wait_for("a leader that all agree on", || {
            let mut told = Vec::new();
            for node in &mut self.nodes {
                if node.runs() {
                    told.push(node.get("/v1/cluster/members")?["leader"].take());
                }
            }
            let first = told.first()?.as_str()?;
            (!first.is_empty() && told.iter().all(|leader| leader == first))
                .then(|| first.to_owned())
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let logs: Vec<_> = self.nodes.drain(..).map(|node| node.log()).collect();
        let mut lines = logs.iter().flat_map(|log| log.lines());
        let bug = lines.find(|line| line.contains("this is a bug"));
        assert!(bug.is_none() || std::thread::panicking(), "{bug:?}");
        if !self.keep
            && !std::thread::panicking()
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            eprintln!("{} is left behind: {error}", self.dir.display());
        }
    }
}
