//! Real nodes under faults of processes, links, disks and clocks. `node/docs/internals/chaos.md`
//! has the method.

#[path = "../support/mod.rs"]
mod support;

mod access;
mod audit;
mod breaches;
mod cases;
mod check;
mod copies;
mod damage;
mod deaths;
mod dedup;
mod disk;
mod episode;
mod extras;
mod found;
mod history;
mod identity;
mod job_control;
mod key_purges;
mod keys;
mod limits;
mod load;
mod machine;
mod operator;
mod order;
mod overload;
mod plan;
mod power;
mod producer;
mod redeliveries;
mod releases;
mod report;
mod retention;
mod rewind;
mod sandbox;
mod schedule;
mod setup;
mod sqs;
mod steps;
mod upkeep;
mod world;

/// The next records that are kept. Retention and damage leave gaps, which the checkers judge by
/// what is missing.
async fn next_kept<R: narad_wire::runtime::Runtime>(
    replay: &mut narad_wire::client::Replay<R>,
) -> Result<Option<narad_wire::client::ReplayBatch>, narad_wire::error::WireError> {
    loop {
        match replay.next().await {
            Err(error) if error.is_replay_gap() => {}
            result => return result,
        }
    }
}
