//! Which records a salvage reads from a rescued staging, and from an old copy.

use crate::common::*;
use crate::staging::{MOVE, open_staging, pass, source};
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_core::meta::EpochEndCause;
use narad_storage::{Log, Record, SalvageReader, layout, rescue_staging};

async fn salvage(log: &Log, end: EpochEndCause) -> Vec<Record> {
    let is_ordered = false;
    let mut reader = SalvageReader::new(log, end, is_ordered).await.unwrap();

    let mut found = Vec::new();
    while let Some(batch) = reader.read(7, 1 << 20).await.unwrap() {
        assert_eq!(batch.damaged, 0);
        found.extend(batch.records);
        reader.advance_to(batch.next);
        reader.save_progress().await.unwrap();
    }
    found
}

#[test]
fn a_rescued_copy_has_the_unacked_records_of_whole_frames_below_the_high_watermark() {
    for hwm in [3, 25, 150, 300] {
        run("rescue", move |root| async move {
            let log = source(&root.join("source"), 200).await;
            log.append(records(200, 100, 400), None).await.unwrap();

            // The copy ends inside the last frame.
            let mut reported = log.manifest();
            reported.segments.last_mut().unwrap().durable_len -= 8_192;
            let mut staging = open_staging(&root).await;
            pass(&log, &mut staging, &reported, 4_096).await;
            staging.sync().await.unwrap();

            reported.hwm = Offset(hwm);
            reported.frontier = Offset(10);
            reported.acked = [(20, 30), (190, 250)]
                .map(|(from, to)| OffsetRange {
                    from: Offset(from),
                    to: Offset(to),
                })
                .into();
            let rescued = rescue_staging(&root, key(), MOVE, &reported).await.unwrap();
            assert_eq!(layout::scan_rescued(&root).await.unwrap()[0], rescued);
            let verified = narad_storage::offline::verify(&root).unwrap();
            assert!(verified.is_clean(), "{verified:?}");

            let unacked = (10..20).chain(30..190).filter(|offset| *offset < hwm);
            for expected in [
                Vec::from_iter(unacked.map(|offset| record(offset, 400))),
                Vec::new(),
            ] {
                let log = Log::open_rescued(&rescued, &options()).await.unwrap();
                log.restore_acked().await;
                assert!(
                    salvage(&log, EpochEndCause::Forgotten).await == expected,
                    "{hwm}"
                );
                log.close().await.unwrap();
            }
        });
    }
}

#[test]
fn records_below_a_salvage_point_can_be_handed_over_later_and_none_comes_twice() {
    run("salvage-point", |root| async move {
        let log = source(&root, 50).await;
        log.set_frontier(Offset(10));
        let promoted = EpochEndCause::Promoted {
            told_hwm: Offset(30),
        };

        for (end, expected) in [
            (promoted, records(30, 20, 400)),
            (EpochEndCause::Forgotten, records(10, 20, 400)),
        ] {
            assert!(salvage(&log, end).await == expected, "{end:?}");
            assert_eq!(salvage(&log, end).await, []);
        }
    });
}
