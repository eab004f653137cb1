//! A producer that goes on while a test does something to the cluster.

use crate::{numbered, producing};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Produces to `t` for as long as `work` takes; the lines that were acknowledged.
pub(crate) fn during(servers: &str, work: impl FnOnce()) -> Vec<String> {
    struct Stop(Arc<AtomicBool>);
    impl Drop for Stop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let stop = Stop(Arc::default());
    let (servers, stopped) = (servers.to_owned(), stop.0.clone());
    let producer = std::thread::spawn(move || {
        let mut acknowledged = Vec::new();
        for round in (0_u32..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            let lines = numbered(&format!("load-{round}"), 50);
            let ended = producing(&servers, &["produce", "t"], &lines).wait_with_output();
            if ended.unwrap().status.success() {
                acknowledged.extend(lines);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        acknowledged
    });
    work();
    drop(stop);
    let acknowledged = producer.join().unwrap();
    assert!(!acknowledged.is_empty());
    acknowledged
}
