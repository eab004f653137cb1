//! Producing and consuming on real processes.

#[path = "../support/client.rs"]
mod client;
#[path = "../../../storage/tests/common/small_disk.rs"]
mod small_disk;
#[path = "../support/mod.rs"]
mod support;

mod acks;
mod across_nodes;
mod across_shards;
mod connection_moves;
mod disk;
mod dispatch;
mod failed_writes;
mod idle_partitions;
mod invalid_parameters;
mod keyed_batches;
mod lateness;
mod lost_answers;
mod polls;
mod produce_and_consume;
mod rate;
mod reported_state;
mod retries;
mod settings;
mod slow_readers;
mod watches;

use narad_wire::build_view;
use narad_wire::client::Settings;

/// Settings with which no lease runs out, however long a test takes.
fn patient_topic() -> Settings {
    build_view!(Settings {
        visibility_ms: 600_000,
    })
}
