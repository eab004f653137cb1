//! Copies over real sockets and real files: bulk server, streams, staging, install.

#[path = "receive_tests/promotion.rs"]
mod promotion;

use super::*;
use crate::download::{DownloadSource, Requests};
use crate::limits::COPY_REQUEST_MAX_BYTES;
use crate::reports::SourceReports;
use futures::future::join;
use narad_core::ids::{
    CopyId, Epoch, MoveId, Offset, PartitionIndex, PartitionKey, TopicId, WallMs,
};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_core::moves::bottleneck::Bottleneck;
use narad_core::moves::target::SegmentByteRange;
use narad_storage::limits::PAGE_BYTES;
use narad_storage::{Log, Options, Record, layout};
use narad_wire::bulk::{BulkOptions, BulkServer, BulkStream, RangeRequest, SessionTable};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use tempfile::TempDir;

const STRIPE_BYTES: u64 = 100_000;

#[test]
fn requests_cover_the_ranges_in_order_without_overlap_and_go_on_if_they_follow() {
    let segment = |base| SegmentId {
        base: Offset(base),
        epoch: Epoch(1),
    };
    let range = |base, from, to| SegmentByteRange {
        segment: segment(base),
        from,
        to,
    };
    let made = |ranges: &[SegmentByteRange], follows| -> Vec<_> {
        let mut requests = Requests::new(ranges, follows);
        let all = std::iter::from_fn(|| requests.next(STRIPE_BYTES));
        all.take(5).collect()
    };

    let stripe = STRIPE_BYTES / PAGE_BYTES * PAGE_BYTES;
    for (follows, bytes, count) in [(false, COPY_REQUEST_MAX_BYTES, 3), (true, stripe, 5)] {
        let expected = [
            range(0, 512, bytes),
            range(0, bytes, bytes + 1_024),
            range(9, 0, 512),
            range(9, 512, stripe),
            range(9, stripe, 2 * stripe),
        ];
        let ranges = [range(0, 512, bytes + 1_024), range(9, 0, 512)];
        assert_eq!(made(&ranges, follows), expected[..count]);
    }
}

const KEY: PartitionKey = PartitionKey {
    topic: TopicId(5),
    partition: PartitionIndex(1),
};
const MOVE: MoveId = MoveId(9);
const TOKEN: u64 = 77;

/// A temporary directory under `target`, because `/tmp` may not be a real disk.
fn disk_dir() -> TempDir {
    let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/mover-tests");
    std::fs::create_dir_all(&base).expect("a directory for the tests");
    TempDir::new_in(base).expect("a directory for the test")
}

fn copy_id(epoch: u64) -> CopyId {
    CopyId {
        key: KEY,
        epoch: Epoch(epoch),
    }
}

fn small() -> Options {
    Options {
        segment_bytes: 3 << 20,
        ..Options::default()
    }
}

async fn open_staging(root: &Path) -> StagedCopy {
    open_with(root, Rc::new(SourceReports::new(root, KEY, MOVE))).await
}

async fn open_with(root: &Path, reports: Rc<SourceReports>) -> StagedCopy {
    let opened = StagedCopy::open(root, KEY, MOVE, &small(), reports).await;
    opened.expect("a staging")
}

/// A source with a log, a session and a bulk server.
struct SourceNode {
    log: Log,
    sessions: Arc<SessionTable>,
    server: BulkServer,
    addr: String,
}

impl SourceNode {
    async fn start(root: &Path) -> Self {
        let log = Log::create(root, copy_id(1), &small()).await.expect("log");
        let sessions = Arc::new(SessionTable::new());
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address").to_string();
        let options = BulkOptions::new(root);
        let server = BulkServer::start(
            listener,
            sessions.clone(),
            options,
            None,
            Arc::new(|_| true),
        )
        .expect("bulk server");
        sessions.open(KEY, MOVE, TOKEN).expect("room for a session");
        Self {
            log,
            sessions,
            server,
            addr,
        }
    }

    async fn append(&self, count: u64) {
        for batch in 0..count.div_ceil(100) {
            let records: Vec<_> = (0..100.min(count - batch * 100))
                .map(|i| Record {
                    time: WallMs(1_000 + batch),
                    key: None,
                    value: format!("{batch}/{i}:").repeat(60).into_bytes(),
                    extras: Default::default(),
                })
                .collect();
            self.log.append(records, None).await.expect("append");
            let last = self.log.last_segment().expect("a segment");
            self.sessions.raise_hwm(KEY, MOVE, last);
            self.sessions
                .extend(KEY, MOVE, last, || self.log.segment_path(last.0));
        }
    }

    fn manifest(&self) -> Manifest {
        let manifest = self.log.manifest();
        let published = manifest
            .segments
            .iter()
            .filter_map(|s| Some((s.id, self.log.segment_path(s.id)?, s.durable_len)))
            .collect();
        self.sessions.publish(KEY, MOVE, published);
        manifest
    }
}

fn ranges_of(manifest: &Manifest, staged: &[SegmentState]) -> Vec<SegmentByteRange> {
    let len = |id| {
        staged
            .iter()
            .find(|s| s.id == id)
            .map_or(0, |s| s.durable_len)
    };
    manifest
        .segments
        .iter()
        .map(|s| SegmentByteRange {
            segment: s.id,
            from: len(s.id),
            to: s.durable_len,
        })
        .filter(|r| r.from < r.to)
        .collect()
}

struct Target {
    interrupt: MoveCancelSignal,
    measurements: MoveMeasurements,
    events: SideEvents,
    metrics: Metrics,
    priority: MoverThreadPriority,
    streams: Vec<BulkStream>,
}

impl Target {
    fn new() -> Self {
        Self {
            interrupt: MoveCancelSignal::default(),
            measurements: MoveMeasurements::default(),
            events: SideEvents::default(),
            metrics: Metrics::new(),
            priority: MoverThreadPriority::new(Arc::default()),
            streams: Vec::new(),
        }
    }

    fn download(
        &mut self,
        addr: &str,
        ranges: &[SegmentByteRange],
        drain: bool,
        follows: bool,
    ) -> Download {
        let source = DownloadSource {
            addr: addr.to_owned(),
            tls: None,
            arriving_bytes: Default::default(),
            template: RangeRequest {
                key: KEY,
                move_id: MOVE,
                token: TOKEN,
                segment: SegmentId {
                    base: Offset(0),
                    epoch: Epoch(1),
                },
                from: 0,
                len: 0,
                drain,
            },
        };
        Download::new(source, std::mem::take(&mut self.streams), ranges, follows)
    }

    fn receiver<'a>(&'a self, throttle: Option<&'a InboundCopyThrottle>) -> Receiver<'a> {
        Receiver {
            throttle,
            saturated_throttle: None,
            priority: &self.priority,
            renew: None,
            stop: &self.interrupt,
            measurements: &self.measurements,
            events: &self.events,
            summaries: None,
            metrics: &self.metrics,
            makes_checkpoints: true,
            is_timed: true,
            tail_bytes: 0,
            stripe_bytes: STRIPE_BYTES,
            follows_on_one_stream: false,
        }
    }

    async fn copy(
        &mut self,
        addr: &str,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
        throttle: Option<&InboundCopyThrottle>,
    ) -> Result<u64, SegmentCopyError> {
        let mut download = self.download(addr, ranges, throttle.is_none(), false);
        self.measurements.end_copy();
        self.receiver(throttle)
            .run(&mut download, staging, None)
            .await?;
        self.streams = download.into_idle_streams();
        Ok(self.measurements.live_bytes())
    }
}

fn on_executor<F: Future<Output = ()> + 'static>(
    dir: &Path,
    test: impl FnOnce() -> F + Send + 'static,
) {
    let dir = dir.to_path_buf();
    glommio::LocalExecutorBuilder::default()
        .spawn(move || async move {
            narad_storage::prepare_executor(&dir).await.expect("disk");
            test().await;
        })
        .expect("an executor")
        .join()
        .expect("the test passes");
}

/// Runs a test with a source that has so many records, and an empty directory for the target.
fn with_source<F: Future<Output = ()> + 'static>(
    records: u64,
    test: impl FnOnce(SourceNode, PathBuf) -> F + Send + 'static,
) {
    let source_dir = disk_dir();
    let target_dir = disk_dir();
    let source_root = source_dir.path().to_owned();
    let target_root = target_dir.path().to_owned();

    on_executor(source_dir.path(), move || async move {
        let source = SourceNode::start(&source_root).await;
        source.append(records).await;
        test(source, target_root).await;
    });
}

#[track_caller]
fn assert_same_segments(staging: &StagedCopy, manifest: &Manifest) {
    for (mine, theirs) in staging.progress().iter().zip(&manifest.segments) {
        assert_eq!(
            (mine.id, mine.durable_len, mine.digest),
            (theirs.id, theirs.durable_len, theirs.digest)
        );
    }
}

async fn all_records(log: &Log) -> Vec<(Offset, Vec<u8>)> {
    let mut out = Vec::new();
    let mut from = log.start();
    while from < log.hwm() {
        let batch = log.read(from, 1_000, 1 << 20).await.expect("read");
        out.extend(
            batch
                .records
                .iter()
                .map(|(o, r)| (*o, r.get().value.to_vec())),
        );
        from = batch.next;
    }
    out
}

async fn finish_and_compare(staging: &mut StagedCopy, root: &Path, source: &SourceNode) {
    let capture = source.manifest();
    let mark = InstallMark {
        move_id: MOVE,
        handoff_id: Some(HandoffId(12)),
    };
    let finished = staging.finish(&capture, mark, copy_id(2)).await;
    finished.expect("equal to the capture");
    let found = layout::scan(root).await.expect("scan").copies;
    assert_eq!(found[0].install, Some(mark));
    assert_eq!((found[0].end, found[0].hwm), (capture.end(), capture.hwm));
    let (log, _) = Log::open(root, copy_id(2), &small()).await.expect("open");
    assert_eq!(log.hwm(), source.log.hwm());
    assert_eq!(all_records(&log).await, all_records(&source.log).await);
}

#[test]
fn a_log_is_followed_through_new_segments_the_preparation_and_the_rename_without_a_report() {
    with_source(1_000, |source, root| async move {
        let report = source.manifest();
        let mut target = Target::new();
        let mut staging = open_staging(&root).await;
        let mut download = target.download(&source.addr, &ranges_of(&report, &[]), true, true);

        for (round, records) in [20_000, 30, 10_000].into_iter().enumerate() {
            // The copy is stopped wherever the last append finds it, and goes on.
            let writing = async {
                source.append(records).await;
                target.interrupt.cancel();
            };
            let receiver = Receiver {
                follows_on_one_stream: round == 2,
                ..target.receiver(None)
            };

            let (_, stopped) = join(writing, receiver.run(&mut download, &mut staging, None)).await;
            assert!(
                matches!(stopped, Err(SegmentCopyError::Interrupted)),
                "{stopped:?}"
            );
            target.interrupt.reset();

            match round {
                0 => {
                    staging
                        .prepare_install(&root, copy_id(2), 64 << 10)
                        .await
                        .expect("prepared");
                }
                1 => staging.install(&root, copy_id(2)).await.expect("installed"),
                _ => {
                    let end = source.log.last_segment();
                    receiver
                        .run(&mut download, &mut staging, end)
                        .await
                        .expect("drained");
                }
            }
        }

        assert!(staging.progress().len() > 3, "several segments");
        finish_and_compare(&mut staging, &root, &source).await;

        source.sessions.close(KEY, MOVE);
        let ended = target
            .receiver(None)
            .run(&mut download, &mut staging, None)
            .await;
        assert!(
            matches!(
                ended,
                Err(SegmentCopyError::Bulk(BulkError::Refused { .. }))
            ),
            "{ended:?}"
        );
        source.server.stop();
    });
}

#[test]
fn the_source_names_its_throttle_and_a_freeze_lifts_it_for_what_was_asked_before() {
    with_source(20_000, |source, root| async move {
        let report = source.manifest();
        let mut target = Target::new();
        let mut staging = open_staging(&root).await;

        // At this rate the whole copy would outlast the test.
        source.server.set_rate_bytes_per_s(200 << 10);
        let mut download = target.download(&source.addr, &ranges_of(&report, &[]), false, true);
        let receiver = target.receiver(None);
        let begun = Some((report.segments[0].id, 1));
        receiver
            .run(&mut download, &mut staging, begun)
            .await
            .expect("begun");
        assert_eq!(
            target.measurements.times().bottleneck(),
            Some(Bottleneck::Throttle)
        );

        source.server.set_rate_bytes_per_s(1);
        source.sessions.set_frozen(KEY, MOVE, true);
        let end = source.log.last_segment();
        receiver
            .run(&mut download, &mut staging, end)
            .await
            .expect("drained");
        assert_eq!(target.measurements.live_bytes(), report.total_bytes());
        source.server.stop();
    });
}

#[test]
fn a_copy_with_passes_and_a_drain_is_the_source_bit_for_bit() {
    with_source(20_000, |source, root| async move {
        let mut staging = open_staging(&root).await;
        let mut target = Target::new();

        let mut total = 0;
        for more in [3_000, 500, 0] {
            let manifest = source.manifest();
            let ranges = ranges_of(&manifest, &staging.progress());
            total += target
                .copy(&source.addr, &mut staging, &ranges, None)
                .await
                .expect("copied");
            staging.sync().await.expect("synced");
            source.append(more).await;
        }

        let capture = source.manifest();
        assert!(capture.segments.len() > 2, "several segments");
        assert_eq!(total, capture.total_bytes());

        staging
            .prepare_install(&root, copy_id(2), 0)
            .await
            .expect("prepared");
        staging.install(&root, copy_id(2)).await.expect("installed");
        finish_and_compare(&mut staging, &root, &source).await;
        source.server.stop();
    });
}

#[test]
fn an_empty_copy_makes_no_connection() {
    let to = disk_dir();
    let root = to.path().to_owned();
    on_executor(to.path(), move || async move {
        let mut staging = open_staging(&root).await;
        // The port is closed, which proves that an empty drain needs no round trip.
        let copied = Target::new()
            .copy("127.0.0.1:1", &mut staging, &[], None)
            .await;
        assert_eq!(copied.expect("nothing to do"), 0);
    });
}

#[test]
fn a_copy_that_is_stopped_or_cut_off_goes_on_where_it_was() {
    with_source(20_000, |source, root| async move {
        let mut staging = open_staging(&root).await;
        let mut target = Target::new();
        let manifest = source.manifest();
        let ranges = ranges_of(&manifest, &[]);

        // Copy the first segment, then close the session, then cancel the copy.
        target
            .copy(&source.addr, &mut staging, &ranges[..1], None)
            .await
            .expect("copied");

        source.sessions.close(KEY, MOVE);
        let rest = ranges_of(&manifest, &staging.progress());
        let cut = target.copy(&source.addr, &mut staging, &rest, None).await;
        assert!(matches!(cut, Err(SegmentCopyError::Bulk(_))), "{cut:?}");

        source.sessions.open(KEY, MOVE, TOKEN).expect("room");
        source.manifest();
        target.interrupt.cancel();
        let stopped = target.copy(&source.addr, &mut staging, &rest, None).await;
        assert!(
            matches!(stopped, Err(SegmentCopyError::Interrupted)),
            "{stopped:?}"
        );

        staging.sync().await.expect("synced");
        drop(staging);
        let mut staging = open_staging(&root).await;
        let staged: u64 = staging.progress().iter().map(|s| s.durable_len).sum();
        assert!(staged >= manifest.segments[0].durable_len);

        target.interrupt.reset();
        let rest = ranges_of(&manifest, &staging.progress());
        let copied = target
            .copy(&source.addr, &mut staging, &rest, None)
            .await
            .expect("goes on");

        assert_eq!(staged + copied, manifest.total_bytes());
        assert_same_segments(&staging, &manifest);
        source.server.stop();
    });
}

#[test]
fn a_limit_slows_a_copy_down() {
    with_source(30_000, |source, root| async move {
        let manifest = source.manifest();
        let ranges = ranges_of(&manifest, &[]);
        let mut target = Target::new();

        let throttle =
            InboundCopyThrottle::new(crate::throttle::CopyTokenBucket::new(Arc::default()));
        // Half of the bytes per second: even with the allowed burst, the copy takes over a second.
        let rate = manifest.total_bytes() / 2;
        throttle.set_rate_limit(Some(rate));

        let mut staging = open_staging(&root).await;
        let began = Instant::now();
        target
            .copy(&source.addr, &mut staging, &ranges, Some(&throttle))
            .await
            .expect("copied");
        let throttled = began.elapsed();

        assert!(throttled.as_secs_f64() * rate as f64 > manifest.total_bytes() as f64 * 0.5);
        source.server.stop();
    });
}

/// Starts a proxy that flips one byte of the source's output, once, at position `at` of a
/// connection.
fn corrupting_proxy(to: String, at: usize) -> String {
    use std::io::{Read, Write};
    use std::sync::atomic::{AtomicBool, Ordering};
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    let flipped = Arc::new(AtomicBool::new(false));

    std::thread::spawn(move || {
        // Ends with the test's process.
        while let Ok((target, _)) = listener.accept() {
            let Ok(source) = std::net::TcpStream::connect(&to) else {
                return;
            };

            let mut up = (
                target.try_clone().expect("a handle"),
                source.try_clone().expect("a handle"),
            );
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut up.0, &mut up.1);
                let _ = up.1.shutdown(std::net::Shutdown::Write);
            });

            let mut down = (source, target);
            let flipped = flipped.clone();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 64 << 10];
                let mut seen = 0;
                while let Ok(got) = down.0.read(&mut buffer) {
                    if got == 0 {
                        break;
                    }
                    let here = (seen..seen + got).contains(&at);
                    if here && !flipped.swap(true, Ordering::SeqCst) {
                        buffer[at - seen] ^= 0x10;
                    }
                    seen += got;
                    if down.1.write_all(&buffer[..got]).is_err() {
                        break;
                    }
                }
                let _ = down.1.shutdown(std::net::Shutdown::Both);
            });
        }
    });
    addr
}

#[test]
fn a_byte_that_is_flipped_on_the_wire_is_found_and_its_segment_goes_on() {
    with_source(20_000, |source, root| async move {
        let wire = corrupting_proxy(source.addr.clone(), 700_000);
        let manifest = source.manifest();
        let mut staging = open_staging(&root).await;
        let mut target = Target::new();

        let ranges = ranges_of(&manifest, &[]);
        let found = target.copy(&wire, &mut staging, &ranges, None).await;
        assert!(
            matches!(
                found,
                Err(SegmentCopyError::Stage(_) | SegmentCopyError::Bulk(_))
            ),
            "the flipped byte is found: {found:?}"
        );

        staging.sync().await.expect("synced");
        // The bytes before the flipped one are intact, so the copy resumes there through the same
        // proxy.
        let rest = ranges_of(&manifest, &staging.progress());
        target
            .copy(&wire, &mut staging, &rest, None)
            .await
            .expect("goes on");

        assert_same_segments(&staging, &manifest);
        source.server.stop();
    });
}
