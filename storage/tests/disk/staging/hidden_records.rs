//! What a forced promotion does with the bytes that were staged beyond the source's last report.

use super::{MOVE, mark, open_staging, pass, source};
use crate::common::*;
use narad_core::ids::{Offset, Origin, WalId, WalSeq};
use narad_core::manifest::{InstallMark, Manifest};
use narad_storage::Log;

#[test]
fn hidden_records_stay_hidden_until_an_append_passes_them_also_after_a_second_move() {
    run("stage-hidden", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let c = root.join("c");
        let log = source(&a, 60).await;
        let mut staging = open_staging(&b).await;
        let manifest = log.manifest();
        pass(&log, &mut staging, &manifest, 4096).await;

        // A promotion: the source's last reported high-watermark was 50.
        let origin = |seq| Origin {
            wal: WalId(9),
            seq: WalSeq(seq),
        };
        assert_eq!(manifest.marks, [origin(56)]);
        let capture = Manifest {
            hwm: Offset(50),
            frontier: Offset(20),
            marks: vec![origin(46)],
            ..manifest
        };
        let promoted = InstallMark {
            move_id: MOVE,
            handoff_id: None,
        };
        install(&mut staging, &b, 2, &capture).await;
        staging.finish(&capture, promoted, copy(2)).await.unwrap();

        for _ in 0..2 {
            let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
            assert_eq!(
                (new.hwm(), new.end(), new.frontier()),
                (Offset(50), Offset(60), Offset(20))
            );
            expect_numbers(&new, 0..50, 400).await;
            // Hidden records are dispatched again and must not count as duplicates.
            assert_eq!(new.mark(WalId(9)), WalSeq(46));
            new.close().await.unwrap();
        }

        // A second move while the records are still hidden.
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        let manifest = new.manifest();
        assert_eq!(manifest.fence, Some((Offset(50), Offset(60))));
        let mut staging = open_staging(&c).await;
        pass(&new, &mut staging, &manifest, 4096).await;
        install(&mut staging, &c, 3, &manifest).await;
        staging.finish(&manifest, mark(), copy(3)).await.unwrap();

        let (third, _) = Log::open(&c, copy(3), &options()).await.unwrap();
        assert_eq!((third.hwm(), third.end()), (Offset(50), Offset(60)));
        third.append(records(60, 1, 400), None).await.unwrap();
        assert_eq!((third.hwm(), third.fence()), (Offset(61), None));
        expect_numbers(&third, 0..61, 400).await;

        let crash = root.join("crash");
        copy_tree(&c.join("partitions"), &crash.join("partitions"));
        let (third, _) = Log::open(&crash, copy(3), &options()).await.unwrap();
        assert_eq!(third.hwm(), Offset(61));
    });
}

#[test]
fn a_promotion_drops_the_frame_inside_which_the_followed_bytes_stop() {
    run("stage-followed", |root| async move {
        const LEN: usize = 9_000;
        let small = narad_storage::Options {
            segment_bytes: 40 << 10,
            ..options()
        };
        let log = Log::create(&root.join("source"), copy(1), &small)
            .await
            .unwrap();
        log.append(records(0, 1, LEN), None).await.unwrap();
        let report = log.manifest();
        for n in 1..7 {
            log.append(records(n, 1, LEN), None).await.unwrap();
        }
        let whole = log.manifest();
        assert!(whole.segments.len() > 1);

        for bytes in (report.total_bytes()..whole.total_bytes()).step_by(2_560) {
            let at = root.join(bytes.to_string());
            let mut staging = open_staging(&at).await;
            pass(&log, &mut staging, &cut_to_bytes(&whole, bytes), 4096).await;
            let capture = Manifest {
                segments: staging.progress(),
                ..report.clone()
            };

            let end = capture.end();
            let promoted = InstallMark {
                handoff_id: None,
                ..mark()
            };
            install(&mut staging, &at, 2, &report).await;
            staging.finish(&capture, promoted, copy(2)).await.unwrap();

            let verified = narad_storage::offline::verify(&at).unwrap();
            assert!(verified.is_clean(), "{bytes}: {verified:?}");
            let (new, found) = Log::open(&at, copy(2), &small).await.unwrap();
            assert_eq!(
                (new.hwm(), new.end(), &found.damage[..]),
                (Offset(1), end, &[][..]),
                "{bytes}"
            );

            new.append(records(end.0, 2, LEN), None).await.unwrap();
            new.close().await.unwrap();
            let (new, found) = Log::open(&at, copy(2), &small).await.unwrap();
            assert!(found.damage.is_empty(), "{bytes}: {found:?}");
            expect_numbers(&new, 0..end.0 + 2, LEN).await;

            // The promoted log moves on as it is.
            let next = at.join("next");
            let manifest = new.manifest();
            let mut staging = open_staging(&next).await;
            pass(&new, &mut staging, &manifest, 4096).await;
            install(&mut staging, &next, 3, &manifest).await;
            staging.finish(&manifest, mark(), copy(3)).await.unwrap();
        }
    });
}
