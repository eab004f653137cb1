//! Test helpers: directories on a real disk, an executor, small records.
#![allow(dead_code, missing_docs, unreachable_pub)]

pub mod extras;
pub mod power;

use glommio::{LocalExecutorBuilder, Placement};
use narad_core::ids::{CopyId, Epoch, Offset, PartitionIndex, PartitionKey, TopicId, WallMs};
use narad_storage::{Log, Options, Record};
use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};

// Defines the functions that the build script makes the linker wrap.
narad_hooks::runtime_hooks!();

/// Runs `body` in a new directory on the build's disk. The directory is kept if `body` panics.
pub fn in_temp_dir<T>(name: &str, body: impl FnOnce(&Path) -> T) -> T {
    let mut dir = tempfile::Builder::new()
        .prefix(&format!("{name}-"))
        .disable_cleanup(true)
        .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .unwrap();
    let result = body(dir.path());
    dir.disable_cleanup(false);
    result
}

/// Runs a test body in its own directory and on its own executor.
pub fn run<F, T>(name: &str, body: impl FnOnce(PathBuf) -> F + Send + 'static) -> T
where
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    in_temp_dir(name, |dir| run_in(dir, body))
}

/// As [`run`], in an existing directory.
pub fn run_in<F, T>(dir: &Path, body: impl FnOnce(PathBuf) -> F + Send + 'static) -> T
where
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    let path = dir.to_path_buf();
    LocalExecutorBuilder::new(Placement::Unbound)
        .io_memory(256 << 10)
        .spawn(move || async move {
            // Tests name positions in files, which must not depend on the build's disk.
            narad_storage::fault::set_sector(512);
            narad_storage::prepare_executor(&path).await.unwrap();
            body(path).await
        })
        .unwrap()
        .join()
        .unwrap()
}

pub fn key() -> PartitionKey {
    PartitionKey {
        topic: TopicId(7),
        partition: PartitionIndex(3),
    }
}

pub fn copy(epoch: u64) -> CopyId {
    CopyId {
        key: key(),
        epoch: Epoch(epoch),
    }
}

pub fn options() -> Options {
    Options {
        segment_bytes: 64 << 10,
        extent_bytes: 64 << 10,
        cache_bytes: 16 << 10,
        reserve_bytes: 0,
        staging_reserve_bytes: 0,
        ..Options::default()
    }
}

/// Record number `n`, `len` bytes long, recognisable.
pub fn record(n: u64, len: usize) -> Record {
    let mut value = format!("record {n} ").into_bytes();
    value.resize(len.max(value.len()), b'.');
    Record {
        time: WallMs(1_000_000 + n),
        key: n.is_multiple_of(3).then(|| format!("k{n}").into_bytes()),
        ..Record::new(value)
    }
}

pub fn records(from: u64, count: u64, len: usize) -> Vec<Record> {
    (from..from + count).map(|n| record(n, len)).collect()
}

/// Everything visible, with the number of skipped offsets.
pub async fn read_all(log: &Log) -> (Vec<(u64, Record)>, u64) {
    let mut out = Vec::new();
    let mut skipped = 0;
    let mut next = Offset(0);
    loop {
        let batch = log.read(next, 100, 50_000).await.unwrap();
        skipped += batch.skipped;
        if batch.next == next {
            return (out, skipped);
        }
        next = batch.next;
        out.extend(batch.records.iter().map(|(o, r)| (o.0, r.to_record())));
    }
}

/// Asserts that the visible records are exactly `record(n, len)` for the given numbers.
pub async fn expect_numbers(log: &Log, numbers: impl IntoIterator<Item = u64>, len: usize) {
    let (got, _) = read_all(log).await;
    let want: Vec<_> = numbers.into_iter().map(|n| (n, record(n, len))).collect();
    assert_eq!(got.len(), want.len());
    assert_eq!(got, want);
}

/// Copies a directory, which gives the state that a crash of the process would leave.
pub fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            match fs::copy(entry.path(), target) {
                // A temporary file was renamed during the copy.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                other => {
                    other.unwrap();
                }
            }
        }
    }
}

/// Segment files of a directory, sorted.
pub fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut out: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == "seg"))
        .collect();
    out.sort();
    out
}

pub fn patch(file: &Path, at: u64, bytes: &[u8]) {
    use std::os::unix::fs::FileExt;
    let file = fs::OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(bytes, at).unwrap();
    file.sync_all().unwrap();
}

/// Rechecks a segment at the source and declares its damage to the target.
pub async fn declare(
    source: &Log,
    target: &mut narad_storage::Staging,
    segment: narad_core::manifest::SegmentId,
) {
    let report = source.recheck(segment).await.unwrap();
    let runs = report
        .damage
        .iter()
        .map(|hole| narad_core::leases::OffsetRange {
            from: hole.from,
            to: hole.until,
        });
    target.declare_damage(segment, &runs.collect::<Vec<_>>(), report.lost_records);
}

/// Prepares a staging and renames it into the copy of `epoch`.
pub(crate) async fn install(
    staging: &mut narad_storage::Staging,
    root: &std::path::Path,
    epoch: u64,
    reported: &narad_core::manifest::Manifest,
) {
    staging
        .prepare_install(copy(epoch), root, reported)
        .await
        .unwrap();
    staging.install(root, copy(epoch)).await.unwrap();
}

/// Writes an `acked` file with one slot for each list of ranges, as releases before 0.5.0 did.
pub fn write_acked(dir: &Path, saves: [Vec<narad_core::leases::OffsetRange>; 2]) {
    use narad_storage::format::{acked::Acked, segment::Owner};
    let mut file = Vec::new();
    for (generation, ranges) in (1..).zip(saves) {
        file.resize(
            file.len()
                .next_multiple_of(narad_storage::limits::ACKED_SLOT_BYTES),
            0,
        );
        file.extend(Acked { generation, ranges }.encode(Owner::Partition(key()), copy(1).epoch));
    }
    std::fs::write(dir.join("acked"), file).unwrap();
}

/// Only ext4 shares flushes, from Linux 6.1 on.
pub fn can_share(dir: &Path) -> bool {
    use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release
        .split('.')
        .map_while(|part| part.parse().ok())
        .collect();
    statfs(dir).unwrap().filesystem_type() == EXT4_SUPER_MAGIC && version >= vec![6, 1]
}

/// Waits until a background task has made a file so long.
pub async fn wait_len(file: &Path, bytes: u64) {
    let is_long_enough = || std::fs::metadata(file).map_or(0, |found| found.len()) >= bytes;
    until(&format!("{file:?} grows"), is_long_enough).await;
}

/// Waits until something holds, and fails the test after 90 s.
pub async fn until(awaited: &str, mut holds: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !holds() {
        assert!(began.elapsed().as_secs() < 90, "still waiting: {awaited}");
        glommio::timer::sleep(std::time::Duration::from_millis(2)).await;
    }
}

/// The manifest with only its first `bytes` in the segments.
pub(crate) fn cut_to_bytes(
    manifest: &narad_core::manifest::Manifest,
    mut bytes: u64,
) -> narad_core::manifest::Manifest {
    let mut cut = manifest.clone();
    for segment in &mut cut.segments {
        segment.durable_len = segment.durable_len.min(bytes);
        bytes -= segment.durable_len;
    }
    cut
}
