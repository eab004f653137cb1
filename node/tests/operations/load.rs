//! Load that goes on while a test does something to the cluster.

use crate::{numbered, producing};
use std::process::{Child, Command, Stdio};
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
    let servers = servers.to_owned();
    let stopped = stop.0.clone();
    let producer = std::thread::spawn(move || {
        let mut acknowledged = Vec::new();
        for round in (0_u32..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            let lines = numbered(&format!("load-{round}"), 50);
            let ended = producing(&servers, &["produce", "t"], &lines).wait_with_output();
            if ended.unwrap().status.success() {
                acknowledged.extend(lines);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        acknowledged
    });
    work();
    drop(stop);
    let acknowledged = producer.join().unwrap();
    assert!(!acknowledged.is_empty());
    acknowledged
}

/// A running check on the topic `t`.
pub(crate) struct Check(Child);

impl Check {
    /// `command` is `narad-check` or `narad-bench check`, with its servers.
    pub(crate) fn start(command: &mut Command) -> Self {
        let child = command
            .args("--json --topic t --rate 8KiB/s --input docs".split(' '))
            .stdout(Stdio::piped())
            .spawn();
        Self(child.expect("the program is built by cargo test --workspace"))
    }

    /// Its report, in which no record is lost.
    pub(crate) fn end(mut self) -> serde_json::Value {
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(self.0.id().cast_signed()),
            nix::sys::signal::SIGTERM,
        )
        .unwrap();
        let report: serde_json::Value =
            serde_json::from_reader(self.0.stdout.take().unwrap()).unwrap();
        assert!(
            self.0.wait().unwrap().success() && report["lost"] == 0,
            "{report}"
        );
        report
    }
}

impl Drop for Check {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
