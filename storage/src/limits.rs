//! Every bound of the storage crate, with its reason.
//!
//! Invariants: nothing in this crate grows without one of these limits. Compile-time assertions tie
//! dependent limits together.

use narad_core::defaults::{TRACKED_JOBS_MAX, UNSEEN_RANGES_MAX};
use std::time::Duration;

/// Newest on-disk format that this build reads and writes.
pub const FORMAT_VERSION: u32 = 4;
/// The format of a WAL's list that names a compacted segment. Earlier releases would take its gaps
/// for damage.
pub const COMPACTED_WAL_VERSION: u32 = 4;
/// The format of compacted segments, and of a partition's files that list one.
pub const COMPACTED_VERSION: u32 = 3;
/// The format of files that hold or list records with extras, but no compacted segment.
pub const EXTRAS_VERSION: u32 = 2;

/// The format of every file that holds or lists no record with extras, so that every release reads
/// it.
pub const PLAIN_VERSION: u32 = 1;

/// Smallest logical block of a disk; every position that is written is a multiple of it.
pub const MIN_BLOCK_BYTES: u64 = 512;

/// A page of the file system, and the largest supported logical block. Files are trimmed to pages,
/// so that trimming never rewrites a block with acked bytes.
pub const PAGE_BYTES: u64 = 4096;

/// The most nodes on one disk that coordinate write priority; further nodes run uncoordinated.
pub const DISK_NODES_MAX: usize = 32;

/// How long a copy waits for another node's request on a shared disk: enough for a few of the
/// smallest pieces on a healthy disk. On a disk that needs this long for each piece, the lock has
/// no effect.
pub const DISK_REQUEST_LOCK_TIMEOUT: Duration = Duration::from_millis(2);

/// How long a copy waits for another node's chunk: its pieces, and the priority writes between
/// them.
pub const DISK_FLUSH_LOCK_TIMEOUT: Duration = Duration::from_millis(10);

/// Bytes of a frame header.
pub const FRAME_HEADER_BYTES: usize = 72;

/// Frames start at multiples of this.
pub const FRAME_ALIGN_BYTES: usize = 8;

/// The size below which a journal's file is kept. Recovery reads a longer one too, but 0.21.0
/// removes it.
pub const JOURNAL_MAX_BYTES: usize = 256 << 20;
/// Bytes of changes that a journal takes before a large table is described again.
pub const JOURNAL_LARGE_SLACK_BYTES: u64 = 32 << 20;
/// What a journal needs for a range of done records, and for a job without its reason's text, in a
/// log of up to four trillion records.
const JOURNAL_RANGE_BYTES: usize = 13;
const JOURNAL_JOB_BYTES: usize = 32;
// Done records can lie before each entry of a table.
const _: () = assert!(
    (UNSEEN_RANGES_MAX + TRACKED_JOBS_MAX) * JOURNAL_RANGE_BYTES
        + TRACKED_JOBS_MAX * JOURNAL_JOB_BYTES
        + JOURNAL_LARGE_SLACK_BYTES as usize
        <= JOURNAL_MAX_BYTES
);
/// Bytes of changes that a journal takes before a small table is described again: some ten seconds
/// of saves.
pub const JOURNAL_SLACK_BYTES: u64 = 256 << 10;
/// A journal's file grows in these steps, because a write that lengthens a file costs a commit of
/// the file system.
pub const JOURNAL_GROWTH_BYTES: u64 = 32 << 10;
/// Bytes of one slot of the `acked` file: whole pages, with room for all ranges that are kept.
pub const ACKED_SLOT_BYTES: usize = 5 * PAGE_BYTES as usize;

/// Bytes of a segment header (it is padded to a whole block).
pub const SEGMENT_HEADER_BYTES: usize = 64;

/// Default for the largest record, key and value together.
pub const MAX_RECORD_BYTES: usize = 1 << 20;

/// Largest payload of one frame; a reader may have to hold one frame in memory.
pub const MAX_FRAME_PAYLOAD_BYTES: usize = 4 << 20;

/// Most records in one frame.
pub const MAX_FRAME_RECORDS: usize = 1 << 16;

/// The size up to which a group write takes further frames: large enough for the disk's full
/// bandwidth, small enough that an append never waits long for the rest of its group.
pub const GROUP_BYTES: usize = 4 << 20;

/// The longest record header in a payload: four varints of at most ten bytes each.
pub const RECORD_HEAD_MAX_BYTES: usize = 40;

/// The usual size of a record header; a batch reserves this much for each record.
pub const RECORD_HEAD_BYTES: usize = 12;

/// The fewest bytes that a record takes in a compacted segment beside its content: five varints.
pub const COMPACTED_HEAD_MIN_BYTES: usize = 5;

/// A batch of this capacity or more lies in aligned memory and is written in place. For smaller
/// batches a copy costs less than another buffer in the request.
pub const DIRECT_MIN_BYTES: usize = 64 << 10;

/// A batch written in place may exceed [`IO_CHUNK_BYTES`] by one part in this many, so that 1 MiB
/// of records and their framing is one request. The kernel splits requests that are too large for
/// the disk.
pub const DIRECT_SLACK_SHARE: usize = 8;

/// A group of this size or more is aligned to [`PAGE_BYTES`], which covers every physical block
/// size and wastes half a page on average. On a disk with 4096-byte physical blocks, a 1 MiB write
/// that began 512 bytes into a page took four times as long as an aligned one.
pub const PAGE_GROUP_BYTES: usize = 64 << 10;

/// The same for a group that goes into space without zeros. There the file system clears the rest
/// of each partial page, with writes of its own: 64 logs with groups of 50 KiB needed three
/// requests for each.
pub const UNFILLED_PAGE_GROUP_BYTES: usize = 16 << 10;

/// A batch of this size or more is checksummed while it is filled. Combining that CRC with a seed
/// or digest is cheaper than a second pass.
pub const COMBINE_MIN_BYTES: usize = 64 << 10;

/// From this length on, deriving a payload's checksum and the segment's digest from each other
/// costs less than a second pass over its bytes.
pub const DERIVE_CRC_MIN_BYTES: usize = 8 << 10;

/// A group of at least twice this size is written in chunks of about this size, so the first chunks
/// are in flight while the rest is copied.
pub const GROUP_CHUNK_BYTES: usize = 512 << 10;

/// After a group of so many records, the next one is submitted before their answers are sent. That
/// costs about as much as one answer, and lets the disk work during the others.
pub const PROMPT_AFTER_RECORDS: usize = 8;

/// Vectored and offloaded writes that an executor has in flight; further ones go through the
/// runtime. On a slow disk, each busy log has one or two.
pub const GATHER_DEPTH: u32 = 512;

/// After a write this slow, the next ones are offloaded. With writes of up to 5 ms, an executor
/// sleeps in the journal for at most 3 % of the time.
pub const OFFLOAD_AFTER_WRITE_OF: Duration = Duration::from_millis(15);

/// Offloading ends after this many quick writes in a row, so one hiccup costs a fast disk little.
pub const OFFLOAD_UNTIL_QUICK_WRITES: u32 = 32;

/// Buffers in one vectored write: the kernel's limit (`UIO_MAXIOV`). A group has far fewer.
pub const GATHER_PIECES_MAX: usize = 1024;

/// How often an ending executor polls, a millisecond apart, for its last vectored writes before it
/// leaks their memory. A working disk finishes sooner.
pub const GATHER_SHUTDOWN_POLLS: u32 = 30_000;

/// The step of a batch's running checksum: small enough to be in the CPU cache after the copy. It
/// is three streams of 8 KiB, the largest step of the `crc32c` crate, which a processor without
/// carry-less multiplication uses.
pub const CRC_STEP_BYTES: usize = 24 << 10;

/// Appends that wait in memory for one log, in bytes; more are refused as busy.
pub const QUEUE_BYTES: usize = 32 << 20;

/// One request to the disk is at most this long (larger reads have hung on old kernels).
pub const IO_CHUNK_BYTES: usize = 1 << 20;

/// Writes of one group, or reads of one scan, that are in flight at once.
pub const IO_DEPTH: usize = 4;

/// Distance between entries of the sparse offset and time index, in bytes of the segment.
pub const INDEX_STEP_BYTES: u64 = 64 << 10;

/// A read of a few records requests this much beyond their estimated position. Each further request
/// is twice as long.
pub const NARROW_READ_BYTES: u64 = 8 << 10;

/// The part of a larger frame that is read for one record, once the whole frame has been verified.
pub const PIECE_BYTES: usize = 32 << 10;
/// Pieces that one log remembers: those of 1 GiB of frames, in about 5 MiB of memory.
pub const PIECES_MAX: usize = 1 << 15;

/// The payload at which a frame of a compacted segment ends: its header hardly counts, and damage
/// costs few records.
pub const SPARSE_FRAME_BYTES: usize = 16 << 10;
/// Records that a compaction reads before it lets other tasks run.
pub const COMPACT_READ_RECORDS: u64 = 1024;
/// Bytes of one slot of the partition meta file.
pub const META_SLOT_BYTES: usize = 4096;

/// The most dispatch marks that one partition keeps; the least recently used are evicted. A WAL
/// leaves a few, however often it is opened; see [`narad_core::senders`].
pub const MAX_MARKS: usize = 1 << 14;

/// Most segments of one log: 256 MiB each make 16 TiB.
pub const MAX_SEGMENTS: usize = 1 << 16;

/// The largest `segments.list`: enough for [`MAX_SEGMENTS`] and [`MAX_MARKS`].
pub const MAX_LIST_BYTES: usize = 16 << 20;

/// The largest `staged.json`. It describes as many segments as a list does, but as text.
pub const MAX_STAGED_FILE_BYTES: usize = 4 * MAX_LIST_BYTES;

/// No frame begins at a higher offset, so that sums of offsets and counts never overflow.
pub const MAX_OFFSET: u64 = u64::MAX >> 1;

/// The most bytes, and the most records, that a file may claim for one segment: far more than a
/// disk holds, and small enough that sums over all segments fit.
pub const MAX_SEGMENT_SUM: u64 = 1 << 46;

/// Holes that one scan reports separately; further ones are merged into the last.
pub const MAX_HOLES: usize = 1 << 12;

/// Sealed segment files that one log keeps open.
pub const OPEN_SEGMENTS: usize = 4;

/// The readers whose read-ahead a log keeps while half of its executor's budget for that is used.
pub const READERS_MIN: usize = 4;
/// The most that it keeps otherwise. Each read searches them, and some are never used again.
pub const READERS_MAX: usize = 32;

/// The largest internal read, in bytes. [`READERS_MIN`] readers may keep twice this much decoded,
/// because a replay reads the disk in large chunks and returns small batches.
pub const READ_AHEAD_BYTES: usize = 4 << 20;

/// Recent frames kept in memory over all logs of one executor, in bytes, and as much read-ahead,
/// unless the program sets another limit.
pub const EXECUTOR_CACHE_BYTES: usize = 64 << 20;

/// Bytes of a segment that one reader has requested ahead: [`IO_DEPTH`] requests of the largest
/// size keep a disk busy while the piece before them is decoded.
pub const READ_WINDOW_BYTES: u64 = (IO_DEPTH * IO_CHUNK_BYTES) as u64;

/// The huge pages that an executor has for its disk buffers from the start.
pub const HUGE_AREA_MIN_BYTES: usize = 8 << 20;

/// They grow to this: enough for the cached frames of four busy logs beside their writes, or for
/// all that copies may have in flight. It is in the fixed part of a node's budget.
pub const HUGE_AREA_MAX_BYTES: usize = 32 << 20;

/// So much of them is kept free for the next group.
pub const HUGE_AREA_SPARE_BYTES: usize = GROUP_BYTES;

/// Smaller disk buffers have few pages anyway, and stay in the heap.
pub const HUGE_BUFFER_MIN_BYTES: usize = 64 << 10;

/// Executors of a process that get such an area: more than a node can have.
pub const HUGE_AREAS_MAX: usize = 1024;

/// How long freed memory stays with the process, in ms: longer than the pauses between bursts of
/// work, and short enough to release the memory of a busy hour.
pub const FREED_MEMORY_KEPT_MS: u32 = 10_000;

/// Zeros are written ahead of groups above [`FILL_ALWAYS_BYTES`] in units of this.
pub const FILL_BYTES: u64 = 512 << 10;

/// The unit ahead of smaller groups. The next group's sync waits for a fill, so a large one would
/// be their p99.
pub const SMALL_FILL_BYTES: u64 = 128 << 10;

/// The next fill begins when less than this is filled ahead of the appends.
pub const FILL_LEAD_BYTES: u64 = 256 << 10;

/// Groups written to a segment before zero-filling starts; it does not pay for a partition with
/// occasional records.
pub const FILL_AFTER_GROUPS: u64 = 12;

/// A log gets no more zeros ahead than its groups would use in this time, because a pause of this
/// length has them trimmed unused. It gets none for fewer groups than [`FILL_AFTER_GROUPS`].
pub const FILL_HORIZON: Duration = Duration::from_secs(10);

/// Larger groups get no zero-filling: it would double the bytes written, which costs more than the
/// metadata write that it saves.
pub const FILL_GROUP_BYTES: u64 = 128 << 10;

/// Groups up to this size always get zero-filling. Up to [`FILL_GROUP_BYTES`] the benefit depends
/// on the disk and is measured.
pub const FILL_ALWAYS_BYTES: u64 = 16 << 10;

/// The first extent of a new or idle log: one record in each of 100,000 partitions must not fill
/// the disk.
pub const IDLE_EXTENT_BYTES: u64 = 64 << 10;

/// The next extent of a log that keeps growing; further extents double.
pub const FIRST_EXTENT_BYTES: u64 = 1 << 20;

/// One extent is at most the free space divided by this, so that a few partitions cannot take all
/// of a nearly full disk.
pub const SPACE_SHARE: u64 = 16;

/// The growth after which the active segment is checkpointed in `segments.list`; it bounds the scan
/// after a crash.
pub const CHECKPOINT_BYTES: u64 = 64 << 20;

/// An active segment of this length is sealed when its log closes. A shorter one is scanned in a
/// few milliseconds, and sealing it would leave a small file for each restart.
pub const SEAL_AT_CLOSE_BYTES: u64 = 4 << 20;

/// Largest chunk that staging takes at once.
pub const STAGE_CHUNK_BYTES: usize = 4 << 20;

/// The longest tail that is synced together with the install mark. Whoever finds that mark reads
/// such a tail back; beside a longer one, a further sync hardly counts.
pub const PROVEN_TAIL_BYTES: u64 = 4 << 20;

/// Bytes that one step of a removal frees.
pub const REMOVE_STEP_BYTES: u64 = 4 << 20;

/// The pause after a step, as a multiple of the step's duration. The removals of a process's copies
/// together get at most a fifth of the disk's time.
pub const REMOVE_PAUSE_FACTOR: u32 = 4;

/// The longest pause, so that a copy of 10 GiB is gone within two minutes even if steps are slow.
pub const REMOVE_PAUSE_MAX: Duration = Duration::from_millis(40);

/// Bytes that one low-priority step frees. One disk took 0.4 ms for each freed MiB, so a normal
/// step delayed small writes by 1.8 ms.
pub const REMOVE_LOW_PRIORITY_STEP_BYTES: u64 = 512 << 10;

/// The pause factor at low priority: a removal gets a sixteenth of the disk's time.
pub const REMOVE_LOW_PRIORITY_PAUSE_FACTOR: u32 = 15;

/// The longest pause at low priority; it allows the same rate as [`REMOVE_PAUSE_MAX`].
pub const REMOVE_LOW_PRIORITY_PAUSE_MAX: Duration = Duration::from_millis(5);

/// Low-priority steps in one blocking task, so that the executor is not woken for each.
pub const REMOVE_LOW_PRIORITY_STEPS: u32 = 8;

/// The interval at which a removal polls for the removal lock.
pub const REMOVE_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls for the removal lock, a minute in all; after that the removal runs without the lock.
pub const REMOVE_LOCK_POLLS: u32 = 12_000;

/// Chunks of one copy that are in flight at once.
pub const STAGE_DEPTH: usize = 8;

const _: () = {
    assert!(
        SPARSE_FRAME_BYTES < MAX_FRAME_RECORDS
            && 2 * (SPARSE_FRAME_BYTES + MAX_RECORD_BYTES) < MAX_FRAME_PAYLOAD_BYTES
    );
    assert!(MAX_RECORD_BYTES + 64 <= MAX_FRAME_PAYLOAD_BYTES);
    assert!(RECORD_HEAD_BYTES <= RECORD_HEAD_MAX_BYTES && CRC_STEP_BYTES <= COMBINE_MIN_BYTES);
    assert!(FRAME_HEADER_BYTES.is_multiple_of(FRAME_ALIGN_BYTES));
    assert!((MIN_BLOCK_BYTES as usize).is_multiple_of(FRAME_ALIGN_BYTES));
    assert!(SEGMENT_HEADER_BYTES <= MIN_BLOCK_BYTES as usize);
    assert!(PAGE_BYTES.is_multiple_of(MIN_BLOCK_BYTES));
    assert!(MAX_SEGMENTS * 128 + MAX_MARKS * 32 <= MAX_LIST_BYTES);
    assert!(MAX_SEGMENT_SUM * (MAX_SEGMENTS as u64) <= MAX_OFFSET);
    assert!(QUEUE_BYTES >= GROUP_BYTES + MAX_FRAME_PAYLOAD_BYTES);
    assert!(IO_CHUNK_BYTES.is_multiple_of(PAGE_BYTES as usize));
    assert!(GROUP_CHUNK_BYTES.is_multiple_of(PAGE_BYTES as usize));
    assert!(2 * (GROUP_BYTES / DIRECT_MIN_BYTES + 1) < GATHER_PIECES_MAX);
    // A chunk is smaller than twice `GROUP_CHUNK_BYTES`.
    assert!(2 * GROUP_CHUNK_BYTES <= IO_CHUNK_BYTES && CRC_STEP_BYTES <= GROUP_CHUNK_BYTES);
    assert!(HUGE_AREA_SPARE_BYTES < HUGE_AREA_MIN_BYTES);
    assert!(HUGE_AREA_MAX_BYTES as u64 > narad_core::throttle::COPY_IN_FLIGHT_MAX_BYTES);
    assert!(FILL_BYTES.is_multiple_of(PAGE_BYTES) && SMALL_FILL_BYTES.is_multiple_of(PAGE_BYTES));
    assert!(FILL_BYTES <= IO_CHUNK_BYTES as u64);
    assert!(EXECUTOR_CACHE_BYTES as u64 >= READ_WINDOW_BYTES);
    assert!(IDLE_EXTENT_BYTES.is_multiple_of(PAGE_BYTES) && IDLE_EXTENT_BYTES < FIRST_EXTENT_BYTES);
    assert!(FIRST_EXTENT_BYTES.is_multiple_of(PAGE_BYTES));
};
