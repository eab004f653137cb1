//! The world: nodes, their disks, the log of the metadata, the network, one virtual clock.
//!
//! Invariants: a world is a value; [`World::step`] is a function of the world and the
//! action alone; the decisions in it are the real ones of `narad-core`, the world only carries them
//! out as the node's shells do.

mod canonical;
mod children;
mod clients;
mod consumers;
mod control;
mod copying;
mod dispatching;
mod enumerate;
mod fair;
mod following;
mod handover;
mod lifecycle;
mod promises;
mod promotion;
mod raft;
mod rescue;
mod retire;
mod source;
mod step;
mod target;

use crate::action::How;
use crate::check::{Lease, Ledger, Violation};
use crate::delivery::{Standby, Table};
use crate::disk::{Copy, Record, Staging, WalRecord};
use crate::mutation::Mutation;
use crate::setup::Setup;
use crate::shared::Shared;
use narad_core::dispatch::{DispatchEffect, WalDispatchMachine};
use narad_core::fanout::Cursor;
use narad_core::ids::{
    AttachEpoch, Epoch, HandoffId, MonoMs, NodeId, PartitionIndex, PartitionKey, RaftIndex,
    TopicId, WalSeq, WallMs,
};
use narad_core::liveness::FailureDetectorMachine;
use narad_core::manifest::Manifest;
use narad_core::meta::{Assignment, Command, EpochEndCause, MetaState};
use narad_core::moves::target::{InboundMoveEffect, SourcePartitionReport};
use narad_core::moves::{
    DeadOwnerTimer, InboundMoveMachine, MoveSourceInput, MoveSourceMachine, MoveWriteLease,
};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// The owner's side of an open copy.
#[derive(Clone, Debug, Hash)]
pub struct Source {
    /// The real decisions.
    pub side: MoveSourceMachine,
    /// What the target has asked it to steer.
    pub steering: narad_core::moves::WriteSteering,
    /// Appends between their check and their ack.
    pub in_flight: Vec<Record>,
    /// So many of them are in the file already, above the HWM.
    pub written: usize,
    /// A settle that runs.
    pub settling: Option<HandoffId>,
    /// Not served any more: closed once nothing is in flight.
    pub stopped: bool,
    /// A sync failed: nothing is appended before it is recovered.
    pub failed: bool,
    /// The consumers' leases, and the frontier in memory.
    pub table: Shared<Table>,
    /// The children's cursors in memory.
    pub cursors: Vec<Cursor>,
    /// The metadata knows that the log exists.
    pub marked: bool,
}

/// The worker of a move.
#[derive(Clone, Debug)]
pub struct Worker {
    /// The real decisions.
    pub machine: InboundMoveMachine,
    /// How long the owner has been dead.
    pub watch: DeadOwnerTimer,
    /// What it waits for.
    pub pending: Option<InboundMoveEffect>,
    /// It wants the operation stopped.
    pub interrupted: bool,
    /// A Freeze call is under way.
    pub asked: bool,
    /// The source's last segment as it came with the capture, by its first offset.
    pub tail: Option<(u64, Vec<crate::disk::Record>)>,
}

/// One partition on one node.
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// The open copy.
    pub source: Option<Source>,
    /// The move into this node.
    pub worker: Option<Worker>,
    /// The copy of a source's table, with that source's epoch.
    pub standby: Option<(Epoch, Box<Standby>)>,
    /// Tables of ended epochs, kept for their handover.
    pub left: BTreeMap<Epoch, Shared<Table>>,
    /// Real copies on the disk.
    pub copies: BTreeMap<Epoch, Copy>,
    /// What is staged.
    pub staging: Option<Staging>,
    /// Staged bytes that are kept aside.
    pub aside: Vec<Staging>,
    /// What a source told, saved.
    pub told: Option<SourcePartitionReport>,
    /// What a promotion here owes, for the checker.
    pub owed: promotion::Owed,
    /// Ended copies whose records are in the WAL.
    pub salvaged: BTreeMap<Epoch, EpochEndCause>,
    /// A deletion that may come again.
    pub again: Option<Epoch>,
    /// A start has found an installed copy with its mark.
    pub found: bool,
    /// A rule switched off: the flip without an answer counts as refused.
    pub rejected: bool,
}

/// One node.
#[derive(Clone, Debug)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its process runs.
    pub up: bool,
    /// Cut off from everybody.
    pub cut: bool,
    /// Cut off from the leader and the log.
    pub mute: bool,
    /// It has left the cluster.
    pub removed: bool,
    /// Which life of the process.
    pub life: u64,
    /// Has confirmed its ownership since it started.
    pub confirmed: bool,
    /// What it has applied.
    pub applied: RaftIndex,
    /// Its move lease.
    pub lease: MoveWriteLease,
    /// Its clocks as a leader.
    pub liveness: FailureDetectorMachine,
    /// It believes that it leads.
    pub leads: bool,
    /// By the world's numbers of partitions.
    pub parts: Vec<Shared<Part>>,
    /// Its ingress WAL.
    pub wal: Vec<WalRecord>,
    /// Delivered and taken out of it, which a crash may undo: that is not synced yet.
    pub wal_done: Vec<WalRecord>,
    /// Its next sequence.
    pub wal_next: WalSeq,
    /// What empties it: the real decisions.
    pub dispatch: WalDispatchMachine,
    /// What that has asked for and nobody has done yet.
    pub dispatches: Vec<DispatchEffect>,
    /// The dispatcher's clock: it only paces, so it may run ahead.
    pub dispatch_now: MonoMs,
    /// When its routes were checked, unless it has changed since.
    checked: Cell<Option<Moment>>,
    /// Its hash at a time, unless it has changed since.
    digest: Cell<Option<(MonoMs, u128)>>,
}

/// The time and the newest metadata: all that the checkers read besides the nodes and the ghost.
type Moment = (MonoMs, RaftIndex);

/// One version of the metadata.
#[derive(Debug)]
pub struct Version {
    /// It.
    pub state: Arc<MetaState>,
    /// Its hash.
    pub digest: u128,
}

/// What only the checkers know.
#[derive(Clone, Debug, Default, Hash)]
pub struct Ghost {
    /// The number of the next record.
    pub next_record: Record,
    /// Acknowledged to a client, and not taken by retention.
    pub acked: BTreeSet<Record>,
    /// The partition of every record that was sent.
    pub home: BTreeMap<Record, usize>,
    /// Acked by a consumer.
    pub consumed: BTreeSet<Record>,
    /// What was answered last to the Freeze of a handoff.
    pub captures: BTreeMap<HandoffId, Manifest>,
    /// The frontiers of all the answers: consume is never frozen, so one that is asked for twice is
    /// told twice, and either may be the one that arrives.
    pub captured_frontiers: BTreeMap<HandoffId, BTreeSet<Vec<u64>>>,
    /// Who acked under an epoch.
    pub appenders: BTreeMap<(usize, Epoch), usize>,
    /// Records that an owner has shown.
    pub shown: BTreeSet<Record>,
    /// The HWM that the owner of a partition told last.
    pub told: BTreeMap<usize, u64>,
    /// Taken by retention.
    pub retained: BTreeSet<Record>,
    /// Proofs of leases that were ever given.
    pub nonces: BTreeSet<u64>,
    /// Random numbers that were drawn.
    pub draws: u64,
    /// A node was given up: what consumers had acked of its partitions went with their logs.
    pub given_up: bool,
    /// The children, by attachment.
    pub sinks: BTreeMap<AttachEpoch, children::Sink>,
}

/// A lease that a consumer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConsumerLease {
    /// The partition.
    pub p: usize,
    /// The lease.
    pub lease: Lease,
}

/// A call that arrives late.
#[derive(Clone, Debug)]
pub struct LateCall {
    /// At which node.
    pub n: usize,
    /// For which partition.
    pub p: usize,
    /// The call.
    pub input: MoveSourceInput,
}

/// Things that happened, for tables.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    /// CompleteMove took effect.
    pub flips: u32,
    /// ForcePromote took effect.
    pub promotions: u32,
    /// Handovers that were answered to their end.
    pub handovers: u32,
    /// Handovers that were given up.
    pub unanswered: u32,
    /// Handoffs cancelled.
    pub cancels: u32,
    /// Installs rolled back.
    pub rollbacks: u32,
    /// Copies reclaimed.
    pub reclaims: u32,
    /// Nodes removed.
    pub removals: u32,
    /// Records that arrived beside an operation of a worker.
    pub followed: u32,
    /// Nodes given up.
    pub given_up: u32,
}

/// See the file's description.
#[derive(Clone, Debug)]
pub struct World {
    /// Its make.
    pub setup: Arc<Setup>,
    /// The one clock.
    pub now: MonoMs,
    /// The versions that a node may still have to apply, oldest first.
    pub versions: Vec<Arc<Version>>,
    /// The command that was applied last.
    pub last_command: Option<Command>,
    /// Proposals that may be applied later.
    pub pool: Vec<Command>,
    /// Calls that may arrive later.
    pub calls: Vec<LateCall>,
    /// Leases that consumers hold, oldest first.
    pub held: Vec<ConsumerLease>,
    /// The nodes.
    pub nodes: Vec<Rc<Node>>,
    /// Partitions by number, those of deleted topics too.
    pub keys: Vec<PartitionKey>,
    /// Who leads, with a quorum or not.
    pub leader: usize,
    /// Its term.
    pub term: u64,
    /// For the checkers.
    pub ghost: Shared<Ghost>,
    /// What consumers were told, by partition.
    pub ledgers: Arc<Vec<Ledger>>,
    /// When each record was first stored. Not in the fingerprint: models feed the delay child only
    /// at their end.
    pub stored: Arc<BTreeMap<Record, WallMs>>,
    /// Faults that are left.
    pub faults: u8,
    /// Commands that are left.
    pub commands: u64,
    /// Times that time may yet pass.
    pub advances: u8,
    /// The first promise that was broken.
    pub violation: Option<Violation>,
    /// For tables.
    pub count: Count,
    /// A revival that the heartbeat of this step brings about comes late.
    pub(crate) late_revival: bool,
    /// How the proposal of the tick that runs goes.
    pub(crate) cancel_how: How,
    /// When the state was checked, unless a node or the ghost has changed since.
    checked: Option<Moment>,
}

impl World {
    /// The newest version.
    pub fn last(&self) -> &MetaState {
        &self.versions.last().expect("never empty").state
    }

    /// What a node has applied.
    pub fn state_of(&self, n: usize) -> &Arc<Version> {
        let first = self.versions[0].state.applied;
        let at = usize::try_from(self.nodes[n].applied.0 - first.0).expect("small");
        &self.versions[at]
    }

    /// The newest assignment of a partition.
    pub fn view(&self, p: usize) -> Option<&Assignment> {
        self.last().assignment(self.keys[p])
    }

    /// The assignment that a node has applied.
    pub fn view_of(&self, n: usize, p: usize) -> Option<&Assignment> {
        self.state_of(n).state.assignment(self.keys[p])
    }

    /// The number of a node.
    pub fn index_of(&self, id: &NodeId) -> usize {
        self.nodes
            .iter()
            .position(|node| node.id == *id)
            .expect("every node is in the world")
    }

    /// The number of a partition.
    pub fn number_of(&self, key: PartitionKey) -> usize {
        self.keys
            .iter()
            .position(|known| *known == key)
            .expect("every partition is in the world")
    }

    pub(crate) fn node(&mut self, n: usize) -> &mut Node {
        let node = Rc::make_mut(&mut self.nodes[n]);
        (self.checked, node.checked, node.digest) = Default::default();
        node
    }

    pub(crate) fn part(&mut self, n: usize, p: usize) -> &mut Part {
        &mut self.node(n).parts[p]
    }

    pub(crate) fn ghost(&mut self) -> &mut Ghost {
        self.checked = None;
        &mut self.ghost
    }

    /// Whether the rule is switched off.
    pub fn off(&self, mutation: Mutation) -> bool {
        self.setup.mutation == Some(mutation)
    }

    /// Whether two nodes' peers reach each other.
    pub fn reach(&self, from: usize, to: usize) -> bool {
        let a = &self.nodes[from];
        let b = &self.nodes[to];
        a.up && b.up && (from == to || (!a.cut && !b.cut))
    }

    pub(crate) fn add_topic(&mut self, topic: TopicId) {
        for partition in 0..self.setup.partitions {
            self.keys.push(PartitionKey {
                topic,
                partition: PartitionIndex(partition),
            });
        }
        let count = self.keys.len();
        Arc::make_mut(&mut self.ledgers).resize_with(count, Ledger::default);
        for n in 0..self.nodes.len() {
            self.node(n).parts.resize_with(count, Shared::default);
        }
    }
}
