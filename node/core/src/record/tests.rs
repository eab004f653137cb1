//! Tests of extras: their bytes, their bounds and the story of a dead letter.

use super::*;
use crate::defaults::DELAY_MAX_MS;
use crate::ids::{Offset, PartitionIndex};
use alloc::string::{String, ToString};
use alloc::{format, vec};

const NOW: WallMs = WallMs(1_800_000_000_000);

fn with_headers(count: usize, bytes: usize) -> Record {
    let record = (1..count).fold(Record::new("v"), |record, n| {
        record.header(&format!("{n:03}"), "")
    });
    record.header("000", vec![0xff; bytes - 3 * count])
}

fn check(record: &Record, sender: Sender) -> Result<(), InvalidExtras> {
    record.extras.as_ref().check(sender)
}

fn story(reason: Option<&str>) -> DeadLetterHeaders<'_> {
    DeadLetterHeaders {
        topic: "orders",
        partition: PartitionIndex(3),
        offset: Offset(u64::MAX),
        deliveries: 5,
        dead_at: NOW,
        reason,
        detail: None,
    }
}

#[test]
fn extras_have_the_bytes_of_format_2() {
    let fields = Fields {
        at: Some(WallMs(0x0102)),
        delay_ms: 0,
        dedup_id: Some(b"id"),
        accepted: Some(WallMs(9)),
    };
    let extras = Extras::new(fields, [(&b"a"[..], &[7; 130][..])].into_iter());
    let head = b"\x0b\x01\x02\x01\0\0\0\0\0\0\x02id\x09\0\0\0\0\0\0\0\x01a\x82\x01";
    let bytes = extras.as_ref().0;
    assert_eq!(bytes, [&head[..], &[7; 130]].concat());
    assert_eq!(extras.as_ref().fields(), fields);
    assert_eq!(extras.at(), fields.at);
    for len in 0..bytes.len() {
        assert_eq!(ExtrasRef(&bytes[..len]).raw_headers().count(), 0);
    }
    assert_eq!(Record::new("v").delay(Duration::ZERO), Record::new("v"));
}

#[test]
fn the_bounds_of_headers_are_exact() {
    assert_eq!(check(&with_headers(64, 65_536), Sender::Producer), Ok(()));
    for sender in [Sender::Producer, Sender::Forwarder] {
        let refused = |record| check(&record, sender).unwrap_err();
        assert_eq!(
            refused(with_headers(65, 999)),
            InvalidExtras::Count { limit: 64 }
        );
        assert!(matches!(
            refused(with_headers(2, 65_537)),
            InvalidExtras::Size { .. }
        ));
        for name in ["", "a\nb", "a\u{85}", &"n".repeat(257)] {
            assert!(matches!(
                refused(Record::new("").header(name, "")),
                InvalidExtras::Name(_)
            ));
        }
        let folded = Record::new("").header("Narad.topic", "");
        assert!(matches!(refused(folded), InvalidExtras::Reserved(_)));
    }

    let named = Record::new("").header("größe x", "").header("narad", "");
    assert_eq!(check(&named, Sender::Producer), Ok(()));

    let twice = Extras::new(Fields::default(), [(&b"a"[..], &b""[..]); 2].into_iter());
    let refused = twice.as_ref().check(Sender::Producer);
    assert_eq!(refused, Err(InvalidExtras::Twice("a".into())));
}

#[test]
fn the_fullest_record_can_become_a_dead_letter_twice() {
    let reason = "r".repeat(crate::defaults::NACK_REASON_MAX_BYTES);
    let full = with_headers(64, 65_536).at(NOW);
    let detail = "d".repeat(crate::defaults::NACK_DETAIL_MAX_BYTES);
    let dead = full.clone().with_dead_letter_headers(DeadLetterHeaders {
        detail: Some(&detail),
        ..story(Some(&reason))
    });
    assert_eq!(check(&dead, Sender::Forwarder), Ok(()));
    assert!(dead.extras.as_ref().cost_bytes() <= EXTRAS_MAX_BYTES);
    assert!(matches!(
        check(&dead, Sender::Producer),
        Err(InvalidExtras::Reserved(_))
    ));
    assert_eq!(dead.origin(), Some(("orders", PartitionIndex(3))));
    assert_eq!(dead.clone().for_redrive().at(NOW), full);

    let again = dead.with_dead_letter_headers(DeadLetterHeaders {
        topic: "dead",
        ..story(None)
    });
    assert_eq!(check(&again, Sender::Forwarder), Ok(()));
    assert_eq!(again.origin(), Some(("dead", PartitionIndex(3))));
    assert_eq!(
        again.clone().for_redrive().origin(),
        Some(("orders", PartitionIndex(3)))
    );
    assert_eq!(
        (again.extras.at(), again.extras.header(header::REASON)),
        (None, None)
    );
    assert_eq!(again.without_delivery_metadata().at(NOW), full);
}

#[test]
fn a_due_time_is_bounded_by_a_year_and_by_the_retention() {
    let due = |record: Record, retention_ms| {
        let due = record
            .extras
            .as_ref()
            .due(Sender::Producer, NOW, retention_ms);
        due.map(|due| due.map(|due| due.0.cast_signed() - NOW.0.cast_signed()))
    };
    let after = |ms| Record::new("").delay(Duration::from_millis(ms));
    let at = |ms| Record::new("").at(WallMs(NOW.0.saturating_add_signed(ms)));
    let year = DELAY_MAX_MS.cast_signed();

    assert_eq!(due(after(0), Some(1)), Ok(None));
    assert_eq!(due(after(DELAY_MAX_MS), None), Ok(Some(year + 1)));
    assert_eq!(due(at(year), None), Ok(Some(year)));
    assert_eq!(due(at(-5), Some(1)), Ok(Some(-5)));
    assert_eq!(due(after(999), Some(1_000)), Ok(Some(1_000)));

    let refused =
        |record, retention_ms| -> String { due(record, retention_ms).unwrap_err().to_string() };
    assert!(refused(after(u64::MAX), None).contains("365 days"));
    assert!(refused(at(year + 1), None).contains("365 days"));
    assert!(refused(at(1_000), Some(1_000)).contains("keeps records for"));
    assert!(refused(Record::new("").at(WallMs(NOW.0 / 1_000)), None).contains("before 2001"));

    let salvaged = at(2_000).extras;
    assert!(
        salvaged
            .as_ref()
            .due(Sender::Forwarder, NOW, Some(1_000))
            .is_ok()
    );
}
