//! Storage on real files. The tests share one program because each program compiles the executor
//! again.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/fuzzing.rs"]
mod fuzzing;
#[path = "../common/small_disk.rs"]
mod small_disk;

mod acked;
mod compaction;
mod cursors;
mod extras;
mod faults;
mod fixtures;
mod freeze_cost;
mod full_disk;
mod fuzz;
mod fuzz_dirs;
mod indexes;
mod integrity;
mod journal;
mod large;
mod log;
mod long_copies;
mod missing_files;
mod model;
mod other_disks;
mod power;
mod power_moves;
mod promotion;
mod read_cost;
mod read_only;
mod read_progress;
mod readers;
mod recovery;
mod recovery_cost;
mod retention;
mod salvage;
mod segment_order;
mod shared_flush;
mod shared_saves;
mod slot_files;
mod staging;
mod verify;
mod wal;
mod wal_outages;
