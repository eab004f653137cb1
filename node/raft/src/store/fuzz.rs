//! Raft directories whose bytes are wrong in random ways: a short run of the fuzz target on its
//! corpus, and recovery of whole directories.
//!
//! `NARAD_FUZZ_ROUNDS=1000000 cargo test -p narad-raft --lib fuzz` runs longer; `scripts/fuzz.sh`
//! runs cargo-fuzz on the same function; `NARAD_WRITE_CORPUS=1` writes the seeds of the corpus
//! again.

#[path = "../../../../storage/tests/common/fuzzing.rs"]
mod fuzzing;

use super::frame::{SegmentHeader, push_frame};
use super::frame_checks;
use super::recover;
use super::tests::{filled, scratch};
use crate::runtime::GlommioRuntime;
use fuzzing::{fuzz_corpus, mutate, rounds};
use openraft::AsyncRuntime;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::fs;
use std::path::{Path, PathBuf};

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus/raft")
}

fn segment_bytes(first_index: u64, groups: &[&[usize]], zeros: usize) -> Vec<u8> {
    let header = SegmentHeader {
        first_index,
        segment_id: 0xfeed,
    };
    let mut out = header.encode().to_vec();
    let mut index = first_index;
    for group in groups {
        let durable = out.len() as u64;
        for len in *group {
            push_frame(&mut out, 0xfeed, index, durable, &vec![b'{'; *len]);
            index += 1;
        }
    }
    out.resize(out.len() + zeros, 0);
    out
}

#[test]
fn any_bytes_of_a_log_segment_are_read_without_harm() {
    let seeds = [
        ("empty", segment_bytes(5, &[], 512)),
        (
            "groups",
            segment_bytes(5, &[&[1, 30], &[200], &[9, 9, 9]], 64),
        ),
        ("last-index", segment_bytes(u64::MAX - 1, &[&[8]], 8)),
    ];
    for (name, bytes) in seeds {
        let file = corpus().join(name);
        if std::env::var_os("NARAD_WRITE_CORPUS").is_some() {
            fs::create_dir_all(corpus()).unwrap();
            fs::write(&file, &bytes).unwrap();
        }
        assert_eq!(fs::read(&file).ok(), Some(bytes), "{}", file.display());
    }
    fuzz_corpus(&corpus(), rounds(20_000), frame_checks::segment);
}

/// Recovery of a directory with harm in any of its files ends with a log or with an error, and a
/// second one says the same.
#[test]
fn a_directory_with_any_harm_is_recovered_or_refused() {
    let good = scratch("fuzz-good");
    let path = good.path().to_owned();
    GlommioRuntime::run(async move {
        drop(filled(&path, 12).await);
    });
    let files: Vec<(String, Vec<u8>)> = fs::read_dir(good.path())
        .unwrap()
        .map(|e| e.unwrap())
        .map(|e| {
            let mut bytes = fs::read(e.path()).unwrap();
            // Behind the frames a segment is zeros.
            bytes.truncate(8192);
            (e.file_name().into_string().unwrap(), bytes)
        })
        .collect();
    assert!(files.len() >= 3, "{files:?}");

    let rng = &mut StdRng::seed_from_u64(0x5eed_0002);
    let mut opened = 0;
    let mut refused = 0;
    let bad = scratch("fuzz-bad");
    for round in 0..rounds(1_500) {
        let mut changed = files.clone();
        for _ in 0..=rng.random_range(0..3) {
            let [target, other] = [(); 2].map(|()| rng.random_range(0..files.len()));
            mutate(&mut changed[target].1, &files[other].1, rng);
        }

        let dir = bad.path().join(round.to_string());
        fs::create_dir_all(&dir).unwrap();
        for (name, bytes) in &changed {
            fs::write(dir.join(name), bytes).unwrap();
        }

        let outcome = || {
            let found = recover::recover(&dir, "n1");
            found.map(|f| f.entries.len()).map_err(|e| e.to_string())
        };
        let first = outcome();
        assert_eq!(outcome(), first, "round {round}");
        match first {
            Ok(entries) => {
                assert!(entries <= 12, "round {round}: {entries} entries");
                opened += 1;
            }
            Err(_) => refused += 1,
        }

        fs::remove_dir_all(&dir).unwrap();
    }
    assert!(opened > 0 && refused > 0, "{opened} {refused}");
}
