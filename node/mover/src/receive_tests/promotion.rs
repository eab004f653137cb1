//! What a copy keeps for a forced promotion.

use super::*;
use narad_core::moves::target::SourcePartitionReport;

/// The last high-watermark that the target's streams have named.
fn named_hwm(target: &Target) -> Option<Offset> {
    let mut events = target.events.take().into_iter();
    events.find_map(|event| match event {
        InboundMoveInput::HwmNamed { hwm } => Some(hwm),
        _ => None,
    })
}

#[test]
fn a_stream_names_no_hwm_beyond_the_staged_records() {
    with_source(5_000, |source, root| async move {
        let manifest = source.manifest();
        let mut staging = open_staging(&root).await;
        let mut target = Target::new();

        let mut part = ranges_of(&manifest, &[]);
        part.truncate(1);
        part[0].to = 100 * PAGE_BYTES;
        let copied = target.copy(&source.addr, &mut staging, &part, None).await;
        copied.expect("copied");
        let staged_end = staging.progress()[0].end;
        assert!(Offset(0) < staged_end && staged_end < manifest.hwm);
        assert_eq!(named_hwm(&target), Some(staged_end));
        source.server.stop();
    });
}

#[test]
fn what_a_dead_source_had_sent_is_staged_although_the_next_request_fails() {
    with_source(10, |source, root| async move {
        let report = source.manifest();
        let mut staging = open_staging(&root).await;
        let mut target = Target::new();
        let mut download = target.download(&source.addr, &ranges_of(&report, &[]), true, true);

        // With stripes of a page, every few records need a new request.
        let receiver = Receiver {
            stripe_bytes: PAGE_BYTES,
            ..target.receiver(None)
        };
        let reported = source.log.last_segment();
        let begun = receiver.run(&mut download, &mut staging, reported).await;
        begun.expect("begun");

        source.append(100).await;
        let log_bytes = source.manifest().total_bytes();
        while source.server.stats().sent_bytes < log_bytes {
            glommio::timer::sleep(Duration::from_millis(1)).await;
        }
        source.server.stop();

        let ended = receiver.run(&mut download, &mut staging, None).await;
        assert!(matches!(ended, Err(SegmentCopyError::Bulk(_))), "{ended:?}");
        assert_eq!(staging.progress()[0].end, source.log.hwm());
    });
}

#[test]
fn no_byte_becomes_durable_while_its_report_cannot() {
    with_source(100, |source, root| async move {
        let manifest = source.manifest();
        let ranges = ranges_of(&manifest, &[]);
        let report = SourcePartitionReport::new(MOVE, &manifest);
        let reports = Rc::new(SourceReports::new(&root, KEY, MOVE));
        reports.on_source_report(&report);

        let obstacle = root.join("moves");
        std::fs::write(&obstacle, "no directory").expect("written");
        let mut staging = open_with(&root, reports.clone()).await;
        let mut target = Target::new();
        let copied = target.copy(&source.addr, &mut staging, &ranges, None).await;
        copied.expect("copied");
        assert!(!staging.try_checkpoint());
        assert!(staging.sync().await.is_err());
        assert!(staging.keep(&[ranges[0].segment]).await.is_err());
        assert!(staging.prepare_install(&root, copy_id(2), 0).await.is_err());
        staging.close().await;

        std::fs::remove_file(&obstacle).expect("removed");
        let mut staging = open_with(&root, reports).await;
        assert_eq!(staging.progress(), []);
        let copied = target.copy(&source.addr, &mut staging, &ranges, None).await;
        copied.expect("copied");
        staging.sync().await.expect("synced");
        staging.close().await;

        let restarted = SourceReports::new(&root, KEY, MOVE);
        restarted.load().await;
        assert_eq!(restarted.saved(), Some(report));
        assert_eq!(open_staging(&root).await.progress()[0].end, manifest.hwm);
        source.server.stop();
    });
}
