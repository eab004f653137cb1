//! A cluster of real Raft nodes on one executor: real directories on the disk of the build,
//! messages handed over in memory by a transport that can cut nodes off and checks the bound of
//! every message.

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use glommio::{LocalExecutorBuilder, Placement};
use narad_raft::limits::MAX_MESSAGE_BYTES;
use narad_raft::{
    BarrierError, Machine, MembershipView, ProposeError, RaftHandleError, RaftMessage,
    RaftMessageKind, RaftNode, RaftOptions, RaftPeer, RaftTransport, StartError, TransportError,
};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

// As `build.rs` asks the linker to.
narad_hooks::runtime_hooks!();

/// A wait longer than this is a hang. No test measures against it.
pub(crate) const HANG: Duration = Duration::from_secs(90);

/// A fresh directory on the disk of the build, removed at the end.
pub(crate) fn scratch(name: &str) -> TempDir {
    TempDir::with_prefix_in(name, env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// A running node with its machine.
#[derive(Clone)]
pub(crate) struct Node {
    raft: RaftNode,
    ledger: Rc<RefCell<Ledger>>,
}

impl Node {
    pub(crate) async fn start(
        options: RaftOptions,
        link: Rc<dyn RaftTransport>,
    ) -> Result<Node, StartError> {
        let ledger = Rc::<RefCell<Ledger>>::default();
        let raft = RaftNode::start(options, ledger.clone(), link).await?;
        Ok(Node { raft, ledger })
    }

    pub(crate) fn machine(&self) -> &RefCell<Ledger> {
        &self.ledger
    }
}

impl std::ops::Deref for Node {
    type Target = RaftNode;

    fn deref(&self) -> &RaftNode {
        &self.raft
    }
}

/// Runs a test on an executor of its own.
pub(crate) fn run<T>(test: impl Future<Output = T>) -> T {
    let executor = LocalExecutorBuilder::new(Placement::Unbound)
        .io_memory(256 << 10)
        .make()
        .unwrap();
    executor.run(test)
}

/// Waits until `check` holds.
pub(crate) async fn until(awaited: &str, mut check: impl FnMut() -> bool) {
    let start = Instant::now();
    while !check() {
        assert!(start.elapsed() < HANG, "still waiting: {awaited}");
        glommio::timer::sleep(Duration::from_millis(10)).await;
    }
}

/// What a proposal begins with that this machine does not understand.
pub(crate) const UNKNOWN: &[u8] = b"of the future";

/// Remembers every proposal with its index, in order.
#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) applied: Vec<(u64, Vec<u8>)>,
    pub(crate) members: MembershipView,
    /// Restored snapshots.
    pub(crate) restores: usize,
    /// What the last batch reached.
    pub(crate) published: u64,
}

impl Machine for Ledger {
    fn apply(&mut self, index: u64, term: u64, proposal: &[u8]) -> Result<Vec<u8>, String> {
        assert!(term > 0);
        if proposal.starts_with(UNKNOWN) {
            return Err("a proposal of a newer release".to_owned());
        }
        assert!(
            self.applied.last().is_none_or(|(last, _)| *last < index),
            "applied twice or out of order"
        );
        self.applied.push((index, proposal.to_vec()));
        Ok(self.applied.len().to_string().into_bytes())
    }
    fn membership_changed(&mut self, membership: &MembershipView) {
        self.members = membership.clone();
    }
    fn applied(&mut self, index: u64) {
        assert!(index >= self.published);
        self.published = index;
    }
    fn snapshot(&self) -> Vec<u8> {
        serde_json::to_vec(&self.applied).unwrap()
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.applied = serde_json::from_slice(snapshot).map_err(|error| error.to_string())?;
        self.restores += 1;
        Ok(())
    }
}

/// What one call waits for on its way to the peer, and its answer on the way back.
pub(crate) type Delays = [LocalBoxFuture<'static, ()>; 2];

type Shaper = Box<dyn Fn(&RaftMessage) -> Delays>;

/// The network between the nodes.
#[derive(Default)]
pub(crate) struct Net {
    nodes: RefCell<BTreeMap<String, Node>>,
    cut: RefCell<BTreeSet<String>>,
    shaper: RefCell<Option<Shaper>>,
    /// How many calls each node has begun.
    calls: RefCell<BTreeMap<String, usize>>,
    /// Appends that were answered with a conflict.
    pub(crate) conflicts: Cell<usize>,
    pub(crate) largest: Cell<usize>,
    pub(crate) chunks: Cell<usize>,
    pub(crate) read_indexes: Cell<usize>,
    /// Messages that were refused because they contradict what the receiver knows to be committed.
    pub(crate) unfit: Cell<usize>,
}

struct Link {
    from: String,
    net: Rc<Net>,
}

pub(crate) fn addr(id: &str) -> String {
    format!("{id}.test:1")
}

pub(crate) fn peer(id: &str) -> RaftPeer {
    RaftPeer { addr: addr(id) }
}

impl Net {
    /// Delays every call from now on as `shaper` says.
    pub(crate) fn shape(&self, shaper: impl Fn(&RaftMessage) -> Delays + 'static) {
        *self.shaper.borrow_mut() = Some(Box::new(shaper));
    }

    /// Waits until this node has begun so many further calls.
    pub(crate) async fn wait_calls(&self, from: &str, count: usize) {
        let begun = || self.calls.borrow().get(from).copied().unwrap_or(0);
        let before = begun();
        until("further calls", || begun() >= before + count).await;
    }

    fn reaches(&self, from: &str, to: &str) -> bool {
        let cut = self.cut.borrow();
        !cut.contains(from) && !cut.contains(to)
    }
}

impl RaftTransport for Link {
    fn call<'a>(
        &'a self,
        target: &'a str,
        to: &'a str,
        request: RaftMessage,
        _deadline: Duration,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, TransportError>> {
        async move {
            assert!(
                request.body.len() <= MAX_MESSAGE_BYTES,
                "{:?} of {} bytes",
                request.kind,
                request.body.len()
            );

            let from = self.from.clone();
            *self.net.calls.borrow_mut().entry(from).or_default() += 1;
            self.net
                .largest
                .set(self.net.largest.get().max(request.body.len()));
            match request.kind {
                RaftMessageKind::SnapshotChunk => self.net.chunks.set(self.net.chunks.get() + 1),
                RaftMessageKind::ReadIndex => {
                    self.net.read_indexes.set(self.net.read_indexes.get() + 1)
                }
                _ => {}
            }

            let delays = self
                .net
                .shaper
                .borrow()
                .as_ref()
                .map(|shaper| shaper(&request));
            let [there, back] = delays.unwrap_or_else(|| [(); 2].map(|()| async {}.boxed_local()));
            there.await;

            let node = self.net.nodes.borrow().get(to).cloned();
            let Some(node) = node.filter(|_| self.net.reaches(&self.from, target)) else {
                return Err(TransportError::Unreachable("cut off".to_owned()));
            };

            let answer = node.handle(request).await;
            if let Err(RaftHandleError::Unfit(_)) = &answer {
                self.net.unfit.set(self.net.unfit.get() + 1);
            }
            if answer
                .as_ref()
                .is_ok_and(|answer| answer == br#""Conflict""#)
            {
                self.net.conflicts.update(|count| count + 1);
            }

            back.await;
            if !self.net.reaches(&self.from, target) {
                return Err(TransportError::Timeout);
            }
            answer.map_err(|error| TransportError::Remote(error.to_string()))
        }
        .boxed_local()
    }
}

/// Nodes with their directories under one.
pub(crate) struct Cluster {
    pub(crate) net: Rc<Net>,
    pub(crate) dir: PathBuf,
    _scratch: TempDir,
    pub(crate) snapshot_every: u64,
    pub(crate) keep_entries: u64,
    /// Multiplies every timeout.
    pub(crate) slowness: u64,
}

impl Cluster {
    pub(crate) fn new(name: &str) -> Cluster {
        let scratch = scratch(name);
        Cluster {
            net: Rc::default(),
            dir: scratch.path().to_owned(),
            _scratch: scratch,
            snapshot_every: 100_000,
            keep_entries: 100_000,
            slowness: 1,
        }
    }

    pub(crate) fn options(&self, id: &str) -> RaftOptions {
        RaftOptions {
            election_timeout_min_ms: 600 * self.slowness,
            election_timeout_max_ms: 1_200 * self.slowness,
            heartbeat_ms: 150 * self.slowness,
            snapshot_every: self.snapshot_every,
            keep_entries: self.keep_entries,
            propose_timeout_ms: 4_000 * self.slowness,
            barrier_timeout_ms: 2_000 * self.slowness,
            ..RaftOptions::new(id, addr(id), self.dir.join(id).join("raft"))
        }
    }

    pub(crate) async fn start(&self, id: &str) -> Node {
        let link = Rc::new(Link {
            from: id.to_owned(),
            net: self.net.clone(),
        });
        let node = Node::start(self.options(id), link).await.unwrap();
        self.net.nodes.borrow_mut().insert(addr(id), node.clone());
        node
    }

    pub(crate) async fn stop(&self, node: Node) {
        self.net.nodes.borrow_mut().remove(&addr(node.id()));
        node.shutdown().await;
    }

    /// Starts these nodes and lets every one of them found the cluster.
    pub(crate) async fn found(&self, ids: &[&str]) -> Vec<Node> {
        let mut nodes = Vec::new();
        for id in ids {
            nodes.push(self.start(id).await);
        }
        for node in &nodes {
            node.initialize(ids.iter().map(|id| (id.to_string(), peer(id))).collect())
                .await
                .unwrap();
        }
        nodes
    }

    /// The running node with this id.
    pub(crate) fn net_node(&self, id: &str) -> Node {
        self.net.nodes.borrow()[&addr(id)].clone()
    }

    pub(crate) fn cut(&self, id: &str) {
        self.net.cut.borrow_mut().insert(id.to_owned());
    }

    pub(crate) fn heal(&self) {
        self.net.cut.borrow_mut().clear();
    }
}

/// The node that leads and proves it with a majority.
pub(crate) async fn leader(nodes: &[Node]) -> Node {
    let start = Instant::now();
    loop {
        for node in nodes {
            if node.is_leader() && node.confirm_leadership().await.is_ok() {
                return node.clone();
            }
        }
        assert!(start.elapsed() < HANG, "no leader");
        glommio::timer::sleep(Duration::from_millis(20)).await;
    }
}

/// Proposes until some leader has applied it; fails on an unknown outcome.
pub(crate) async fn write(nodes: &[Node], text: &str) -> u64 {
    let start = Instant::now();
    loop {
        let leader = leader(nodes).await;
        match leader.propose(text.as_bytes().to_vec()).await {
            Ok((index, _)) => return index,
            Err(ProposeError::NotLeader { .. }) => assert!(start.elapsed() < HANG),
            Err(error) => panic!("{text}: {error}"),
        }
    }
}

/// What a node has applied, as text.
pub(crate) fn texts(node: &Node) -> Vec<String> {
    let machine = node.machine().borrow();
    machine
        .applied
        .iter()
        .map(|(_, bytes)| String::from_utf8(bytes.clone()).unwrap())
        .collect()
}

/// Waits until all nodes have applied the same, and returns it.
pub(crate) async fn converge(nodes: &[Node]) -> Vec<String> {
    let index = leader(nodes).await.read_barrier().await.unwrap();
    for node in nodes {
        node.wait_applied(index, HANG).await.unwrap();
    }

    for node in nodes {
        let ours = node.machine().borrow();
        let theirs = nodes[0].machine().borrow();
        let upto = |ledger: &Ledger| {
            ledger
                .applied
                .iter()
                .filter(|(at, _)| *at <= index)
                .cloned()
                .collect::<Vec<_>>()
        };
        assert_eq!(
            upto(&ours),
            upto(&theirs),
            "{} and {}",
            node.id(),
            nodes[0].id()
        );
    }
    texts(&nodes[0])
}

/// A barrier, retried while there is no leader.
pub(crate) async fn barrier(node: &Node) -> u64 {
    match node.barrier(HANG).await {
        Ok(index) => index,
        Err(error @ (BarrierError::NotLeader { .. } | BarrierError::Unconfirmed(_))) => {
            panic!("no leader: {error}")
        }
        Err(error) => panic!("{error}"),
    }
}
