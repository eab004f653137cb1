//! Flips one bit of a node's files, and notes which records that may cost: those of its frame, and
//! no others.
//!
//! Frames are found as `storage/FORMAT.md` describes them, not with the code under test.

use crate::disk::{list, name};
use crate::history::{Key, Recorder, id_at, now, say};
use crate::job_control::number_at;
use crate::machine::key_of;
use rand::prelude::*;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const HEADER_BYTES: usize = 72;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Part {
    Sealed,
    Active,
    Wal,
    RaftLog,
    Vote,
    Snapshot,
}

pub(crate) struct Frame {
    pub(crate) bytes: Range<usize>,
    offsets: Range<u64>,
    durable_end: u64,
}

pub(crate) fn frames(file: &[u8]) -> Vec<Frame> {
    let mut at = 0;
    let mut found = Vec::new();
    while let Some(header) = file.get(at..at + HEADER_BYTES) {
        let number = |field: Range<usize>| {
            header[field]
                .iter()
                .rfold(0, |sum, byte| sum << 8 | u64::from(*byte))
        };
        let end = at + HEADER_BYTES + number(8..12) as usize;
        if header.starts_with(b"NRF1") && end <= file.len() {
            found.push(Frame {
                bytes: at..end,
                offsets: number(24..32)..number(24..32).saturating_add(number(16..19)),
                durable_end: number(32..40),
            });
            at = end.next_multiple_of(8);
        } else {
            at = (at + 1).next_multiple_of(512);
        }
    }
    found
}

pub(crate) fn segments(dir: &Path) -> Vec<PathBuf> {
    list(dir)
        .into_iter()
        .filter(|path| name(path).ends_with(".seg"))
        .collect()
}

/// Prefers the files of `key`. `None`: there is no such file, or the disk refuses.
pub(crate) fn flip(
    data: &Path,
    part: Part,
    key: Option<Key>,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Option<()> {
    let copies = list(&data.join("partitions"));
    let copy = copies
        .iter()
        .find(|path| key_of(path) == key)
        .or(copies.choose(rng));
    let path = match part {
        Part::Sealed => segments(copy?).split_last()?.1.choose(rng)?.clone(),
        Part::Active => segments(copy?).pop()?,
        Part::Wal => list(&data.join("shards"))
            .iter()
            .filter_map(|shard| segments(&shard.join("wal")).pop())
            .choose(rng)?,
        Part::RaftLog => segments(&data.join("raft")).pop()?,
        Part::Vote => data.join("raft/vote"),
        Part::Snapshot => data.join("raft/snapshot"),
    };

    let file = fs::read(&path).ok()?;
    let within = if matches!(part, Part::Sealed | Part::Active | Part::Wal) {
        let frames = frames(&file);
        // The end is where damage can be mistaken for a torn write.
        let frame = if rng.random_ratio(1, 3) {
            frames.last()
        } else {
            frames.choose(rng)
        }?;
        frame.bytes.clone()
    } else {
        0..file
            .len()
            .min(512 * (1 + file.chunks(512).rposition(|block| block != [0; 512])?))
    };

    flip_at(
        &path,
        rng.random_range(within),
        rng.random_range(0..8),
        recorder,
    )
}

pub(crate) fn flip_at(path: &Path, at: usize, bit: u8, recorder: &Recorder) -> Option<()> {
    let bytes = fs::read(path).ok()?;
    let dir = path.parent()?;
    let frames = frames(&bytes);
    if let Some(hit) = frames.iter().position(|frame| frame.bytes.contains(&at)) {
        let flip = key_of(dir).map(|key| (key, now()));
        recorder.get().flips.extend(flip);

        // Nothing says that the last group was ever whole: the rest of it goes as a torn tail.
        let torn = segments(dir).last()? == path
            && frames.last()?.durable_end <= frames[hit].offsets.start;
        for frame in if torn {
            &frames[hit..]
        } else {
            &frames[hit..=hit]
        } {
            let ids: Vec<_> = frame
                .bytes
                .clone()
                .filter(|at| bytes[*at] == b'r')
                .filter_map(|at| id_at(&bytes[at..]))
                .collect();

            let mut history = recorder.get();
            for number in frame.bytes.clone().filter_map(|at| number_at(&bytes[at..])) {
                if let Some(job) = history.waiting.get_mut(number) {
                    job.destroyed.get_or_insert(now());
                }
            }
            match key_of(dir) {
                Some((topic, _)) if history.is_child(topic) => {
                    history.destroyed_in_child.extend(ids)
                }
                _ => history.destroyed.extend(ids),
            }
            if let Some(key) = key_of(dir) {
                history
                    .holes
                    .extend(frame.offsets.clone().map(|offset| (key, offset)));
            }
        }
    }

    say(format_args!(
        "  flipping bit {bit} of byte {at} of {}",
        path.display()
    ));
    let file = File::options().write(true).open(path).ok()?;
    file.write_all_at(&[bytes.get(at)? ^ 1 << bit], at as u64)
        .ok()?;
    file.sync_all().ok()
}
