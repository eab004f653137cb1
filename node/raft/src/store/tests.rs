//! openraft's own suite on the durable store, and what recovery makes of damaged directories. Real
//! files.

use super::super::machine::{Machine, MachineAdaptor};
use super::super::runtime::GlommioRuntime;
use super::super::types::{Entry, LogId, MembershipView, Proposal, RaftNodeId, TypeConfig, Vote};
use super::{LogStore, StoreError};
use openraft::AsyncRuntime;
use openraft::RaftLogReader;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tempfile::TempDir;

/// A fresh directory on the disk of the build, removed at the end.
pub(crate) fn scratch(name: &str) -> TempDir {
    let program = std::env::current_exe().unwrap();
    TempDir::with_prefix_in(name, program.parent().unwrap()).unwrap()
}

/// Remembers what was applied.
#[derive(Default)]
struct Remember(Vec<Vec<u8>>);

impl Machine for Remember {
    fn apply(&mut self, _index: u64, _term: u64, proposal: &[u8]) -> Result<Vec<u8>, String> {
        self.0.push(proposal.to_vec());
        Ok(Vec::new())
    }
    fn membership_changed(&mut self, _membership: &MembershipView) {}
    fn applied(&mut self, _index: u64) {}
    fn snapshot(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap()
    }
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.0 = serde_json::from_slice(snapshot).map_err(|error| error.to_string())?;
        Ok(())
    }
}

struct Builder;

type Adaptor = MachineAdaptor;

impl StoreBuilder<TypeConfig, LogStore, Adaptor, TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, Adaptor), openraft::StorageError<TypeConfig>> {
        let dir = scratch("suite");
        let opened = super::open(dir.path(), "suite").await.unwrap();
        let machine = Rc::new(RefCell::new(Remember::default()));
        let progress = tokio::sync::watch::channel(None).0;
        let adaptor = MachineAdaptor::new(machine, opened.snapshot, progress);
        Ok((dir, opened.log, adaptor))
    }
}

#[test]
fn the_log_suite_of_openraft_passes_on_disk() {
    GlommioRuntime::run(async { Suite::test_all(Builder).await.unwrap() });
}

/// Runs a test on an executor, with a fresh directory.
fn in_scratch(name: &str, test: impl AsyncFnOnce(&Path)) {
    let dir = scratch(name);
    GlommioRuntime::run(test(dir.path()));
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn entry(term: u64, index: u64, bytes: usize) -> Entry {
    Entry::new_normal(
        id(term, index),
        Proposal(vec![b'a' + (index % 26) as u8; bytes]),
    )
}

async fn open(dir: &Path) -> Result<LogStore, StoreError> {
    super::open(dir, "n1").await.map(|opened| opened.log)
}

/// A log with a vote and entries `0..count` of 100 bytes, each synced on its own.
pub(super) async fn filled(dir: &Path, count: u64) -> LogStore {
    let mut log = open(dir).await.unwrap();
    log.save_vote(&Vote::new(1, RaftNodeId::from("n1")))
        .await
        .unwrap();
    for index in 0..count {
        log.blocking_append([entry(1, index, 100)]).await.unwrap();
    }
    log
}

/// A log whose entries `0..60` are large enough to take three segments.
async fn three_segments(dir: &Path) -> LogStore {
    let mut log = filled(dir, 0).await;
    for index in 0..60 {
        let entries = [entry(1, index, 200_000)];
        log.append(entries, IOFlushed::noop()).await.unwrap();
    }

    log.flush().await.unwrap();
    log
}

async fn is_corrupt(dir: &Path) -> bool {
    matches!(open(dir).await, Err(StoreError::Corrupt { .. }))
}

async fn recovered_indexes(dir: &Path) -> Vec<u64> {
    indexes(&mut open(dir).await.unwrap()).await
}

async fn indexes(log: &mut LogStore) -> Vec<u64> {
    let entries = log.try_get_log_entries(..).await.unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|item| item.unwrap().path())
        .collect();
    found.retain(|path| path.extension().is_some_and(|end| end == "seg"));
    found.sort();
    found
}

/// Offsets of the frames in a segment.
fn frames(path: &Path) -> Vec<u64> {
    let bytes = fs::read(path).unwrap();
    let header = super::frame::SegmentHeader::decode(&bytes).unwrap();
    let mut found = Vec::new();
    super::frame::scan(&bytes, header, |at, _| found.push(at as u64));
    found
}

fn flip(path: &Path, at: u64) {
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x40], at).unwrap();
}

#[test]
fn a_group_shares_no_page_with_confirmed_entries() {
    in_scratch("pages", async |dir| {
        let mut log = filled(dir, 3).await;
        let group = [entry(1, 3, 100), entry(1, 4, 5_000)];
        log.blocking_append(group).await.unwrap();
        log.blocking_append([entry(1, 5, 100)]).await.unwrap();
        let at = frames(&segments(dir)[0]);
        assert_eq!(at[..4], [64, 4_096, 8_192, 12_288]);
        assert!(at[4] < 12_800 && at[5] == 20_480, "{at:?}");
    });
}

#[test]
fn a_log_comes_back_with_its_vote_purge_and_commit_marks() {
    in_scratch("reopen", async |dir| {
        let vote = Vote::new_committed(3, RaftNodeId::from("n1"));
        {
            let mut log = filled(dir, 5).await;
            log.save_vote(&vote).await.unwrap();
            log.save_committed(Some(id(1, 3))).await.unwrap();
            log.close().await.unwrap();
        }

        let mut log = open(dir).await.unwrap();
        assert_eq!(indexes(&mut log).await, [0, 1, 2, 3, 4]);
        assert_eq!(log.read_vote().await.unwrap(), Some(vote));
        assert_eq!(log.read_committed().await.unwrap(), Some(id(1, 3)));
        assert_eq!(
            log.try_get_log_entries(2..3).await.unwrap(),
            [entry(1, 2, 100)]
        );

        log.blocking_append([entry(2, 5, 7)]).await.unwrap();
        drop(log);
        assert_eq!(recovered_indexes(dir).await, [0, 1, 2, 3, 4, 5]);
    });
}

#[test]
fn a_torn_tail_is_cut_and_its_place_is_used_again() {
    in_scratch("torn", async |dir| {
        drop(filled(dir, 4).await);
        let segment = segments(dir).remove(0);
        let last = *frames(&segment).last().unwrap();
        flip(&segment, last + 40);
        let mut log = open(dir).await.unwrap();
        assert_eq!(indexes(&mut log).await, [0, 1, 2]);
        log.blocking_append([entry(2, 3, 5)]).await.unwrap();
        drop(log);
        let mut log = open(dir).await.unwrap();
        assert_eq!(
            log.try_get_log_entries(3..).await.unwrap(),
            [entry(2, 3, 5)]
        );
    });
}

#[test]
fn a_tail_cut_in_the_middle_of_a_frame_is_torn_at_every_length() {
    in_scratch("lengths", async |dir| {
        drop(filled(dir, 3).await);
        let segment = segments(dir).remove(0);
        let whole = fs::read(&segment).unwrap();
        let last = *frames(&segment).last().unwrap() as usize;
        for len in (last + 1..last + 130).step_by(13) {
            fs::write(&segment, &whole[..len]).unwrap();
            assert_eq!(recovered_indexes(dir).await, [0, 1], "{len}");
        }
    });
}

#[test]
fn damage_below_the_durable_end_refuses_to_start_and_changes_nothing() {
    in_scratch("corrupt", async |dir| {
        drop(filled(dir, 4).await);
        let segment = segments(dir).remove(0);
        let damaged = frames(&segment)[1];
        flip(&segment, damaged + 30);
        let before = fs::read(&segment).unwrap();
        let Err(error) = open(dir).await else {
            panic!("it started")
        };
        assert!(
            matches!(error, StoreError::Corrupt { offset, .. } if offset == damaged),
            "{error}"
        );
        assert!(error.to_string().contains("--restored"), "{error}");
        assert_eq!(fs::read(&segment).unwrap(), before);
    });
}

#[test]
fn a_log_shorter_than_its_commit_mark_refuses_to_start() {
    in_scratch("short", async |dir| {
        let mut log = filled(dir, 4).await;
        log.save_committed(Some(id(1, 3))).await.unwrap();
        log.close().await.unwrap();
        drop(log);
        let segment = segments(dir).remove(0);
        flip(&segment, *frames(&segment).last().unwrap() + 30);
        assert!(is_corrupt(dir).await);
    });
}

#[test]
fn the_commit_mark_never_runs_ahead_of_what_is_synced() {
    in_scratch("mark", async |dir| {
        let mut log = filled(dir, 2).await;
        // The writer thread could otherwise sync the entry before the mark is saved.
        let disk = log.disk.clone();
        let paused = disk.lock().await;
        log.append([entry(1, 2, 10)], IOFlushed::noop())
            .await
            .unwrap();
        log.save_committed(Some(id(1, 2))).await.unwrap();
        assert_eq!(log.read_committed().await.unwrap(), Some(id(1, 1)));
        drop(paused);
        log.flush().await.unwrap();
        log.save_committed(Some(id(1, 2))).await.unwrap();
        assert_eq!(log.read_committed().await.unwrap(), Some(id(1, 2)));
    });
}

#[test]
fn truncated_entries_never_come_back() {
    in_scratch("truncate", async |dir| {
        let mut log = filled(dir, 6).await;
        log.truncate_after(Some(id(1, 2))).await.unwrap();
        assert_eq!(indexes(&mut log).await, [0, 1, 2]);
        // As long as the one that was there: were the old bytes still behind it, entry 4 would
        // follow.
        log.blocking_append([entry(1, 3, 100)]).await.unwrap();
        drop(log);
        assert_eq!(recovered_indexes(dir).await, [0, 1, 2, 3]);
    });
}

#[test]
fn segments_roll_and_purging_removes_whole_ones() {
    in_scratch("roll", async |dir| {
        let mut log = three_segments(dir).await;
        assert_eq!(segments(dir).len(), 3);

        // Half of it has left the cache: it is read from disk.
        assert_eq!(
            log.try_get_log_entries(0..1).await.unwrap(),
            [entry(1, 0, 200_000)]
        );
        let few = log.limited_get_log_entries(0, 60).await.unwrap();
        assert_eq!(few.len(), 4, "bounded by bytes");

        log.purge(id(1, 45)).await.unwrap();
        assert_eq!(segments(dir).len(), 1);
        assert_eq!(indexes(&mut log).await, (46..60).collect::<Vec<_>>());

        log.truncate_after(Some(id(1, 46))).await.unwrap();
        log.purge(id(1, 46)).await.unwrap();
        assert_eq!(segments(dir).len(), 0);
        log.blocking_append([entry(2, 47, 10)]).await.unwrap();
        assert_eq!(indexes(&mut log).await, [47]);
    });
}

#[test]
fn a_purge_without_a_snapshot_behind_it_refuses_to_start() {
    in_scratch("unbacked", async |dir| {
        let mut log = filled(dir, 4).await;
        log.purge(id(1, 2)).await.unwrap();
        drop(log);
        assert!(is_corrupt(dir).await);
    });
}

#[test]
fn a_vote_survives_the_loss_of_either_slot_but_not_of_both() {
    in_scratch("vote", async |dir| {
        let vote = Vote::new(9, RaftNodeId::from("n2"));
        filled(dir, 3).await.save_vote(&vote).await.unwrap();
        let path = dir.join("vote");

        for slot in [0, 4096] {
            flip(&path, slot + 40);
            assert_eq!(
                open(dir).await.unwrap().read_vote().await.unwrap(),
                Some(vote.clone())
            );
            flip(&path, slot + 40);
        }

        flip(&path, 40);
        flip(&path, 4096 + 40);
        assert!(is_corrupt(dir).await);

        fs::remove_file(&path).unwrap();
        assert!(is_corrupt(dir).await, "a log without a vote");
    });
}

#[test]
fn another_nodes_directory_and_newer_formats_are_refused() {
    in_scratch("refuse", async |dir| {
        drop(filled(dir, 2).await);

        let Err(error) = super::open(dir, "n2").await else {
            panic!("it started")
        };
        assert!(
            matches!(&error, StoreError::WrongNode { found, .. } if found == "n1"),
            "{error}"
        );

        let segment = segments(dir).remove(0);
        let file = fs::OpenOptions::new().write(true).open(&segment).unwrap();
        file.write_all_at(&7u32.to_le_bytes(), 8).unwrap();
        let Err(error) = open(dir).await else {
            panic!("it started")
        };
        assert!(
            matches!(
                error,
                StoreError::NewerFormat {
                    found: 7,
                    supported: 1,
                    ..
                }
            ),
            "{error}"
        );
    });
}

#[test]
fn a_segment_that_was_being_created_is_no_damage() {
    in_scratch("created", async |dir| {
        drop(filled(dir, 2).await);
        fs::write(super::recover::segment_path(dir, 2), vec![0; 8192]).unwrap();
        let mut log = open(dir).await.unwrap();
        assert_eq!(indexes(&mut log).await, [0, 1]);
        log.blocking_append([entry(1, 2, 10)]).await.unwrap();
        drop(log);
        assert_eq!(recovered_indexes(dir).await, [0, 1, 2]);
    });
}

#[test]
fn a_missing_segment_is_noticed() {
    in_scratch("missing", async |dir| {
        drop(three_segments(dir).await);

        for gone in 0..2 {
            let path = segments(dir).remove(gone);
            let bytes = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            assert!(is_corrupt(dir).await, "segment {gone}");
            fs::write(&path, bytes).unwrap();
        }

        assert_eq!(recovered_indexes(dir).await.len(), 60);
    });
}

#[test]
fn a_vote_is_saved_behind_the_entries_before_it() {
    in_scratch("vote-order", async |dir| {
        let mut log = filled(dir, 1).await;
        // Over several segments: a vote on a path of its own is long done before them.
        let entries: Vec<Entry> = (1..=60).map(|index| entry(1, index, 200_000)).collect();
        log.append(entries, IOFlushed::noop()).await.unwrap();
        log.save_vote(&Vote::new(2, RaftNodeId::from("n2")))
            .await
            .unwrap();
        let written: usize = segments(dir).iter().map(|file| frames(file).len()).sum();
        assert_eq!(written, 61);
    });
}
