//! A file system becomes read-only under an open log, as ext4 does after an error.

use crate::common::*;
use crate::small_disk::mount;
use narad_storage::Log;

const LEN: usize = 900;

#[test]
fn closed_segments_are_read_meanwhile_and_the_first_append_afterwards_succeeds_as_root() {
    narad_launch::skip_without!(Root);
    run("read-only", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        while log.stats().segments < 2 {
            let next = records(log.end().0, 1, LEN);
            log.append(next, None).await.unwrap();
        }
        log.close().await.unwrap();
        let log = Log::open(&root, copy(1), &options()).await.unwrap().0;
        log.trim().await.unwrap();
        let end = log.end().0;

        let dir = log.dir().to_str().unwrap();
        let read_only = mount(&["--bind", "-o", "ro", dir], log.dir());
        assert!(log.persist_meta().await.is_err());
        expect_numbers(&log, 0..end, LEN).await;
        log.scrub(&log.sealed_segments(), u64::MAX).await.unwrap();

        drop(read_only);
        log.append(records(end, 1, LEN), None).await.unwrap();
    });
}
