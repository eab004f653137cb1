//! One node: its arguments, its log, and its process while it runs.

use crate::network::{self, Network};
use crate::running::{Running, check_nodes, log_tail};
use crate::{ALLOW_VOLATILE_DISK, LOOK_EVERY, http, poll, process};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::io::{Error, Result};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// A node, which is killed when it is dropped.
#[derive(Debug)]
pub struct Node {
    /// Its `--node-id`.
    pub id: String,
    /// The first of its ports: Cap'n Proto, bulk, HTTP.
    pub port: u16,
    /// Its `--data-dir`.
    pub dir: PathBuf,
    /// Where its output goes.
    pub log_file: PathBuf,
    /// Variables of all its starts.
    pub env: Vec<(String, String)>,
    /// Variables of its next start only.
    pub next_env: Vec<(String, String)>,
    /// A program, with its arguments, that becomes the node in the end.
    pub starter: Vec<String>,
    /// The `narad` that its next start runs.
    pub program: String,
    /// With this, HTTP requests go over TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Keeps the terminal's ctrl-c from it, for a parent that handles the signal.
    pub has_own_group: bool,
    ip: String,
    args: Vec<String>,
    running: Option<Arc<Running>>,
}

impl Node {
    /// A node with one shard on loopback, not started yet.
    pub fn new(program: &str, id: &str, dir: &Path, port: u16) -> Self {
        let mut node = Self {
            id: id.to_owned(),
            port,
            dir: dir.to_owned(),
            log_file: dir.with_added_extension("log"),
            env: Vec::new(),
            next_env: Vec::new(),
            starter: Vec::new(),
            program: program.to_owned(),
            tls: None,
            has_own_group: false,
            ip: "127.0.0.1".into(),
            args: vec!["--cpus=none".into(), "--shards=1".into()],
            running: None,
        };
        node.set("--node-id", id);
        node.set("--data-dir", &dir.to_string_lossy());
        node.relocate(port);
        node
    }

    /// The address of its Cap'n Proto listener.
    pub fn addr(&self) -> String {
        format!("{}:{}", self.ip, self.port)
    }

    /// The address of its HTTP listener.
    pub fn http_addr(&self) -> String {
        format!("{}:{}", self.ip, self.port + 2)
    }

    /// Its next start is on this machine of a network.
    pub(crate) fn place(&mut self, network: &Network, host: usize) {
        self.ip = network::ip(host);
        self.starter = network.enter(host);
        self.set_all(&["--insecure"]);
        self.relocate(self.port);
    }

    /// Everything that it has logged.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log_file).unwrap_or_default()
    }

    fn running(&self) -> &Running {
        self.running.as_ref().expect("it was started")
    }

    fn error(&self, problem: &str) -> Error {
        Error::other(format!(
            "node {} {problem}\n{}",
            self.id,
            log_tail(&self.log_file)
        ))
    }

    /// The id of its process.
    pub fn pid(&self) -> i32 {
        self.running().child().id() as i32
    }

    /// Adds arguments to its next start. Each replaces an earlier `--name` or `--name=value`.
    pub fn set_all(&mut self, args: &[impl AsRef<str>]) {
        let args = args.iter().map(AsRef::as_ref);
        for name in args.clone().filter_map(|arg| arg.split('=').next()) {
            self.unset(name);
        }
        self.args.extend(args.map(String::from));
    }

    /// Changes one argument of its next start.
    pub fn set(&mut self, name: &str, value: &str) {
        self.set_all(&[format!("{name}={value}")]);
    }

    /// Leaves an argument out from now on.
    pub fn unset(&mut self, name: &str) {
        self.args.retain(|arg| arg.split('=').next() != Some(name));
    }

    /// The next start listens at other ports.
    pub fn relocate(&mut self, port: u16) {
        let [old, new] = [self.port, port].map(|port| format!("{}={}:{port}", self.id, self.ip));
        if let Some(peers) = self.args.iter_mut().find(|arg| arg.starts_with("--peers=")) {
            *peers = peers.replace(&old, &new);
        }
        self.port = port;
        self.set("--listen", &self.addr());
        self.set("--http", &self.http_addr());
    }

    /// What its next start runs.
    pub fn command(&mut self) -> Command {
        let mut words = self.starter.iter().chain([&self.program]);
        let mut command = Command::new(words.next().expect("the program at least"));
        command.args(words).arg("serve").args(&self.args);
        command.env_remove("NARAD_CONFIG").stdin(Stdio::null());
        command.env(ALLOW_VOLATILE_DISK, "true");
        command.envs(self.env.iter().cloned());
        command.envs(self.next_env.drain(..));
        if self.has_own_group {
            command.process_group(0);
        }
        command
    }

    /// Starts it, without waiting until it is ready.
    pub fn try_start(&mut self) -> Result<()> {
        assert!(self.running.is_none(), "{} runs already", self.id);
        let child = process::spawn(self.command(), &self.log_file)?;
        self.running = Some(Running::watch(child, &self.log_file));
        Ok(())
    }

    /// As [`Self::try_start`].
    pub fn start(&mut self) {
        self.try_start().expect("narad starts");
    }

    /// Lets waits go on if the process that runs now exits with an error.
    pub fn may_fail(&self) {
        self.running().unwatch();
    }

    /// Waits until it says that it is ready.
    pub fn try_wait_ready(&mut self) -> Result<()> {
        let outcome = poll(LOOK_EVERY, || {
            if !self.runs() {
                return Some(Err(self.error("has ended")));
            }
            match self.http("GET", "/readyz") {
                Some((200, _)) => Some(Ok(())),
                _ => check_nodes().err().map(Err),
            }
        });
        outcome.unwrap_or_else(|| Err(self.error("is not ready")))
    }

    /// As [`Self::try_wait_ready`].
    pub fn wait_ready(&mut self) {
        self.try_wait_ready().unwrap_or_else(|why| panic!("{why}"));
    }

    /// Starts it, and waits until it is ready.
    pub fn start_ready(&mut self) {
        self.start();
        self.wait_ready();
    }

    /// Whether it has a process that has not ended.
    pub fn runs(&mut self) -> bool {
        let running = self.running.as_ref();
        running.is_some_and(|running| running.exit_status().is_none())
    }

    /// How its process has ended, if it has. After that it can be started again.
    pub fn take_end(&mut self) -> Option<ExitStatus> {
        let status = self.running.as_ref()?.exit_status()?;
        self.running = None;
        Some(status)
    }

    /// Waits until it has ended. The pause is short because benchmarks time a restart.
    pub fn try_wait_end(&mut self) -> Result<ExitStatus> {
        self.may_fail();
        poll(Duration::from_millis(2), || self.take_end()).ok_or_else(|| self.error("does not end"))
    }

    /// As [`Self::try_wait_end`].
    pub fn wait_end(&mut self) -> ExitStatus {
        self.try_wait_end().unwrap_or_else(|why| panic!("{why}"))
    }

    /// Signals its process.
    pub fn signal(&self, signal: Signal) {
        // Any wait may have collected a process that has ended, and its id is then free for others.
        let mut child = self.running().child();
        if matches!(child.try_wait(), Ok(None)) {
            process::signal(&child, signal);
        }
    }

    /// Sends SIGSTOP, and waits until it stands still. No thread may be waiting for a hung disk.
    pub fn pause(&self) {
        process::pause(self.pid());
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait_end()
    }

    /// Sends SIGKILL, and waits for the end.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        self.wait_end();
    }

    /// Stops it, which must succeed, and waits until it is ready again.
    pub fn restart(&mut self) {
        assert!(self.stop().success(), "{} did not stop cleanly", self.id);
        self.start_ready();
    }

    /// The status and body of the answer to an HTTP request, if there is one.
    pub fn http(&self, method: &str, path: &str) -> Option<(u16, String)> {
        self.send(method, path, "", "")
    }

    /// The same with more headers, each with its line end.
    pub fn http_with(&self, method: &str, path: &str, headers: &str) -> Option<(u16, String)> {
        self.send(method, path, headers, "")
    }

    /// The same with a body.
    pub fn send(&self, method: &str, path: &str, head: &str, body: &str) -> Option<(u16, String)> {
        let addr = self.http_addr();
        let call = [method, path].join(" ");
        http::request(&addr, self.tls.clone(), &call, head, body).ok()
    }

    /// The JSON of a successful GET.
    pub fn get(&self, path: &str) -> Option<Value> {
        let (status, body) = self.http("GET", path)?;
        (status == 200).then(|| serde_json::from_str(&body).expect("JSON"))
    }

    /// One of its metrics, as [`http::metric`] reads it.
    pub fn metric(&self, name: &str) -> Option<u64> {
        http::metric(&self.http("GET", "/metrics")?.1, name)
    }

    /// A member as this node shows it.
    pub fn member(&self, id: &str) -> Option<Value> {
        let view = self.get("/v1/cluster/members")?;
        let list = view["members"].as_array()?;
        list.iter().find(|member| member["id"] == id).cloned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            let _ = running.child().kill();
            let _ = self.try_wait_end();
        }
        if std::thread::panicking() {
            eprintln!("{}", log_tail(&self.log_file));
        }
    }
}
