//! Stores the source's latest report durably until the move is over (rule R12).
//!
//! Invariants: saves alternate between two slots, so a torn write leaves the previous report; a
//! slot is overwritten in place, so a save costs one small sync and no journal entry; a slot that
//! is unreadable or belongs to another move counts as no report, which only delays a promotion.

use crate::limits::SOURCE_REPORT_FILE_MAX_BYTES;
use narad_core::ids::{MoveId, PartitionKey};
use narad_core::moves::target::SourcePartitionReport;
use narad_wire::runtime::wakers::blocking;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// A move's report files are padded to a multiple of this size, so that overwriting rarely grows
/// them.
const SLOT_BYTES: usize = 4_096;

fn dir(root: &Path) -> PathBuf {
    root.join("moves")
}

fn path(root: &Path, key: PartitionKey, move_id: MoveId, slot: u64) -> PathBuf {
    dir(root).join(format!(
        "t{}-p{}-m{move_id}.{slot}",
        key.topic, key.partition
    ))
}

/// An FNV-1a checksum, to detect a torn write of a report file.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn encode(generation: u64, report: &SourcePartitionReport) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(&(generation, report)).map_err(io::Error::other)?;
    let mut bytes = format!("{:016x} {:016x} ", json.len(), checksum(&json)).into_bytes();
    bytes.extend_from_slice(&json);
    let padded = bytes.len().next_multiple_of(SLOT_BYTES);
    bytes.resize(padded, b' ');
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Option<(u64, SourcePartitionReport)> {
    let number = |at: usize| {
        let text = std::str::from_utf8(bytes.get(at..at + 16)?).ok()?;
        u64::from_str_radix(text, 16).ok()
    };
    let len = usize::try_from(number(0)?).ok()?;
    let json = bytes.get(34..)?.get(..len)?;
    if number(17)? != checksum(json) {
        return None;
    }
    serde_json::from_slice(json).ok()
}

fn read(path: &Path) -> Option<(u64, SourcePartitionReport)> {
    let mut bytes = Vec::new();
    let file = File::open(path).ok()?;
    file.take(SOURCE_REPORT_FILE_MAX_BYTES)
        .read_to_end(&mut bytes)
        .ok()?;
    decode(&bytes)
}

/// The last saved report of a move's source. Its generation selects which of two files the next
/// save overwrites.
#[derive(Clone, Debug, Default)]
pub(super) struct SavedMoveSourceReport {
    generation: u64,
    pub(super) report: Option<SourcePartitionReport>,
}

impl SavedMoveSourceReport {
    /// Drops the source's report but keeps the save counter, so that later saves supersede a file
    /// that was not deleted.
    pub(super) fn without_report(&self) -> Self {
        Self {
            generation: self.generation,
            report: None,
        }
    }
}

/// Loads the newest valid report that this move has saved about its source's log.
pub(super) async fn load_move_report(
    root: &Path,
    key: PartitionKey,
    move_id: MoveId,
) -> SavedMoveSourceReport {
    let slots = [0, 1].map(|slot| path(root, key, move_id, slot));
    blocking(move || {
        let newest = slots
            .iter()
            .filter_map(|slot| read(slot))
            .filter(|(_, report)| report.move_id == move_id)
            .max_by_key(|(generation, _)| *generation);
        newest.map_or_else(SavedMoveSourceReport::default, |(generation, report)| {
            SavedMoveSourceReport {
                generation,
                report: Some(report),
            }
        })
    })
    .await
}

/// Saves a report durably, into the older slot.
///
/// # Errors
/// An I/O error, after which the previous report stands.
pub(super) async fn save_move_report(
    root: &Path,
    key: PartitionKey,
    saved: &SavedMoveSourceReport,
    report: SourcePartitionReport,
) -> io::Result<SavedMoveSourceReport> {
    let generation = saved.generation + 1;
    // The two files take turns, so a torn write leaves the previous report intact.
    let path = path(root, key, report.move_id, generation % 2);
    let bytes = encode(generation, &report)?;
    let dir = dir(root);

    let unsynced_dir = blocking(move || {
        let existed = path.exists();
        if !existed {
            narad_base::data_dir::private::create_dirs_durably(&dir)?;
        }

        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        file.write_all(&bytes)?;
        file.sync_data()?;
        // Sync the directory for the first two saves, which each create a file, even when they are
        // retried.
        io::Result::Ok((!existed || generation <= 2).then_some(dir))
    });

    if let Some(dir) = unsynced_dir.await? {
        narad_storage::change_names(|dirs| {
            dirs.push(dir);
            Ok(())
        })
        .await?;
    }

    Ok(SavedMoveSourceReport {
        generation,
        report: Some(report),
    })
}

/// Durably deletes a move's report, because the staged copy does not match it.
///
/// # Errors
/// An I/O error, after which a restart may find the report again.
pub(super) async fn delete_move_report_durably(
    root: &Path,
    key: PartitionKey,
    move_id: MoveId,
) -> io::Result<()> {
    let slots = [0, 1].map(|slot| path(root, key, move_id, slot));
    let dir = dir(root);
    blocking(move || {
        let mut removed = false;
        for slot in slots {
            match fs::remove_file(slot) {
                Ok(()) => removed = true,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        if removed {
            File::open(&dir)?.sync_all()?;
        }
        Ok(())
    })
    .await
}

/// Deletes the report of a finished move, without a sync. If a power cut restores the files, the
/// janitor removes them.
pub(super) async fn delete_move_report_unsynced(root: &Path, key: PartitionKey, move_id: MoveId) {
    let slots = [0, 1].map(|slot| path(root, key, move_id, slot));
    blocking(move || {
        for slot in slots {
            let _ = fs::remove_file(slot);
        }
    })
    .await;
}

/// Whether any move has a report file.
pub(super) async fn any_move_has_report(root: &Path) -> bool {
    let dir = dir(root);
    blocking(move || fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some())).await
}

/// Deletes the report files of all moves except `running`.
pub(super) async fn delete_ended_moves_reports(root: &Path, running: Vec<(PartitionKey, MoveId)>) {
    let keep: Vec<PathBuf> = running
        .into_iter()
        .flat_map(|(key, id)| [0, 1].map(|slot| path(root, key, id, slot)))
        .collect();
    let dir = dir(root);
    blocking(move || {
        let Ok(entries) = fs::read_dir(dir) else {
            return;
        };
        for entry in entries.flatten() {
            if !keep.contains(&entry.path()) {
                let _ = fs::remove_file(entry.path());
            }
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{Offset, Origin, WalId, WalSeq};
    use narad_core::manifest::Manifest;

    fn report(hwm: u64, marks: u64) -> SourcePartitionReport {
        let mark = |n| Origin {
            wal: WalId(n),
            seq: WalSeq(n),
        };
        let manifest = Manifest {
            hwm: Offset(hwm),
            marks: (0..marks).map(mark).collect(),
            ..Manifest::default()
        };
        SourcePartitionReport::new(MoveId(7), &manifest)
    }

    #[test]
    fn a_slot_reads_back_also_over_a_longer_former_one() {
        let long = encode(1, &report(5, 500)).expect("encodes");
        assert!(long.len() > SLOT_BYTES);
        assert_eq!(decode(&long), Some((1, report(5, 500))));
        let short = encode(3, &report(9, 0)).expect("encodes");
        let mut over = long;
        over[..short.len()].copy_from_slice(&short);
        assert_eq!(decode(&over), Some((3, report(9, 0))));
    }

    #[test]
    fn a_forgotten_report_is_gone_and_later_reports_supersede_it() {
        let root = tempfile::tempdir().expect("a directory");
        let key = PartitionKey {
            topic: narad_core::ids::TopicId(1),
            partition: narad_core::ids::PartitionIndex(0),
        };
        let base = root.path().to_owned();
        let executor = glommio::LocalExecutorBuilder::default().make();

        executor.expect("io_uring").run(async move {
            let mut saved = SavedMoveSourceReport::default();
            for hwm in [100, 120] {
                saved = save_move_report(&base, key, &saved, report(hwm, 0))
                    .await
                    .expect("saves");
            }
            let stale = path(&base, key, MoveId(7), 0);
            let bytes = fs::read(&stale).expect("the slot of the second");

            delete_move_report_durably(&base, key, MoveId(7))
                .await
                .expect("forgets");
            delete_move_report_durably(&base, key, MoveId(7))
                .await
                .expect("once more");
            assert_eq!(load_move_report(&base, key, MoveId(7)).await.report, None);

            // Even if a deleted slot reappears, a later report supersedes it.
            fs::write(&stale, bytes).expect("writes");
            let cleared = saved.without_report();
            save_move_report(&base, key, &cleared, report(90, 0))
                .await
                .expect("saves");
            assert_eq!(
                load_move_report(&base, key, MoveId(7)).await.report,
                Some(report(90, 0))
            );
        });
    }

    #[test]
    fn a_torn_slot_counts_as_nothing() {
        let old = encode(1, &report(5, 500)).expect("encodes");
        let new = encode(3, &report(6, 501)).expect("encodes");
        for torn in [1, 40, 512, 4_096, new.len() - SLOT_BYTES] {
            let mut bytes = old.clone();
            bytes.resize(new.len(), 0);
            bytes[..torn].copy_from_slice(&new[..torn]);
            let read = decode(&bytes);
            assert!(
                read.is_none() || read == Some((1, report(5, 500))),
                "torn at {torn}"
            );
        }
        assert_eq!(decode(b""), None);
        assert_eq!(decode(&[b'f'; 64]), None);
    }
}
