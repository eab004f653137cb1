//! Producing and consuming on real processes.

#[path = "../support/client.rs"]
mod client;
#[path = "../../../storage/tests/common/small_disk.rs"]
mod small_disk;
#[path = "../support/mod.rs"]
mod support;

mod acks;
mod disk;
mod dispatch;
mod idle_partitions;
mod keys;
mod nodes;
mod parameters;
mod polls;
mod rate;
mod readers;
mod receipts;
mod records;
mod relocation;
mod retries;
mod settings;
mod shards;
mod truth;
mod watches;
