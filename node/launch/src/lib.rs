//! Starts and ends nodes as processes, for tests and benchmarks. Scripts use `scripts/cluster.sh`.
//!
//! No node outlives the process that started it, and every wait has a deadline. A method whose name
//! begins with `try_` returns its error. The others are for tests, and panic.

mod cluster;
pub mod http;
pub mod network;
mod node;
pub mod ports;
pub mod process;

pub use cluster::Cluster;
pub use node::Node;
use std::time::{Duration, Instant};

/// The deadline of one wait: far beyond what a busy machine needs.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// The pause between two looks at a state.
pub const LOOK_EVERY: Duration = Duration::from_millis(50);

fn poll<T>(pause: Duration, mut found: impl FnMut() -> Option<T>) -> Option<T> {
    let until = Instant::now() + PATIENCE;
    loop {
        let began = Instant::now();
        let value = found();
        if value.is_some() || began >= until {
            return value;
        }
        // A look that starts a command is expensive, and must leave the processor to the nodes half
        // of the time.
        std::thread::sleep(began.elapsed().clamp(pause, 5 * pause));
    }
}

/// Polls until `found` gives something, for [`PATIENCE`] at most.
#[track_caller]
pub fn wait_for<T>(condition: &str, found: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll(LOOK_EVERY, found) else {
        panic!("waited too long: {condition}")
    };
    value
}
