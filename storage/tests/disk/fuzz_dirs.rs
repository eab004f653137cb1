//! Whole directories with random damage in any file: open, read, append, verify and dump never
//! panic, and reads return only records that were written.
//!
//! `NARAD_FUZZ_ROUNDS=100000 cargo test -p narad-storage-tests --test disk fuzz_dirs::` runs
//! longer.

use crate::common::extras::mixed;
use crate::common::*;
use crate::fuzzing::rounds;
use futures::FutureExt as _;
use narad_core::ids::{MoveId, Offset, WalSeq};
use narad_storage::{Log, Options, Record, Staging, Wal, WalOptions, offline};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::fs;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

const LEN: usize = 250;
const WRITTEN: u64 = 60;

fn small() -> Options {
    Options {
        segment_bytes: 8 << 10,
        extent_bytes: 8 << 10,
        ..options()
    }
}

/// Files by their paths below `fixtures`.
type Tree = BTreeMap<PathBuf, Vec<u8>>;

fn tree(below: &str) -> Tree {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    let mut found = Tree::new();
    for entry in fs::read_dir(root.join(below)).unwrap() {
        let entry = entry.unwrap();
        let path = Path::new(below).join(entry.file_name());
        found.insert(path, fs::read(entry.path()).unwrap());
    }
    found
}

fn store(tree: &Tree, root: &Path) {
    for (path, bytes) in tree {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// Changes one file at random; returns whether its checksum was repaired.
fn damage(tree: &mut Tree, rng: &mut StdRng) -> bool {
    let mut at = |len: usize| rng.random_range(0..len.max(1));
    let names: Vec<PathBuf> = tree.keys().cloned().collect();
    let name = &names[at(names.len())];
    let other = tree[&names[at(names.len())]].clone();
    let bytes = tree.get_mut(name).expect("it is there");
    // Most fields that steer decoding are at the start of a file.
    let near = [bytes.len(), bytes.len().min(256)][at(2)];
    let place = at(near);

    match at(9) {
        0 => {
            tree.remove(name);
        }
        1 => *bytes = other,
        2 => bytes.truncate(place),
        3 => bytes.resize(bytes.len() + at(10_000), [0, 0xa5][at(2)]),
        4 if !bytes.is_empty() => {
            let end = (place + at(2_000)).min(bytes.len());
            bytes[place..end].fill([0, 0xff][at(2)]);
        }
        5 | 6 if !bytes.is_empty() => {
            let edges = [0, 1, u64::MAX, u64::MAX >> 1, 1 << 62, 0xffff_ffff];
            let value = edges[at(edges.len())].to_le_bytes();
            let width = [4, 8][at(2)];
            let place = place - place % width;
            let end = (place + width).min(bytes.len());
            bytes[place..end].copy_from_slice(&value[..end - place]);
            return repair_checksum(name, bytes);
        }
        _ if !bytes.is_empty() => bytes[place] ^= 1 << at(8),
        _ => {}
    }
    false
}

fn repair_checksum(name: &Path, bytes: &mut [u8]) -> bool {
    let crc_at = match name.file_name().and_then(|n| n.to_str()) {
        Some("segments.list" | "identity") if bytes.len() >= 4 => bytes.len() - 4,
        Some("meta") if bytes.len() >= 4096 => 4092,
        // This file has no checksum.
        Some("staged.json") => return true,
        _ => return false,
    };
    let crc = crc32c::crc32c(&bytes[..crc_at]);
    bytes[crc_at..crc_at + 4].copy_from_slice(&crc.to_le_bytes());
    true
}

/// A few batches from the start on.
async fn read_some(log: &Log) -> Vec<(u64, Record)> {
    let mut out = Vec::new();
    let mut next = log.start();
    for _ in 0..20 {
        let Ok(batch) = log.read(next, 100, 50_000).await else {
            break;
        };
        if batch.next == next {
            break;
        }
        next = batch.next;
        out.extend(batch.records.iter().map(|(o, r)| (o.0, r.to_record())));
    }
    out
}

async fn use_log(root: PathBuf, forged: bool, written: fn(u64, usize) -> Record) -> bool {
    let Ok((log, _)) = Log::open(&root, copy(1), &small()).await else {
        return false;
    };

    let read = read_some(&log).await;
    // Data with a valid checksum is trusted: a forged list may hide records, but cannot create any.
    for (offset, found) in &read {
        assert!(*offset < WRITTEN, "offset {offset} was never written");
        assert_eq!(*found, written(*offset, LEN), "offset {offset}");
    }

    let _ = log.offset_at(narad_core::ids::WallMs(1_000_030)).await;
    let stats = log.stats();
    assert!(forged || stats.records <= WRITTEN, "{stats:?}");

    if let Ok(at) = log.append(records(WRITTEN, 2, LEN), None).await {
        assert_eq!(at.end, at.base.plus(2));
        let last = log.read(at.base, 2, 50_000).await.unwrap();
        let hidden = log.fence().is_some();
        assert!(hidden || last.records.len() == 2, "{last:?} from {at:?}");
    }

    let _ = log.scrub(&log.sealed_segments(), u64::MAX).await;
    let _ = log.retain(None, Some(4096)).await;
    let _ = log.close().await;
    true
}

async fn use_wal(dir: PathBuf) -> bool {
    let options = WalOptions {
        cap_bytes: 1 << 20,
        reroute_bytes: 0,
        log: small(),
    };
    let Ok((wal, _)) = Wal::open(&dir, &options).await else {
        return false;
    };
    let read = wal.read(WalSeq(0), 100, 1 << 20).await;
    if let Some((seq, entry)) = read.ok().and_then(|read| read.into_iter().next()) {
        wal.done(&[seq]);
        let _ = wal.append(vec![entry]).await;
    }
    let _ = wal.pending();
    let _ = wal.close().await;
    true
}

async fn use_staging(root: PathBuf) -> bool {
    let Ok(staging) = Staging::open_or_create(&root, key(), MoveId(9), &small()).await else {
        return false;
    };
    let progress = staging.progress();
    let _ = staging.damaged_records();
    drop(staging);
    for state in progress {
        assert!(state.durable_len <= 1 << 20, "{state:?}");
        assert!(state.end >= Offset(0));
    }
    true
}

/// Runs `attempt` on `count` damaged copies of the fixture directory `below`, each placed at `to`
/// in its own root.
fn fuzz<F>(name: &'static str, below: &'static str, count: u64, to: &'static str, attempt: F)
where
    F: AsyncFn(PathBuf, bool) -> bool + Send + 'static,
{
    run(name, move |root| async move {
        let good = tree(below);
        assert!(good.len() >= 4, "{:?}", good.keys());

        let mut rng = StdRng::seed_from_u64(0x5eed_0003 + name.len() as u64);
        let mut opened = 0;
        let mut refused = 0;
        for round in 0..count {
            let mut bad = Tree::new();
            for (path, bytes) in &good {
                let path = path.strip_prefix(below).expect("below it");
                bad.insert(Path::new(to).join(path), bytes.clone());
            }

            let mut forged = false;
            for _ in 0..=rng.random_range(0..3) {
                forged |= damage(&mut bad, &mut rng);
                if bad.is_empty() {
                    break;
                }
            }

            let at = root.join(round.to_string());
            fs::create_dir_all(at.join(to)).unwrap();
            store(&bad, &at);

            let looked = std::panic::catch_unwind(|| {
                let _ = offline::verify(&at);
                for path in bad.keys() {
                    let _ = offline::dump(&at.join(path), &mut std::io::sink());
                }
            });
            let used = AssertUnwindSafe(attempt(at.clone(), forged))
                .catch_unwind()
                .await;

            let (Ok(()), Ok(has_opened)) = (&looked, &used) else {
                // The attempt has changed the directory, so write the original input again.
                let kept = root.join("kept");
                store(&bad, &kept);
                panic!(
                    "{name}, round {round}: the directory is in {}",
                    kept.display()
                );
            };

            match has_opened {
                true => opened += 1,
                false => refused += 1,
            }
            let _ = fs::remove_dir_all(&at);
        }

        assert!(opened > count / 4, "{opened} opened, {refused} refused");
    });
}

#[test]
fn a_damaged_log_is_opened_or_refused_and_invents_nothing() {
    let at = "partitions/t7-p3-e1";
    fuzz(
        "fuzz-log",
        "v1/partitions/t7-p3-e1",
        rounds(400),
        at,
        async |root: PathBuf, forged| use_log(root, forged, record).await,
    );
}

#[test]
fn a_damaged_log_with_extras_is_opened_or_refused_and_invents_nothing() {
    let from = "v2-extras/partitions/t7-p3-e1";
    let to = "partitions/t7-p3-e1";
    let attempt = async |root: PathBuf, forged| use_log(root, forged, mixed).await;
    fuzz("fuzz-extras", from, rounds(150), to, attempt);
}

#[test]
fn a_damaged_wal_is_opened_or_refused() {
    let to = "shards/0/wal";
    for (from, usual) in [("v1/shards/0/wal", 400), ("v2-extras/shards/0/wal", 100)] {
        let attempt = async move |root: PathBuf, _| use_wal(root.join(to)).await;
        fuzz("fuzz-wal", from, rounds(usual), to, attempt);
    }
}

#[test]
fn a_damaged_staging_is_resumed_or_refused() {
    let from = "v1/other/partitions/t7-p3-e2";
    let to = "staging/t7-p3-m9";
    fuzz(
        "fuzz-staging",
        from,
        rounds(200),
        to,
        async |root: PathBuf, _| use_staging(root).await,
    );
}
