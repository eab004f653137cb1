//! Real nodes under faults of processes, links, disks and clocks. `node/docs/chaos.md` has the method.

#[path = "../support/mod.rs"]
mod support;

mod audit;
mod cases;
mod check;
mod damage;
mod disk;
mod episode;
mod found;
mod history;
mod limits;
mod load;
mod machine;
mod network;
mod plan;
mod redeliveries;
mod report;
mod sandbox;
mod setup;
mod steps;
mod world;
