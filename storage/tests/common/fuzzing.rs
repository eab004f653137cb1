//! Random changes of bytes, for the short runs of fuzz targets in the tests of the storage and of
//! Raft.

use rand::prelude::{IndexedRandom as _, Rng as _, SeedableRng as _, StdRng};
use std::fs;
use std::path::Path;

/// The number in `NARAD_FUZZ_ROUNDS`, or the usual one.
pub(crate) fn rounds(usual: u64) -> u64 {
    let set = std::env::var("NARAD_FUZZ_ROUNDS").ok();
    set.and_then(|v| v.parse().ok()).unwrap_or(usual)
}

/// One random change: bytes flipped, set to edge values, cut out, doubled, taken from another file.
pub(crate) fn mutate(bytes: &mut Vec<u8>, other: &[u8], rng: &mut StdRng) {
    let mut at = |len: usize| rng.random_range(0..len.max(1));
    let place = at(bytes.len());
    match at(7) {
        _ if bytes.is_empty() => bytes.extend_from_slice(other),
        0 => bytes[place] ^= 1 << at(8),
        1 => bytes[place] = at(256) as u8,
        2 => {
            // A number of one of the widths in use, with a value at an edge.
            let edges = [
                0,
                1,
                u64::MAX,
                u64::MAX >> 1,
                1 << 31,
                0xffff_ffff,
                0x1_0000,
            ];
            let value = edges[at(edges.len())].to_le_bytes();
            let width = [1, 2, 4, 8][at(4)];
            let place = place - place % width;
            let end = (place + width).min(bytes.len());
            bytes[place..end].copy_from_slice(&value[..end - place]);
        }
        3 => bytes.truncate(place),
        4 => {
            let end = place + at(bytes.len() - place);
            bytes.drain(place..end);
        }
        5 => {
            let end = (place + at(200)).min(bytes.len());
            let again = bytes[place..end].to_vec();
            bytes.splice(place..place, again);
        }
        _ => {
            let from = at(other.len());
            let part = &other[from..(from + at(200)).min(other.len())];
            let end = (place + part.len()).min(bytes.len());
            bytes[place..end].copy_from_slice(&part[..end - place]);
        }
    }
    bytes.truncate(64 << 10);
}

/// Runs a target on every file of its corpus, and on so many changed ones. Bytes that make it panic
/// are kept in a file.
pub(crate) fn fuzz_corpus(corpus: &Path, rounds: u64, target: fn(&[u8])) {
    let entries = fs::read_dir(corpus).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let seeds: Vec<_> = files.iter().map(|file| fs::read(file).unwrap()).collect();
    assert!(seeds.len() >= 3, "{corpus:?} lacks its seeds");
    seeds.iter().for_each(|seed| target(seed));
    let rng = &mut StdRng::seed_from_u64(0x5eed);
    for round in 0..rounds {
        let mut bytes = seeds.choose(rng).unwrap().clone();
        let other = seeds.choose(rng).unwrap();
        for _ in 0..=rng.random_range(0..4) {
            mutate(&mut bytes, other, rng);
        }
        if std::panic::catch_unwind(|| target(&bytes)).is_err() {
            let file = tempfile::NamedTempFile::with_prefix("narad-fuzz-");
            let (_, kept) = file.unwrap().keep().unwrap();
            fs::write(&kept, &bytes).unwrap();
            panic!("round {round} fails; the bytes are in {kept:?}: add them to {corpus:?}");
        }
    }
}
