//! The ingress WAL: entries wait until they are done, across crashes, within a bound.

use crate::common::*;
use narad_core::ids::{Origin, PartitionIndex, TopicId, WalSeq};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{AppendError, Log, Wal, WalEntry, WalOptions};
use std::path::{Path, PathBuf};

fn entry(n: u64) -> WalEntry {
    WalEntry {
        topic: TopicId(n % 3),
        partition: PartitionIndex(n as u32 % 5),
        pinned: n.is_multiple_of(2),
        record: record(n, 300),
    }
}

fn entries(from: u64, count: u64) -> Vec<WalEntry> {
    (from..from + count).map(entry).collect()
}

fn small() -> WalOptions {
    WalOptions {
        cap_bytes: 256 << 10,
        reroute_bytes: 64 << 10,
        log: options(),
    }
}

async fn all(wal: &Wal) -> Vec<u64> {
    let read = wal.read(WalSeq(0), 10_000, 10 << 20).await.unwrap();
    for (seq, got) in &read {
        assert_eq!(*got, entry(seq.0 - 1));
    }
    read.iter().map(|(seq, _)| seq.0).collect()
}

fn seqs(range: impl IntoIterator<Item = u64>) -> Vec<WalSeq> {
    range.into_iter().map(WalSeq).collect()
}

fn crash(wal: &Wal, to: &Path) {
    copy_tree(&wal.dir(), to);
}

#[test]
fn rerouted_entries_stay_done_behind_one_that_waits() {
    run("wal-rerouted", |root| async move {
        let (mut wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        wal.append(entries(0, 6)).await.unwrap();

        let rounds: [(&[u64], &[u64]); 3] = [
            (&[3, 4], &[1, 2, 5, 6]),
            (&[1], &[2, 5, 6]),
            (&[6], &[2, 5]),
        ];
        for (round, (rerouted, left)) in rounds.into_iter().enumerate() {
            wal.end_rerouted(&seqs(rerouted.to_vec())).await.unwrap();
            let dir = root.join(format!("crash{round}"));
            crash(&wal, &dir);

            let (reopened, found) = Wal::open(&dir, &small()).await.unwrap();
            assert_eq!(all(&reopened).await, left);
            assert_eq!(found.pending.records, left.len() as u64);
            wal = reopened;
        }
    });
}

/// The file `rerouted` of release 0.18.0, with one range of offsets.
fn rerouted_file(wal: &Wal, from: u64, until: u64) -> Vec<u8> {
    let last = WalSeq(wal.end().0 - 1);
    let numbers = [last.0, wal.sender_of(last).0, from, until].map(u64::to_le_bytes);

    let mut bytes = [b"NARADRRT\x01\0\0\0\x01\0\0\0", numbers.as_flattened()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

#[test]
fn a_list_of_rerouted_entries_ends_none_if_it_is_damaged_or_of_a_lost_tail() {
    run("wal-rerouted-stale", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        wal.append(entries(0, 2)).await.unwrap();
        crash(&wal, &root.join("short"));
        wal.append(entries(2, 2)).await.unwrap();
        let saved = rerouted_file(&wal, 1, 3);
        wal.close().await.unwrap();

        // The second opening finds the lost sequences in use again.
        std::fs::write(root.join("short/rerouted"), &saved).unwrap();
        for count in [2, 6] {
            let (short, _) = Wal::open(&root.join("short"), &small()).await.unwrap();
            assert_eq!(all(&short).await, Vec::from_iter(1..=count));
            short.append(entries(count, 4)).await.unwrap();
            short.close().await.unwrap();
        }

        for at in (0..saved.len()).step_by(4) {
            let mut flipped = saved.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped, &saved[..at]] {
                std::fs::write(root.join("wal/rerouted"), damaged).unwrap();
                let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
                assert_eq!(all(&wal).await, [1, 2, 3, 4]);
                wal.close().await.unwrap();
            }
        }

        std::fs::write(root.join("wal/rerouted"), saved).unwrap();
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        assert_eq!(all(&wal).await, [1, 4]);
    });
}

#[test]
fn pending_entries_survive_a_crash() {
    run("wal-crash", |root| async move {
        let (wal, found) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        assert_eq!(found.pending.records, 0);
        assert_eq!(wal.append(entries(0, 50)).await.unwrap(), WalSeq(1));
        assert_eq!(wal.append(entries(50, 10)).await.unwrap(), WalSeq(51));
        assert_eq!(all(&wal).await, (1..61).collect::<Vec<_>>());

        wal.done(&seqs(1..21));
        wal.done(&seqs([30, 32]));
        let left: Vec<_> = (21..61).filter(|s| ![30, 32].contains(s)).collect();
        assert_eq!(all(&wal).await, left);
        assert_eq!(wal.pending().records, 38);
        assert_eq!(wal.pending().oldest, Some(WalSeq(21)));

        crash(&wal, &root.join("before"));
        wal.checkpoint().await.unwrap();
        crash(&wal, &root.join("after"));

        let (before, _) = Wal::open(&root.join("before"), &small()).await.unwrap();
        assert_eq!(before.id(), wal.id());
        assert_eq!(all(&before).await, (1..61).collect::<Vec<_>>());

        let (after, _) = Wal::open(&root.join("after"), &small()).await.unwrap();
        assert_eq!(all(&after).await, left);
        assert_eq!(after.append(entries(60, 1)).await.unwrap(), WalSeq(61));
        assert_eq!(after.read(WalSeq(40), 3, 1 << 20).await.unwrap().len(), 3);
        assert_eq!(after.read(WalSeq(40), 30, 1).await.unwrap().len(), 1);
    });
}

#[test]
fn finished_segments_go_wherever_they_stand_and_sequences_are_never_used_again() {
    run("wal-segments", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        for n in 0..60 {
            wal.append(entries(n * 10, 10)).await.unwrap();
        }
        let files = segment_files(&wal.dir()).len();
        assert!(files >= 3, "{files}");

        // One entry cannot be delivered; everything else is.
        wal.done(&seqs((1..601).filter(|s| *s != 5)));
        wal.checkpoint().await.unwrap();
        assert_eq!(all(&wal).await, [5]);
        let left = segment_files(&wal.dir()).len();
        assert!(left <= 2, "{left}");

        crash(&wal, &root.join("crash"));
        let (back, found) = Wal::open(&root.join("crash"), &small()).await.unwrap();
        assert!(found.report.damage.is_empty(), "{found:?}");
        let waiting = all(&back).await;
        assert!(waiting.contains(&5));

        wal.done(&seqs([5]));
        wal.checkpoint().await.unwrap();
        assert_eq!(wal.pending().records, 0);
        wal.close().await.unwrap();

        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        assert_eq!(all(&wal).await, [0; 0]);
        assert_eq!(wal.append(entries(600, 1)).await.unwrap(), WalSeq(601));
        assert_eq!(all(&wal).await, [601]);
    });
}

#[test]
fn the_cap_holds_and_room_comes_back() {
    run("wal-cap", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        let mut n = 0;
        let full = loop {
            match wal.append(entries(n, 10)).await {
                Ok(_) => n += 10,
                Err(error) => break error,
            }
        };
        assert!(matches!(full, AppendError::Full { .. }), "{full}");
        assert!(wal.pending().disk_bytes <= small().cap_bytes);
        wal.done(&seqs(1..n + 1));
        wal.checkpoint().await.unwrap();
        assert_eq!(wal.append(entries(n, 10)).await.unwrap(), WalSeq(n + 1));
        assert_eq!(all(&wal).await.len(), 10);
    });
}

#[test]
fn one_entry_that_waits_makes_the_wal_forget_no_delivery() {
    const BATCH: u64 = 1 << 16;
    run("wal-long", |root| async move {
        let options = WalOptions {
            cap_bytes: 16 << 20,
            ..small()
        };
        let (wal, _) = Wal::open(&root.join("wal"), &options).await.unwrap();
        let tiny = |n| WalEntry {
            record: record(n, 1),
            ..entry(0)
        };

        // More than fit in the WAL at once, and more than a million above the one that waits.
        for batch in 0..17 {
            let from = batch * BATCH;
            let entries: Vec<_> = (from..from + BATCH).map(tiny).collect();
            for part in entries.chunks(BATCH as usize / 2) {
                wal.append(part.to_vec()).await.unwrap();
            }
            wal.done(&seqs((from + 1..from + BATCH + 1).filter(|s| *s != 5)));
            wal.checkpoint().await.unwrap();
        }

        let pending = wal.pending();
        assert_eq!((pending.records, pending.oldest), (1, Some(WalSeq(5))));
        assert!(segment_files(&wal.dir()).len() <= 2);
        let left = wal.read(WalSeq(0), 10, 1 << 20).await.unwrap();
        assert_eq!(left, [(WalSeq(5), tiny(4))]);

        wal.done(&seqs([5]));
        assert_eq!(wal.pending().records, 0);
    });
}

#[test]
fn a_full_wal_has_room_for_its_own_records_on_their_way_to_another_partition() {
    run("wal-reroute", |root| async move {
        let options = small();
        let (wal, _) = Wal::open(&root.join("wal"), &options).await.unwrap();
        let mut n = 0;
        while wal.append(entries(n, 10)).await.is_ok() {
            n += 10;
        }

        // Nothing can be delivered: every entry goes elsewhere once, oldest first.
        for from in (0..n).step_by(10) {
            let first = wal.append_rerouted(entries(n + from, 10)).await.unwrap();
            assert_eq!(first, WalSeq(n + from + 1));
            wal.done(&seqs(from + 1..from + 11));
            wal.checkpoint().await.unwrap();
        }
        assert_eq!(all(&wal).await, (n + 1..2 * n + 1).collect::<Vec<_>>());

        let most = options.cap_bytes + options.reroute_bytes;
        let full = loop {
            match wal.append_rerouted(entries(2 * n, 10)).await {
                Ok(_) => assert!(wal.pending().disk_bytes <= most),
                Err(error) => break error,
            }
        };
        assert!(matches!(full, AppendError::Full { .. }), "{full}");
    });
}

#[test]
fn damage_costs_the_damaged_entries_only() {
    run("wal-damage", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        for n in 0..20 {
            wal.append(entries(n, 1)).await.unwrap();
        }
        wal.close().await.unwrap();
        let file = segment_files(&root.join("wal"))[0].clone();
        patch(&file, 512 * 5 + 100, &[0xaa; 16]);
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        let got = all(&wal).await;
        assert_eq!(got.len(), 19);
        assert_eq!(wal.pending().lost, 1);
        wal.done(&seqs(got));
        assert_eq!(wal.pending().records, 0);
    });
}

/// The position of the damage in its segment.
const DAMAGED_AT: u64 = 512 * 5 + 100;
/// The number of entries in the damaged WAL.
const COUNT: u64 = 300;

/// A WAL with several sealed segments and one damaged entry. Also returns the damaged file and its
/// original bytes.
async fn damaged(root: &Path) -> (Wal, PathBuf, Vec<u8>) {
    let dir = root.join("shards/0/wal");
    std::fs::create_dir_all(dir.parent().unwrap()).unwrap();
    let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
    for n in 0..COUNT {
        wal.append(entries(n, 1)).await.unwrap();
    }
    wal.close().await.unwrap();
    let files = segment_files(&dir);
    assert!(files.len() > 2, "{files:?}");
    let at = DAMAGED_AT as usize;
    let right = std::fs::read(&files[1]).unwrap()[at..at + 16].to_vec();
    patch(&files[1], DAMAGED_AT, &[0xaa; 16]);
    let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
    (wal, files[1].clone(), right)
}

#[test]
fn a_segment_that_has_lost_entries_is_kept_for_the_operator() {
    run("wal-kept", |root| async move {
        let (mut wal, _, _) = damaged(&root).await;
        let path = wal.dir();
        let got = all(&wal).await;
        assert_eq!((got.len(), wal.pending().lost), (COUNT as usize - 1, 1));

        // The checkpoint passes the lost entry, and the process restarts before the rest is done.
        let (most, rest) = got.split_at(200);
        wal.done(&seqs(most.to_vec()));
        wal.close().await.unwrap();
        wal = Wal::open(&path, &small()).await.unwrap().0;
        wal.done(&seqs(rest.to_vec()));
        wal.close().await.unwrap();

        let kept = segment_files(&path.join("damaged"));
        assert_eq!(kept.len(), 1, "{kept:?}");
        let report = narad_storage::offline::verify(&root).unwrap();
        let damage: Vec<_> = report.logs.iter().flat_map(|log| &log.problems).collect();
        assert!(
            damage.len() == 1 && damage[0].contains("damaged"),
            "{damage:?}"
        );

        // The WAL still takes appends.
        let (wal, recovery) = Wal::open(&path, &small()).await.unwrap();
        assert_eq!(recovery.pending.records, 0);
        wal.append(entries(COUNT, 1)).await.unwrap();
        assert_eq!(all(&wal).await, [COUNT + 1]);
    });
}

#[test]
fn an_inherited_loss_keeps_its_segment_for_the_operator() {
    run("wal-inherited-loss", |root| async move {
        let (stopped, _, _) = damaged(&root).await;
        stopped.clone().close().await.unwrap();
        stopped.done(&seqs(all(&stopped).await));

        let (wal, _) = Wal::open(&stopped.dir(), &small()).await.unwrap();
        wal.inherit_done(&stopped);
        wal.checkpoint().await.unwrap();

        assert_eq!(segment_files(&wal.dir().join("damaged")).len(), 1);
    });
}

/// Fails the chosen operations with this code.
struct Refuse(fn(&Op<'_>) -> bool, i32);

impl Probe for Refuse {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        match self.0(op) {
            true => Err(std::io::Error::from_raw_os_error(self.1)),
            false => Ok(()),
        }
    }
}

#[test]
fn a_stopped_wal_is_read_and_the_recovered_one_saves_what_was_done_meanwhile() {
    let is_write = |op: &Op<'_>| !matches!(op, Op::Read { .. } | Op::Open { create: false, .. });
    let is_sync = |op: &Op<'_>| matches!(op, Op::Sync { .. } | Op::Flush { .. });

    // After a failed sync, the recovery finds the entry that was refused.
    let cases: [(Refuse, &[u64]); 3] = [
        (Refuse(is_write, nix::libc::EROFS), &[2, 5]),
        (Refuse(is_write, nix::libc::ENOSPC), &[2, 5]),
        (Refuse(is_sync, nix::libc::EIO), &[2, 5, 7]),
    ];
    for (fault, left) in cases {
        run("wal-stopped", move |root| async move {
            let (stopped, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
            stopped.append(entries(0, 6)).await.unwrap();

            fault::set(Box::new(fault));
            stopped.append(entries(6, 1)).await.unwrap_err();
            let _ = stopped.clone().close().await;
            assert_eq!(all(&stopped).await, [1, 2, 3, 4, 5, 6]);
            stopped.done(&seqs([1, 3, 4, 6]));

            fault::clear();
            let (wal, _) = Wal::open(&stopped.dir(), &small()).await.unwrap();
            wal.inherit_done(&stopped);
            wal.checkpoint().await.unwrap();

            crash(&wal, &root.join("crash"));
            let (wal, _) = Wal::open(&root.join("crash"), &small()).await.unwrap();
            assert_eq!(all(&wal).await, left);
        });
    }
}

#[test]
fn a_wal_that_is_recovered_without_its_tail_inherits_no_end_of_a_new_entry() {
    run("wal-inherited-tail", |root| async move {
        let (stopped, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        stopped.append(entries(0, 2)).await.unwrap();
        crash(&stopped, &root.join("short"));
        stopped.append(entries(2, 2)).await.unwrap();
        stopped.clone().close().await.unwrap();
        stopped.done(&seqs([2, 3, 4]));

        let (wal, _) = Wal::open(&root.join("short"), &small()).await.unwrap();
        wal.inherit_done(&stopped);
        wal.append(entries(2, 2)).await.unwrap();
        wal.clone().close().await.unwrap();

        let (wal, _) = Wal::open(&wal.dir(), &small()).await.unwrap();
        assert_eq!(all(&wal).await, [1, 3, 4]);
        assert_ne!(wal.sender_of(WalSeq(3)), stopped.sender_of(WalSeq(3)));
    });
}

/// Restores the original bytes after the first read of the file.
struct Misread {
    file: PathBuf,
    right: Vec<u8>,
}

impl Probe for Misread {
    fn after(&mut self, op: &Op<'_>) {
        if matches!(op, Op::Read { path, .. } if *path == self.file) {
            patch(&self.file, DAMAGED_AT, &self.right);
        }
    }
}

#[test]
fn a_transient_misread_loses_no_entry() {
    run("wal-misread", |root| async move {
        let (wal, file, right) = damaged(&root).await;
        fault::set(Box::new(Misread { file, right }));
        let got = all(&wal).await;
        fault::clear();
        assert_eq!((got.len(), wal.pending().lost), (COUNT as usize, 0));
    });
}

#[test]
fn the_sender_of_a_damaged_last_group_is_not_used_again() {
    run("wal-last-group", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
        wal.append(entries(0, 2)).await.unwrap();
        let used = wal.append(entries(2, 1)).await.unwrap();
        let used_sender = wal.sender_of(used);

        crash(&wal, &root.join("damaged"));
        let file = &segment_files(&root.join("damaged"))[0];
        let last = std::fs::read(file)
            .unwrap()
            .windows(4)
            .rposition(|bytes| bytes == b"NRF1")
            .unwrap();
        patch(file, last as u64 + 100, b"decay");

        let (wal, _) = Wal::open(&root.join("damaged"), &small()).await.unwrap();
        // The second start sees no trace of the group.
        wal.close().await.unwrap();
        let verified = narad_storage::offline::verify(&root.join("damaged")).unwrap();
        assert!(verified.is_clean(), "{verified:?}");

        let (wal, _) = Wal::open(&root.join("damaged"), &small()).await.unwrap();
        let next = wal.append(entries(3, 1)).await.unwrap();
        assert_ne!(
            wal.sender_of(next),
            used_sender,
            "a partition would drop {next:?} as a duplicate"
        );

        let read = wal.read(WalSeq(0), 10, 1 << 20).await.unwrap();
        assert_eq!(
            read,
            [
                (WalSeq(1), entry(0)),
                (WalSeq(2), entry(1)),
                (next, entry(3))
            ]
        );

        wal.done(&seqs([1, 2, next.0]));
        assert_eq!((wal.pending().records, wal.pending().lost), (0, 0));
    });
}

#[test]
fn pending_entries_keep_their_senders_and_no_two_starts_share_one() {
    run("wal-senders", |root| async move {
        let mut senders = Vec::new();

        for start in 0..8 {
            let dir = root.join(start.to_string());
            let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
            let found = seqs(1..=start).into_iter().map(|seq| wal.sender_of(seq));
            assert_eq!(Vec::from_iter(found), senders);

            let twin_dir = root.join(format!("twin-{start}"));
            crash(&wal, &twin_dir);
            let (twin, _) = Wal::open(&twin_dir, &small()).await.unwrap();

            let seq = wal.append(entries(start, 1)).await.unwrap();
            assert_ne!(wal.sender_of(seq), twin.sender_of(seq));
            senders.push(wal.sender_of(seq));

            // A crash leaves the runs in the frames, and a close in the list.
            if start % 3 == 2 {
                wal.clone().close().await.unwrap();
            }
            crash(&wal, &root.join((start + 1).to_string()));
        }
    });
}

#[test]
fn many_starts_leave_a_partition_few_marks() {
    run("wal-marks", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();

        for start in 0..12 {
            let (wal, _) = Wal::open(&root.join("wal"), &small()).await.unwrap();
            let seq = wal.append(entries(start, 1)).await.unwrap();
            let origin = Origin {
                wal: wal.sender_of(seq),
                seq,
            };

            log.append(records(start, 1, 10), Some(origin))
                .await
                .unwrap();
            assert_eq!(log.mark(origin.wal), seq);
            wal.done(&[seq]);
            wal.close().await.unwrap();
        }

        assert_eq!(
            log.manifest().marks.len(),
            narad_core::senders::RECENT_RUNS_KEPT + 1
        );
    });
}

#[test]
fn no_earlier_run_claims_the_entries_of_a_wal_that_has_lost_all_but_its_list() {
    run("wal-only-list", |root| async move {
        let dir = root.join("wal");
        for start in 0..3 {
            let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
            wal.append(entries(start, 1)).await.unwrap();
            wal.close().await.unwrap();
        }
        std::fs::remove_file(&segment_files(&dir)[0]).unwrap();
        std::fs::write(dir.join("meta"), "").unwrap();

        let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
        assert_eq!(wal.append(entries(0, 3)).await.unwrap(), WalSeq(1));
        crash(&wal, &root.join("crashed"));

        let (crashed, _) = Wal::open(&root.join("crashed"), &small()).await.unwrap();
        for seq in seqs(1..=3) {
            assert_eq!(crashed.sender_of(seq), wal.sender_of(WalSeq(1)));
        }
    });
}

#[test]
fn a_pin_waits_for_a_running_deletion_and_stops_later_ones_but_no_checkpoint() {
    run("wal-pinned", |root| async move {
        let (wal, _) = Wal::open(&root, &small()).await.unwrap();
        for first in (0..500).step_by(50) {
            wal.append(entries(first, 50)).await.unwrap();
        }

        wal.done(&seqs(1..=250));
        let pin = wal.pin_for_backup().await;
        let pinned = segment_files(&root);
        assert!(pinned.len() > 1 && pin.cut().len() == pinned.len() + 1);

        wal.done(&seqs(251..=500));
        wal.checkpoint().await.unwrap();
        assert_eq!(segment_files(&root), pinned);

        drop(pin);
        assert!(wal.has_deletable_segment());
        wal.checkpoint().await.unwrap();
        assert!(segment_files(&root).len() <= 1);
    });
}
