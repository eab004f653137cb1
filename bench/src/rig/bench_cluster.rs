//! A cluster that a run starts for itself.
//!
//! Invariants: the cluster is ended with the run.

use super::callers::ProduceCaller;
use super::place::temp_dir_in;
use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::link::Link;
use crate::node::{Cluster, certificates};
use narad_core::access::Principal;
use narad_core::budget::MEMORY_PER_DEDUP_ID_BYTES;
use narad_core::ids::NodeId;
use narad_wire::client::{Client, ClientOptions, Credentials, Settings};
use narad_wire::error::ErrorCode;
use narad_wire::runtime::Glommio;
use narad_wire::tls::{Tls, TlsMode};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long founders may take to register, so that a topic is spread over all of them.
const FOUND_WITHIN: Duration = Duration::from_secs(30);
/// A node's budget beside its ids, in MiB.
const BASE_MIB: u64 = 1_024;
/// One partition's ids may take about a thirteenth of a node's budget.
const BUDGET_PER_ID_BYTES: u64 = 16 * MEMORY_PER_DEDUP_ID_BYTES;

/// Where the cluster comes from.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterArgs {
    /// The narad program (default: the one beside this program)
    #[arg(long, value_name = "PATH")]
    pub narad: Option<PathBuf>,
    /// Where data goes; a directory on a real disk
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// Leave data and logs of the nodes in place
    #[arg(long)]
    pub keep: bool,
}

/// A cluster that answers.
pub struct Measured {
    client: Client,
    /// What its clients need to be served.
    pub(crate) credentials: Credentials,
    servers: Vec<String>,
    cpu: Cpu,
    own: Cluster,
}

impl Measured {
    /// Starts `count` nodes.
    pub async fn start(args: &ClusterArgs, count: usize) -> Result<Self, RigError> {
        Self::start_with(args, count, &[]).await
    }

    /// A value of `--memory` that has room for so many ids.
    pub(crate) fn memory_for_ids(ids: u64) -> String {
        format!("{}MiB", BASE_MIB + ((ids * BUDGET_PER_ID_BYTES) >> 20))
    }

    /// One node of our program and one of the `baseline` program, whose directory must outlive it.
    pub(crate) async fn start_beside(
        args: &ClusterArgs,
        baseline: &Path,
    ) -> Result<(TempDir, [Self; 2]), RigError> {
        let dir = temp_dir_in(&args.dir)?;
        let other = ClusterArgs {
            narad: Some(baseline.to_owned()),
            dir: dir.path().to_owned(),
            ..args.clone()
        };
        let clusters = [Self::start(args, 1).await?, Self::start(&other, 1).await?];
        Ok((dir, clusters))
    }

    /// One node that requires logins and also takes clear text. The client has its key, from a
    /// directory that must outlive it.
    pub(crate) fn start_with_logins(
        args: &ClusterArgs,
        more: &[&str],
    ) -> Result<(TempDir, Self), RigError> {
        Self::start_with_tls(args, 1, &[&["--access=required"], more].concat())
    }

    /// Nodes that call each other with TLS, and also take clear text. The client has the key of the
    /// first.
    pub(crate) fn start_with_tls(
        args: &ClusterArgs,
        count: usize,
        more: &[&str],
    ) -> Result<(TempDir, Self), RigError> {
        let mut dir = temp_dir_in(&args.dir)?;
        dir.disable_cleanup(args.keep);
        let program = super::place::program(args.narad.as_ref());
        let certs = dir.path().join("certs");
        let ids: Vec<_> = (1..=count).map(|number| format!("b{number}")).collect();
        let holders: Vec<_> = ids.iter().map(|id| ["node", id.as_str()]).collect();
        certificates(
            &program,
            &certs,
            &Vec::from_iter(holders.iter().map(|args| &args[..])),
        )?;

        let flags = ["--certs-dir", &certs.to_string_lossy(), "--tls=optional"];
        let mut own = Cluster::start_with(&program, dir.path(), count, &[&flags, more].concat())?;
        own.keep = args.keep;

        let holder = Principal::Node(NodeId("b1".into()));
        let tls = Tls::load(&certs, holder, TlsMode::Required).map_err(std::io::Error::other)?;
        let credentials = Credentials {
            tls: Some(tls),
            login: None,
        };

        let node = Self {
            client: Client::secure(
                Glommio,
                ClientOptions::new(own.servers()),
                credentials.clone(),
            ),
            credentials,
            servers: own.servers(),
            cpu: Cpu::of(own.pids()),
            own,
        };
        Ok((dir, node))
    }

    /// As [`Self::start`], with further arguments for every node.
    pub(crate) async fn start_with(
        args: &ClusterArgs,
        count: usize,
        more: &[&str],
    ) -> Result<Self, RigError> {
        Self::start_on(None, args, count, more).await
    }

    /// As [`Self::start_with`], with this link between the nodes.
    pub(crate) async fn start_on(
        link: Option<&Link>,
        args: &ClusterArgs,
        count: usize,
        more: &[&str],
    ) -> Result<Self, RigError> {
        let program = super::place::program(args.narad.as_ref());
        let mut own = Cluster::start_on(
            link.map(|link| link.network.clone()),
            &program,
            &args.dir,
            count,
            more,
        )?;
        own.keep = args.keep;

        let measured = Self {
            client: Client::with(Glommio, ClientOptions::new(own.servers())),
            credentials: Credentials::default(),
            servers: own.servers(),
            cpu: Cpu::of(own.pids()),
            own,
        };
        measured.wait_for_members(count).await?;
        Ok(measured)
    }

    /// Waits a while for the founders to register.
    pub(crate) async fn wait_for_members(&self, count: usize) -> Result<(), RigError> {
        let until = Instant::now() + FOUND_WITHIN;
        loop {
            let members = call("asking for the members", self.client.members().await)?;
            if members.members.len() >= count || Instant::now() >= until {
                return Ok(());
            }
            glommio::timer::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Lets one more node join.
    pub(crate) fn grow(&mut self) -> Result<(), RigError> {
        let own = &mut self.own;
        own.join()?;
        self.servers = own.servers();
        self.cpu = Cpu::of(own.pids());
        Ok(())
    }

    /// Its processes.
    pub(crate) fn own(&mut self) -> &mut Cluster {
        &mut self.own
    }

    /// A client of it.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Its addresses.
    pub fn servers(&self) -> &[String] {
        &self.servers
    }

    /// Its processor time.
    pub fn cpu(&self) -> &Cpu {
        &self.cpu
    }

    /// Where its data is.
    pub fn dir(&self) -> &Path {
        self.own.dir()
    }

    /// Connections that produce to a topic, so many records of so many bytes a call.
    pub(crate) async fn producer(
        &self,
        topic: &'static str,
        connections: usize,
        shape: (usize, usize),
    ) -> Result<ProduceCaller, RigError> {
        let caller = ProduceCaller::connect(&self.servers, connections, topic, shape);
        call("connecting", caller.await)
    }

    /// Makes a topic anew: what it held before is gone.
    ///
    /// # Errors
    /// [`RigError::Call`].
    pub async fn fresh(&self, topic: &str, partitions: u32) -> Result<(), RigError> {
        self.fresh_with(topic, partitions, &Settings::default())
            .await
    }

    /// As [`Self::fresh`], with these settings.
    pub(crate) async fn fresh_with(
        &self,
        topic: &str,
        partitions: u32,
        settings: &Settings,
    ) -> Result<(), RigError> {
        self.delete(topic).await?;
        let made = self.client.create_topic(topic, partitions, None, settings);
        call("creating a topic", made.await)?;
        Ok(())
    }

    /// Deletes a topic of this run.
    ///
    /// # Errors
    /// [`RigError::Call`].
    pub async fn delete(&self, topic: &str) -> Result<(), RigError> {
        match self.client.delete_topic(topic).await {
            Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => {
                call("deleting a topic", Err(error))
            }
            _ => Ok(()),
        }
    }
}
