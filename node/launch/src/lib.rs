//! Starts and ends nodes as processes, for tests and benchmarks. Scripts use `scripts/cluster.sh`.
//!
//! No node outlives the process that started it, and every wait has a deadline. A method whose name
//! begins with `try_` returns its error. The others are for tests, and panic.

mod cluster;
pub mod http;
mod needs;
pub mod network;
mod node;
pub mod ports;
pub mod process;
mod running;

pub use cluster::Cluster;
pub use needs::Need;
pub use node::Node;
pub use running::check_nodes;
use std::time::{Duration, Instant};

/// Lets a node or a restore begin a data directory anywhere, as in a container. Earlier releases
/// ignore this variable, and would refuse the flag.
pub const ALLOW_VOLATILE_DISK: &str = "NARAD_ALLOW_VOLATILE_DISK";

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

/// Polls until `found` gives something, for [`PATIENCE`] at most, or until a node has failed.
#[track_caller]
pub fn wait_for<T>(condition: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let outcome = poll(LOOK_EVERY, || {
        // The check comes before the look, since the wait may be for that node's last words.
        let failure = check_nodes().err();
        found().map(Ok).or(failure.map(Err))
    });

    match outcome {
        Some(Ok(value)) => value,
        Some(Err(failure)) => panic!("gave up waiting: {condition}: {failure}"),
        None => panic!("waited too long: {condition}"),
    }
}
