//! A simulated power cut: records writes and syncs, and builds the images that a real disk could
//! hold afterwards.
#![allow(dead_code, missing_docs, unreachable_pub)]

use narad_storage::fault::{self, Op, Probe};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// One recorded disk operation.
#[derive(Clone, Debug)]
pub enum Event {
    /// Known to the file system, durable with the next sync of file or directory.
    Create(PathBuf),
    Write(PathBuf, u64, Vec<u8>),
    /// The file is at least, or exactly, this long from here on.
    Grow(PathBuf, u64),
    Truncate(PathBuf, u64),
    Sync(PathBuf),
    /// A flush of the disk's cache, or O_DSYNC, has made the writes at these positions durable.
    Flushed(Vec<(PathBuf, u64)>),
    Replace(PathBuf, Vec<u8>),
    Remove(PathBuf),
    /// Names in this directory are durable.
    SyncDir(PathBuf),
    /// A directory is being renamed: it has the old name or the new one.
    Rename(PathBuf, PathBuf),
    /// The rename is durable.
    Renamed(PathBuf, PathBuf),
    /// This many records were acked.
    Acked(u64),
}

/// Records the operations below one directory.
#[derive(Clone)]
pub struct Recorder {
    root: PathBuf,
    pub events: Rc<RefCell<Vec<Event>>>,
    /// The flushes of the disk's cache. [`Event::Flushed`] also stands for writes with O_DSYNC.
    pub flushes: Rc<std::cell::Cell<u64>>,
    overwrites: Overwrites,
    /// The range of the O_DSYNC write whose sync is reported next.
    syncs_only: Option<Range<u64>>,
}

/// What a flush makes durable: writes that had ended before it began, into sectors that were
/// written and synced before.
#[derive(Clone, Default)]
struct Overwrites {
    written: BTreeMap<PathBuf, BTreeSet<u64>>,
    mapped: BTreeMap<PathBuf, BTreeSet<u64>>,
    begun: BTreeSet<(PathBuf, u64)>,
    /// The latest write at each of these positions went into sectors that were never written.
    allocating: BTreeSet<(PathBuf, u64)>,
    ended: Vec<(PathBuf, u64)>,
    flushing: Vec<(PathBuf, u64)>,
}

fn sectors(pos: u64, bytes: &[u8]) -> Range<u64> {
    pos / 512..(pos + bytes.len() as u64) / 512
}

impl Overwrites {
    /// Whether a write that has ended changed no extent, so that its O_DSYNC covers no metadata.
    fn was_overwrite(&self, path: &Path, pos: u64) -> bool {
        !self.allocating.contains(&(path.into(), pos))
    }

    /// Whether the extents below a range are durable.
    fn is_mapped(&self, path: &Path, range: &Range<u64>) -> bool {
        let mapped = self.mapped.get(path);
        (range.start / 512..range.end / 512).all(|at| mapped.is_some_and(|all| all.contains(&at)))
    }

    fn before(&mut self, op: &Op<'_>) {
        match *op {
            Op::Write { path, pos, bytes } => {
                // A slot is written again and again, and no flush covers it for an earlier write.
                for earlier in [&mut self.ended, &mut self.flushing] {
                    earlier.retain(|(file, at)| (file.as_path(), *at) != (path, pos));
                }
                let mapped = self.mapped.entry(path.into()).or_default();
                if sectors(pos, bytes).all(|sector| mapped.contains(&sector)) {
                    self.begun.insert((path.into(), pos));
                }
                let written = self.written.entry(path.into()).or_default();
                match sectors(pos, bytes).all(|at| mapped.contains(&at) || written.contains(&at)) {
                    true => self.allocating.remove(&(path.into(), pos)),
                    false => self.allocating.insert((path.into(), pos)),
                };
            }
            Op::Flush { .. } => self.flushing = std::mem::take(&mut self.ended),
            _ => {}
        }
    }

    fn after(&mut self, op: &Op<'_>) {
        match *op {
            Op::Write { path, pos, bytes } => {
                self.written
                    .entry(path.into())
                    .or_default()
                    .extend(sectors(pos, bytes));
                self.ended.extend(self.begun.take(&(path.into(), pos)));
            }
            Op::Sync { path } => {
                let written = self.written.remove(path).unwrap_or_default();
                self.mapped.entry(path.into()).or_default().extend(written);
            }
            Op::Rename { from, to } => {
                for files in [&mut self.written, &mut self.mapped] {
                    let before = std::mem::take(files).into_iter();
                    files.extend(before.map(|(path, sectors)| (renamed(&path, from, to), sectors)));
                }
            }
            Op::Truncate { path, len } => {
                for sectors in [&mut self.written, &mut self.mapped] {
                    sectors
                        .entry(path.into())
                        .or_default()
                        .split_off(&(len / 512));
                }
            }
            _ => {}
        }
    }
}

impl Recorder {
    pub fn start(root: &Path) -> Self {
        let recorder = Self {
            root: root.to_path_buf(),
            events: Rc::default(),
            flushes: Rc::default(),
            overwrites: Overwrites::default(),
            syncs_only: None,
        };
        fault::set(Box::new(recorder.clone()));
        recorder
    }

    fn push(&self, path: &Path, event: Event) {
        if path.starts_with(&self.root) {
            self.events.borrow_mut().push(event);
        }
    }

    pub fn acked(&self, count: u64) {
        self.events.borrow_mut().push(Event::Acked(count));
    }
}

impl Probe for Recorder {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        self.overwrites.before(op);
        // A write may reach the disk from the moment at which it is issued.
        match op {
            Op::Write { path, pos, bytes } => {
                self.push(path, Event::Write(path.to_path_buf(), *pos, bytes.to_vec()));
            }
            Op::Rename { from, to } => {
                self.push(from, Event::Rename(from.to_path_buf(), to.to_path_buf()));
            }
            _ => {}
        }
        Ok(())
    }

    fn shares_flushes(&mut self, _: bool) -> bool {
        true
    }

    fn syncs_only(&mut self, range: Range<u64>) {
        self.syncs_only = Some(range);
    }

    fn after(&mut self, op: &Op<'_>) {
        // As on ext4 with fast_commit: an overwrite with O_DSYNC syncs no extents, not even those
        // that it lies in.
        if let (Op::Sync { path }, Some(range)) = (op, self.syncs_only.take())
            && self.overwrites.was_overwrite(path, range.start)
        {
            if self.overwrites.is_mapped(path, &range) {
                let pieces = range.step_by(512).map(|pos| (path.to_path_buf(), pos));
                self.push(path, Event::Flushed(pieces.collect()));
            }
            return;
        }

        self.overwrites.after(op);
        let file = |p: &&Path| p.to_path_buf();
        match op {
            Op::Flush { path } => {
                self.flushes.update(|flushes| flushes + 1);
                self.push(path, Event::Flushed(self.overwrites.flushing.clone()));
            }
            Op::Open { path, create: true } => self.push(path, Event::Create(file(path))),
            Op::Sync { path } => self.push(path, Event::Sync(file(path))),
            Op::Allocate { path, len } => self.push(path, Event::Grow(file(path), *len)),
            Op::Truncate { path, len } => self.push(path, Event::Truncate(file(path), *len)),
            Op::Replace { path, bytes } => {
                self.push(path, Event::Replace(file(path), bytes.to_vec()));
            }
            Op::Remove { path } => self.push(path, Event::Remove(file(path))),
            Op::SyncDir { path } => self.push(path, Event::SyncDir(file(path))),
            Op::Rename { from, to } => self.push(from, Event::Renamed(file(from), file(to))),
            _ => {}
        }
    }
}

/// The number of images to build: `NARAD_POWER_IMAGES`, or `usual`.
pub fn images(usual: u64) -> u64 {
    let set = std::env::var("NARAD_POWER_IMAGES").ok();
    set.and_then(|v| v.parse().ok()).unwrap_or(usual)
}

/// A generator from `seed` and `NARAD_POWER_SEED`, so that long runs see other images each round.
pub fn seeded_rng(seed: u64) -> StdRng {
    let round = std::env::var("NARAD_POWER_SEED").ok();
    let round: u64 = round.and_then(|v| v.parse().ok()).unwrap_or(0);
    StdRng::seed_from_u64(seed ^ round)
}

pub type Files = BTreeMap<PathBuf, Vec<u8>>;

pub fn apply(files: &mut Files, event: &Event) {
    match event {
        Event::Create(path) => {
            files.entry(path.clone()).or_default();
        }
        Event::Write(path, pos, bytes) => write(files, path, *pos, bytes),
        Event::Grow(path, len) => {
            let file = files.entry(path.clone()).or_default();
            file.resize(file.len().max(*len as usize), 0);
        }
        Event::Truncate(path, len) => {
            files
                .entry(path.clone())
                .or_default()
                .resize(*len as usize, 0);
        }
        Event::Replace(path, bytes) => {
            files.insert(path.clone(), bytes.clone());
        }
        Event::Remove(path) => {
            files.remove(path);
        }
        Event::Rename(from, to) => {
            *files = std::mem::take(files)
                .into_iter()
                .map(|(path, bytes)| (renamed(&path, from, to), bytes))
                .collect();
        }
        Event::Sync(_)
        | Event::Flushed(_)
        | Event::SyncDir(_)
        | Event::Renamed(..)
        | Event::Acked(_) => {}
    }
}

/// The path after the file or directory `from` is renamed to `to`.
fn renamed(path: &Path, from: &Path, to: &Path) -> PathBuf {
    path.strip_prefix(from).map_or_else(
        |_| path.to_path_buf(),
        |rest| to.components().chain(rest.components()).collect(),
    )
}

pub fn write(files: &mut Files, path: &Path, pos: u64, bytes: &[u8]) {
    let file = files.entry(path.to_path_buf()).or_default();
    let end = pos as usize + bytes.len();
    file.resize(file.len().max(end), 0);
    file[pos as usize..end].copy_from_slice(bytes);
}

/// A possible disk image after a power cut that follows `events`: all synced data, and any subset
/// of the other sectors.
pub fn image(events: &[Event], rng: &mut StdRng) -> Files {
    let mut files = Files::new();
    let mut named: BTreeSet<PathBuf> = BTreeSet::new();
    let mut pending: Vec<Event> = Vec::new();
    for event in events {
        match event {
            // A file's sync makes its bytes durable, not its name.
            Event::Sync(synced) => {
                pending.retain(|e| {
                    let now = matches!(e, Event::Write(p, ..) | Event::Grow(p, _) | Event::Truncate(p, _) if p == synced);
                    if now {
                        apply(&mut files, e);
                    }
                    !now
                });
            }
            Event::Flushed(writes) => {
                let is_flushed = |e: &mut Event| matches!(e, Event::Write(p, pos, _) if writes.contains(&(p.clone(), *pos)));
                pending
                    .extract_if(.., is_flushed)
                    .for_each(|e| apply(&mut files, &e));
            }
            Event::Replace(at, _) | Event::SyncDir(at) => {
                // The operation is durable on return, and so are the names in its directory.
                let dir = match event {
                    Event::Replace(..) => at.parent().unwrap(),
                    _ => at,
                };

                pending.retain(|e| {
                    match e {
                        Event::Create(path) | Event::Remove(path) if path.parent() != Some(dir) => {
                            return true;
                        }
                        Event::Create(path) => {
                            named.insert(path.clone());
                        }
                        Event::Remove(path) => {
                            named.remove(path);
                            apply(&mut files, e);
                        }
                        _ => return true,
                    }
                    false
                });

                if let Event::Replace(path, _) = event {
                    named.insert(path.clone());
                }
                apply(&mut files, event);
            }
            Event::Renamed(from, to) => {
                let event = Event::Rename(from.clone(), to.clone());
                pending.retain(|e| !matches!(e, Event::Rename(f, t) if f == from && t == to));
                apply(&mut files, &event);
                named = named.iter().map(|p| renamed(p, from, to)).collect();
                pending = moved(&pending, from, to);
            }
            Event::Create(path) if named.contains(path) => {}
            Event::Acked(_) => {}
            other => pending.push(other.clone()),
        }
    }

    for event in &pending {
        match event {
            Event::Write(path, pos, bytes) => {
                let mode = rng.random_range(0..4);
                for (i, sector) in bytes.chunks(512).enumerate() {
                    let arrives = match mode {
                        0 => false,
                        1 => true,
                        _ => rng.random(),
                    };
                    if arrives {
                        write(&mut files, path, pos + 512 * i as u64, sector);
                    }
                }
            }
            _ if rng.random() => {}
            Event::Create(path) => {
                named.insert(path.clone());
            }
            Event::Remove(path) => {
                named.remove(path);
            }
            Event::Rename(from, to) => {
                apply(&mut files, event);
                named = named.iter().map(|p| renamed(p, from, to)).collect();
            }
            other => apply(&mut files, other),
        }
    }

    for path in &named {
        files.entry(path.clone()).or_default();
    }
    files.retain(|path, _| named.contains(path));
    files
}

/// The files after a crash of the process alone: every issued operation has taken effect.
pub fn everything(events: &[Event]) -> Files {
    let mut files = Files::new();
    events.iter().for_each(|e| apply(&mut files, e));
    files
}

/// The same events in another directory.
pub fn moved(events: &[Event], from: &Path, to: &Path) -> Vec<Event> {
    let new = |p: &PathBuf| renamed(p, from, to);
    events
        .iter()
        .map(|event| match event {
            Event::Create(p) => Event::Create(new(p)),
            Event::Write(p, pos, bytes) => Event::Write(new(p), *pos, bytes.clone()),
            Event::Grow(p, len) => Event::Grow(new(p), *len),
            Event::Truncate(p, len) => Event::Truncate(new(p), *len),
            Event::Sync(p) => Event::Sync(new(p)),
            Event::Flushed(writes) => {
                Event::Flushed(writes.iter().map(|(p, pos)| (new(p), *pos)).collect())
            }
            Event::Replace(p, bytes) => Event::Replace(new(p), bytes.clone()),
            Event::Remove(p) => Event::Remove(new(p)),
            Event::SyncDir(p) => Event::SyncDir(new(p)),
            Event::Rename(f, t) => Event::Rename(new(f), new(t)),
            Event::Renamed(f, t) => Event::Renamed(new(f), new(t)),
            Event::Acked(n) => Event::Acked(*n),
        })
        .collect()
}

/// Writes an image to the directory `to`, and checks that `narad verify` finds no damage in it.
pub fn store(files: &Files, from: &Path, to: &Path) {
    for (path, bytes) in files {
        let target = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, bytes).unwrap();
    }

    let report = narad_storage::offline::verify(to).unwrap();
    assert!(report.is_clean(), "{report:?}");
}

pub fn acked(events: &[Event]) -> u64 {
    events
        .iter()
        .rev()
        .find_map(|e| match e {
            Event::Acked(n) => Some(*n),
            _ => None,
        })
        .unwrap_or(0)
}

/// A recovered directory as events. Recovery has synced it, so all of it is durable.
pub fn files_of(dir: &Path) -> Vec<Event> {
    let mut out = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        out.push(Event::Replace(path, bytes));
    }
    out
}
