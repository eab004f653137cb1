//! How a copy of low priority shares the target's disk.

use super::{open_staging, pass, source};
use crate::common::*;
use futures::future::{Either, select};
use narad_core::ids::MoveId;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, Staging, WriteGate, WritePriority};
use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

/// Counts flushes of the disk below a directory.
struct Flushes(PathBuf, Rc<Cell<u64>>);

impl Probe for Flushes {
    fn after(&mut self, op: &Op<'_>) {
        let counts = matches!(op, Op::Sync { path } if *path == self.0);
        self.1.set(self.1.get() + u64::from(counts));
    }
}

/// Holds the copy lock, as another copy would, until the returned closure is called.
fn hold_lock(copy_lock: &Arc<Mutex<()>>) -> impl FnOnce() + use<> {
    let copy_lock = copy_lock.clone();
    let (taken, is_taken) = channel();
    let (end, ends) = channel();
    let other = std::thread::spawn(move || {
        let _guard = copy_lock.lock();
        taken.send(()).unwrap();
        ends.recv().unwrap();
    });
    is_taken.recv().unwrap();
    move || {
        end.send(()).unwrap();
        other.join().unwrap();
    }
}

/// Waits until the executor has made twenty passes with a write in flight.
async fn wait_held(gate: &WriteGate) {
    let mut passes = 0;
    until("a write is held", || {
        passes += u32::from(gate.in_flight_bytes() > 0);
        passes == 20
    })
    .await;
}

/// Other requests wait for a copy's queued and cached writes. At low priority a copy therefore
/// writes and flushes in pieces, and writes none while another copy of the node uses the disk.
#[test]
fn a_low_priority_copy_writes_in_pieces_under_the_copy_lock() {
    run("low-priority", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = Log::create(&a, copy(1), &options()).await.unwrap();
        for batch in 0..40 {
            let records = records(batch * 100, 100, 2_000);
            log.append(records, None).await.unwrap();
        }
        let manifest = log.manifest();
        let bytes: u64 = manifest.segments.iter().map(|s| s.durable_len).sum();

        let piece = 128 << 10;
        let copy_lock = Arc::default();
        let meter = Arc::default();
        let gate = WriteGate::new(piece, Arc::clone(&copy_lock), Arc::clone(&meter));

        let pieces = bytes / piece;
        for (priority, number, least, most) in [
            (WritePriority::Normal, 41, 0, 0),
            (WritePriority::Yielding, 42, 1, pieces),
            (WritePriority::Exclusive, 43, pieces, 2 * pieces + 8),
        ] {
            let options = options();
            let staging = Staging::open_or_create(&b, key(), MoveId(number), &options);
            let mut staging = staging.await.unwrap();
            let staged = staging.dir().to_path_buf();
            gate.set_priority(priority);
            staging.set_gate(Some(gate.clone()));
            let flushes = Rc::new(Cell::new(0));
            fault::set(Box::new(Flushes(staged.clone(), flushes.clone())));

            let end = hold_lock(&copy_lock);
            let mut copied = Box::pin(async {
                pass(&log, &mut staging, &manifest, 1 << 20).await;
                staging.sync().await.unwrap();
            });
            if priority == WritePriority::Exclusive {
                let write_is_held = std::pin::pin!(wait_held(&gate));
                let waits = select(copied.as_mut(), write_is_held).await;
                assert!(matches!(waits, Either::Right(_)), "the disk is another's");
                assert_eq!(flushes.get(), 0);
                end();
                copied.await;
            } else {
                copied.await;
                end();
            }
            fault::clear();

            assert_eq!(meter.take().bytes, bytes);
            assert!(
                (least..=most).contains(&flushes.get()),
                "{flushes:?} of {bytes}"
            );

            for segment in &manifest.segments {
                let path = log.segment_path(segment.id).unwrap();
                let copy = std::fs::read(staged.join(path.file_name().unwrap())).unwrap();
                let len = segment.durable_len as usize;
                assert!(copy[..len] == std::fs::read(path).unwrap()[..len]);
            }
            let names = std::fs::read_dir(staged).unwrap().count();
            assert!(names <= manifest.segments.len() + 1, "{names}");
        }
    });
}

/// Dropping a copy does not wait for the disk, and nothing is written afterwards.
#[test]
fn a_copy_that_is_dropped_while_it_waits_for_the_disk_writes_nothing_more() {
    run("low-priority-drop", |root| async move {
        let log = source(&root.join("a"), 500).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&root.join("b")).await;
        let staged = staging.dir().to_path_buf();

        let copy_lock = Arc::default();
        let gate = WriteGate::new(64 << 10, Arc::clone(&copy_lock), Arc::default());
        gate.set_priority(WritePriority::Exclusive);
        staging.set_gate(Some(gate.clone()));
        let idle_lock_users = Arc::strong_count(&copy_lock);

        let end = hold_lock(&copy_lock);
        {
            let copied = std::pin::pin!(pass(&log, &mut staging, &manifest, 1 << 20));
            select(copied, std::pin::pin!(wait_held(&gate))).await;
        }
        drop(staging);

        // The copy's tasks end when the executor next runs them.
        until("the writes end", || gate.in_flight_bytes() == 0).await;
        end();
        // The thread that waited for the lock drops its reference when it is done.
        let is_done = || Arc::strong_count(&copy_lock) == idle_lock_users;
        until("the thread is done", is_done).await;

        let path = log.segment_path(manifest.segments[0].id).unwrap();
        let copy = std::fs::read(staged.join(path.file_name().unwrap())).unwrap();
        assert!(copy.iter().all(|byte| *byte == 0), "{} bytes", copy.len());
    });
}
