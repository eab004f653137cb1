//! A node whose settings name it as the only founder, beside an older cluster that has a member of
//! its id at its address. The node starts, founds, restarts and is joined by others, while the
//! older cluster calls it at any time. The model is explored to the end.
//!
//! Invariants: a call is judged by the code that a node runs.

use crate::search::explore;
use narad_core::founding::SoleFounder;
use narad_core::ids::ClusterId;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A call is refused, and the node goes on.
    CallIsOnlyRefused,
    /// The stop leaves no mark on the disk.
    StopIsNotSaved,
    /// A node that is alone stops, whenever it has founded.
    RestartedNodeStops,
    /// A node stops although others have joined it.
    JoinedNodeStops,
}

const OLDER: ClusterId = ClusterId(1);
const OWN: ClusterId = ClusterId(2);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Process {
    #[default]
    Stopped,
    /// It began on an empty disk.
    First,
    /// It began on the disk of its own cluster.
    Later,
}

/// What the node's disk holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Disk {
    #[default]
    Empty,
    Alone,
    Joined,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    process: Process,
    disk: Disk,
    is_marked: bool,
    /// The older cluster has called while the node was new and alone.
    was_called_when_new: bool,
}

impl State {
    fn next(self, off: Option<Mutation>) -> Vec<Self> {
        if self.process == Process::Stopped {
            return Vec::from_iter(self.started());
        }

        let stopped = Self {
            process: Process::Stopped,
            ..self
        };
        let disk = match self.disk {
            Disk::Empty => Disk::Alone,
            Disk::Alone | Disk::Joined => Disk::Joined,
        };
        vec![stopped, Self { disk, ..self }, self.called(off)]
    }

    fn started(self) -> Option<Self> {
        let process = match self.disk {
            Disk::Empty => Process::First,
            Disk::Alone | Disk::Joined => Process::Later,
        };
        (!self.is_marked).then_some(Self { process, ..self })
    }

    fn called(mut self, off: Option<Mutation>) -> Self {
        let is_first = self.process == Process::First;
        let is_alone = self.disk != Disk::Joined;
        self.was_called_when_new |= is_first && is_alone;

        let founder = SoleFounder {
            began_at_this_start: is_first || off == Some(Mutation::RestartedNodeStops),
            is_alone: is_alone || off == Some(Mutation::JoinedNodeStops),
            cluster: (self.disk != Disk::Empty).then_some(OWN),
        };
        if founder.must_stop_for(Some(OLDER)) && off != Some(Mutation::CallIsOnlyRefused) {
            self.process = Process::Stopped;
            self.is_marked = off != Some(Mutation::StopIsNotSaved);
        }
        self
    }

    fn broken(self) -> Option<&'static str> {
        if self.was_called_when_new && self.process != Process::Stopped {
            return Some("a second cluster runs");
        }
        if self.is_marked && !self.was_called_when_new {
            return Some("a stranger has stopped a cluster");
        }
        None
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    explore(
        State::default(),
        |state| state.next(off),
        |state| state.broken(),
    )
}
