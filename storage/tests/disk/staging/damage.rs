//! A copy that differs from its source is refused, and the source's own damage moves with it.

use super::{bytes_of, mark, open_staging, pass, source, staged_len};
use crate::common::*;
use narad_core::ids::Offset;
use narad_storage::{Log, StageBuf, StageError, layout};

#[test]
fn a_copy_that_differs_is_never_finished() {
    run("stage-differs", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 200).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        pass(&log, &mut staging, &manifest, 1 << 20).await;

        for index in 0..manifest.segments.len() {
            let mut captures = [(); 4].map(|()| manifest.clone());
            captures[0].segments[index].digest ^= 1;
            captures[1].segments[index].durable_len += 512;
            let mut unknown = captures[2].segments.remove(index);
            unknown.id.epoch.0 += 1;
            captures[3].segments.insert(index + 1, unknown);

            for capture in captures {
                let refused = staging.finish(&capture, mark(), copy(2)).await;
                assert!(
                    matches!(refused, Err(StageError::Mismatch { .. })),
                    "{refused:?}"
                );
            }
        }

        let mut higher = manifest.clone();
        higher.hwm = Offset(201);
        let refused = staging.finish(&higher, mark(), copy(2)).await;
        assert!(
            matches!(refused, Err(StageError::Short { .. })),
            "{refused:?}"
        );

        let refused = staging.install(&b, copy(2)).await;
        assert!(
            matches!(refused, Err(StageError::OutOfOrder { .. })),
            "{refused:?}"
        );
        assert_eq!(layout::scan(&b).await.unwrap().copies, []);
    });
}

#[test]
fn bytes_changed_on_the_wire_are_refused_and_the_segment_goes_on() {
    run("stage-wire", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 100).await;
        let manifest = log.manifest();
        let s = manifest.segments[0];
        let mut staging = open_staging(&b).await;

        let good = bytes_of(&log, s.id, 0, 8192);
        staging
            .write(s.id, 0, StageBuf::copy_of(&good))
            .await
            .unwrap();

        let mut bad = bytes_of(&log, s.id, 8192, 16384);
        bad[3000] ^= 4;
        let refused = staging.write(s.id, 8192, StageBuf::copy_of(&bad)).await;
        assert!(
            matches!(refused, Err(StageError::BadBytes { .. })),
            "{refused:?}"
        );
        let at = staged_len(&staging, s.id);
        assert!(at <= 8192 && at > 0);

        let refused = staging
            .write(s.id, at + 512, StageBuf::copy_of(&good))
            .await;
        assert!(matches!(refused, Err(StageError::NotContiguous { .. })));

        pass(&log, &mut staging, &manifest, 8192).await;
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        expect_numbers(&new, 0..100, 400).await;
    });
}

#[test]
fn damage_that_the_source_has_moves_as_it_is() {
    run("stage-damage", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 120).await;
        let first = log.manifest().segments[0];
        let path = log.segment_path(first.id).unwrap();
        log.close().await.unwrap();
        patch(&path, 9000, &[0xee; 40]);

        // Without the list the segment is read again, as a scrub would, and has a new digest.
        std::fs::remove_file(path.with_file_name("segments.list")).unwrap();
        let (log, report) = Log::open(&a, copy(1), &options()).await.unwrap();
        assert_eq!(report.damage.len(), 1, "{report:?}");
        let (want, skipped) = read_all(&log).await;
        assert_eq!(skipped, 1);

        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        let s = manifest.segments[0];

        // Undeclared damage is refused every time, because the network may repeat a corruption.
        for _ in 0..3 {
            let at = staging
                .progress()
                .first()
                .map_or(0, |staged| staged.durable_len);
            let rest = bytes_of(&log, s.id, at, s.durable_len);
            let refused = staging.write(s.id, at, StageBuf::copy_of(&rest)).await;
            assert!(
                matches!(refused, Err(StageError::BadBytes { .. })),
                "{refused:?}"
            );
        }

        declare(&log, &mut staging, s.id).await;
        pass(&log, &mut staging, &manifest, 1 << 20).await;
        assert_eq!(staging.damaged_records(), 1);
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        assert_eq!(read_all(&new).await, (want, 1));
    });
}
