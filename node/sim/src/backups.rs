//! A cluster is backed up while jobs pass between its ingress WAL and its logs.
//!
//! The promise: after a restore, every job that was confirmed before the backup began is delivered,
//! unless it was finished before the backup ended. The WAL and each log stand on a node of their
//! own, so each takes each step at any time. A backup that fails is a dead end.
//!
//! Add any new path by which records pass between logs to this model.
//!
//! Invariants: marks, cursors and the verdict on the metadata are the code that a node runs; the
//! checker runs the restored cluster, and looks only for the job.

mod cluster;

use crate::hash::Hash128;
use crate::placing::{create, register};
use crate::search::explore_by;
use cluster::{Cluster, Flow, HOME, STORES, WAL};
use narad_core::backup::disconnected_topic;
use narad_core::ids::{RaftIndex, TopicName};
use narad_core::meta::{AttachedChildTopic, MetaState};
use std::sync::Arc;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A WAL deletes its finished segments despite the pin.
    PinnedWalIsCleaned,
    /// A WAL is cut while some log is not.
    WalIsCutWithLogs,
    /// A log is cut while some position is not saved.
    LogIsCutEarly,
    /// A log that is created during the backup has no pin.
    NewLogIsNotPinned,
    /// A log that is opened again has lost its pin, and the backup goes on.
    LostPinIsIgnored,
    /// A cursor keeps its stream although it has fed another partition than usual.
    DetourKeepsStream,
    /// The backup goes on after a topic that passes jobs on was deleted, or has lost its child.
    DisconnectionIsIgnored,
    /// A backup begins while a job waits for its salvage.
    BeginsBeforeSalvage,
}

/// How far the backup of one log or WAL has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Untouched,
    PositionsSaved,
    Cut,
    Copied,
}

#[derive(Clone, Debug, Hash)]
struct State {
    live: Cluster,
    /// What a restore would start with.
    backup: Cluster,
    stages: [Stage; STORES],
    is_pinned: [bool; STORES],
}

struct Model {
    flow: Flow,
    off: Option<Mutation>,
    /// What a node decides once the flow's source is disconnected.
    fails_if_disconnected: bool,
}

impl Model {
    fn breaks(&self, rule: Mutation) -> bool {
        self.off == Some(rule)
    }

    fn next(&self, state: &State) -> Vec<State> {
        let mut may_delete = state.is_pinned.map(|is_pinned| !is_pinned);
        may_delete[WAL] |= self.breaks(Mutation::PinnedWalIsCleaned);

        let changes = state.live.next(self.flow, may_delete).into_iter();
        let mut all = Vec::from_iter(changes.map(|live| State {
            live,
            ..state.clone()
        }));

        for store in self.flow.stores() {
            all.extend(self.step(state.clone(), store));

            // Unless that is ignored, the backup fails.
            if self.breaks(Mutation::LostPinIsIgnored) {
                let mut reopened = state.clone();
                reopened.is_pinned[store] = false;
                all.push(reopened);
            }
        }
        all
    }

    /// The next step of the backup for one log or WAL, unless it has to wait or fails.
    fn step(&self, mut state: State, store: usize) -> Option<State> {
        let stages = state.stages;
        let are_positions_saved = self
            .flow
            .stores()
            .all(|at| stages[at] >= Stage::PositionsSaved);
        let are_logs_cut = self
            .flow
            .stores()
            .all(|at| at == WAL || stages[at] >= Stage::Cut);

        let may_cut = match store {
            WAL if self.breaks(Mutation::WalIsCutWithLogs) => are_positions_saved,
            WAL => are_logs_cut,
            _ => are_positions_saved || self.breaks(Mutation::LogIsCutEarly),
        };

        state.stages[store] = match stages[store] {
            Stage::Untouched => self.save_positions(&mut state, store)?,
            Stage::PositionsSaved if may_cut => Self::cut(&mut state, store),
            Stage::Cut if are_logs_cut => self.copy(&mut state, store)?,
            Stage::PositionsSaved | Stage::Cut | Stage::Copied => return None,
        };
        Some(state)
    }

    fn save_positions(&self, state: &mut State, store: usize) -> Option<Stage> {
        let live = &mut state.live;
        if store == WAL && live.awaits_salvage && !self.breaks(Mutation::BeginsBeforeSalvage) {
            return None;
        }

        state.backup.stores[store].done = live.stores[store].done;
        if store == HOME {
            state.backup.cursor = live.cursor;
            live.has_detoured = false;
        }

        let is_new = store != WAL && live.stores[store].records.is_empty();
        state.is_pinned[store] = !(is_new && self.breaks(Mutation::NewLogIsNotPinned));
        Some(Stage::PositionsSaved)
    }

    fn cut(state: &mut State, store: usize) -> Stage {
        let saved = &mut state.backup.stores[store];
        saved.records.clone_from(&state.live.stores[store].records);
        saved.deleted = state.live.stores[store].deleted;
        Stage::Cut
    }

    fn copy(&self, state: &mut State, store: usize) -> Option<Stage> {
        let State { live, backup, .. } = state;
        // A file that was listed and is gone fails the copy.
        if live.stores[store].deleted != backup.stores[store].deleted {
            return None;
        }

        if store == HOME && live.has_detoured && !self.breaks(Mutation::DetourKeepsStream) {
            backup.cursor = backup.cursor.without_stream();
        }

        // Any node may be restored first, so the latest metadata may count.
        if live.is_disconnected && self.fails_if_disconnected {
            return None;
        }
        backup.is_disconnected = live.is_disconnected;

        state.is_pinned[store] = false;
        Some(Stage::Copied)
    }

    fn is_complete(&self, state: &State) -> bool {
        self.flow
            .stores()
            .all(|at| state.stages[at] == Stage::Copied)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        if !self.is_complete(state) || state.live.is_finished {
            return None;
        }

        // Either owner of a child may be the one that is restored late.
        let is_lost = |feeds_detour| {
            !state
                .backup
                .clone()
                .delivers_early_job(self.flow, feeds_detour)
        };
        (is_lost(false) || is_lost(true)).then_some("lost: a job from before the backup")
    }
}

/// Asks a node's code about the change of the metadata that ends this flow.
fn fails_if_disconnected(flow: Flow) -> bool {
    let mut before = MetaState::default();
    for command in [register("n1", 1), create("jobs", 1), create("other", 2)] {
        before.apply(RaftIndex(before.applied.0 + 1), &command);
    }
    let [jobs, other] = ["jobs", "other"].map(|name| TopicName(name.into()));
    let mut now = before.clone();

    let source = before
        .topics
        .get_mut(&now.names[&jobs])
        .expect("it was created");
    let source = Arc::make_mut(source);
    match flow {
        Flow::Reroutes => {}
        Flow::DeadLetters => {
            source.settings.dead_letter = Some(other);
            now.topics.remove(&source.id);
        }
        Flow::Feeds => source.children.push(Arc::new(AttachedChildTopic {
            topic: now.names[&other],
            ..AttachedChildTopic::default()
        })),
    }
    disconnected_topic(&before, &now).is_some()
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let mut states = 0;
    for flow in [Flow::Reroutes, Flow::Feeds, Flow::DeadLetters] {
        let model = Model {
            flow,
            off,
            fails_if_disconnected: fails_if_disconnected(flow)
                && off != Some(Mutation::DisconnectionIsIgnored),
        };
        let first = State {
            live: Cluster::with_early_job(),
            backup: Cluster::default(),
            stages: Default::default(),
            is_pinned: [false; STORES],
        };

        let next = |state: &State| match model.is_complete(state) || state.live.is_finished {
            true => Vec::new(),
            false => model.next(state),
        };
        states += explore_by(Hash128::of, first, next, |state| model.broken(state))?;
    }
    Ok(states)
}
