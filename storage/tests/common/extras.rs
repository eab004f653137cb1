//! Records with headers and due times, and what a log has to keep of them.

use super::{read_all, record};
use narad_core::ids::WallMs;
use narad_core::record::{Extras, Fields};
use narad_storage::{Batch, Log, Record};
use std::ops::Range;

/// When the batches of [`stamped`] were stored: before every due time.
pub const STORED: WallMs = WallMs(2_000_000);

/// As [`record`], but in each 48 the numbers 12 to 27 have extras, so that a log changes its
/// version both ways. The saved directory `v2-extras` holds these records.
pub fn mixed(n: u64, len: usize) -> Record {
    let plain = record(n, len);
    if !(12..28).contains(&(n % 48)) {
        return plain;
    }
    // The times rise, but the latest of a frame is not always its last.
    let at = WallMs(1_800_000_000_000 + 1_000 * (n ^ 3));
    match n % 4 {
        0 => plain.at(at).header("trace", n.to_string()),
        1 => plain.at(at),
        2 => plain.header("größe", [0, 0xff]).header("empty", ""),
        _ => {
            let fields = Fields {
                dedup_id: Some(b"order-7"),
                accepted: Some(at),
                ..Fields::default()
            };
            let extras = Extras::new(fields, [(&b"long"[..], &[b'h'; 130][..])].into_iter());
            Record { extras, ..plain }
        }
    }
}

/// A batch of [`mixed`] records, as a partition's owner appends it.
pub fn stamped(numbers: Range<u64>, len: usize) -> Batch {
    let records: Vec<_> = numbers.map(|n| mixed(n, len)).collect();
    Batch::from(records).stamped(STORED)
}

/// Asserts that the visible records are exactly these [`mixed`] ones, and that retention knows
/// their due times.
pub async fn expect_mixed(log: &Log, numbers: Range<u64>, len: usize) {
    let want: Vec<_> = numbers.map(|n| (n, mixed(n, len))).collect();
    assert_eq!(read_all(log).await.0, want);
    expect_spared(log, &want, "");
}

/// Asserts that retention by age would spare each record up to its due time, and none beyond the
/// latest.
pub fn expect_spared(log: &Log, all: &[(u64, Record)], case: &str) {
    log.stamp(STORED);
    let first_kept = |before| log.start().0 + log.expiring(Some(before), None).records;
    let mut latest = STORED;
    for (offset, record) in all {
        if let Some(at) = record.extras.at() {
            assert!(first_kept(at) <= *offset, "{case}: {offset} is not spared");
            latest = latest.max(at);
        }
    }
    assert_eq!(first_kept(WallMs(latest.0 + 1)), log.hwm().0, "{case}");
}
