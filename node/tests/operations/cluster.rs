//! Nodes and their machines: founding, membership, lost nodes, disks and the service manager.

pub(crate) mod addresses;
mod containers;
mod controller;
mod damaged_disks;
mod debian_package;
pub(crate) mod disk_kinds;
mod failed_partitions;
mod file_descriptors;
mod founding;
mod full_and_hung_disks;
mod identity;
mod late_network;
pub(crate) mod leaders;
mod logs;
mod long_outages;
mod lost_nodes;
mod membership;
mod pages;
mod raft_snapshots;
mod registration;
mod removed_node;
pub(crate) mod sick_peers;
mod systemd;
mod upgrades;
mod voters;
mod wal_errors;
mod wrong_cluster;
