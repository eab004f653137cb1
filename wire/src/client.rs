//! The Rust client: admin calls, a producer and a consumer that go to the owners directly, replay.
//!
//! Invariants: a client needs the address of one live node and discovers the others. Partition
//! moves are transparent: a request refused because of a move is retried at the new owner or at any
//! node. Records may be duplicated, but none is lost silently.
//!
//! Everything here runs on one thread of any executor ([`Runtime`](crate::runtime::Runtime)).
//!
//! ```no_run
//! use narad_wire::client::{Client, ConsumerOptions, ProducerOptions, Record};
//!
//! # async fn example() -> Result<(), narad_wire::error::WireError> {
//! let client = Client::new(vec!["127.0.0.1:7420".into()]);
//! let producer = client.producer("orders", ProducerOptions::default());
//! let receipt = producer.send(Record::new(b"two pizzas".to_vec()), None).await?;
//! println!("stored: {:?}", receipt.await?);
//!
//! let mut consumer = client.consumer("orders", ConsumerOptions::default());
//! let batch = consumer.next().await?;
//! consumer.ack(&batch).await;
//! consumer.close().await;
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! `wire/examples/work_queue.rs` is a whole program: produce, work, give back, replay.

mod admin;
mod altering;
mod attempts;
mod batch_order;
pub mod calls;
mod children;
mod consumer;
mod dedup_ids;
mod drained;
mod failover;
mod handle;
mod locator;
mod maintenance;
mod members;
mod model;
mod name;
mod owner_rotation;
mod previews;
mod probes;
mod producer;
mod queues;
mod records;
mod replayer;
mod schedules;
mod settings_check;
mod settling;
mod spreader;
mod suspects;
mod upgrades;
mod users;

pub use crate::credentials::Credentials;
pub use crate::view::{
    Attach, AttachedView, Bottleneck, CanStopView, CancelOutcome, ChildView, ConsumerView,
    ConsumersView, CopyTimesView, EvenOutView, Fact, FactKind, FoundJobs, FreezeSplitView,
    JobAction, JobSearch, JobState, JobView, JobsQuery, JobsView, KeyJobs, KeyPurgeView, KeysView,
    LoadView, LocationView, LossView, LostCopyView, LostPartitionView, MemberView, MembersView,
    MoveView, MovesView, NodeOutlookView, NodeView, PartitionView, PauseView, PlanStepView,
    PlanView, PurgeView, Schedule, ScheduleView, Settings, StopReasonView, TopicView, TouchView,
    Unreached,
};
pub use consumer::worker::{Failure, SlotGuard, Task, Topics, Worker, WorkerOptions, WorkerStats};
pub use consumer::{Consumer, ConsumerOptions, Settled};
pub use dedup_ids::random_dedup_id;
pub use handle::{Client, ClientOptions};
pub use maintenance::{Backup, BackupView, Trimmed};
pub use model::{Delivery, Lease, Produced, ReplayBatch, Replayed, Stored};
pub use name::{default_consumer_name, set_consumer_name};
pub use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId, WallMs};
pub use narad_core::record::{Extras, ExtrasRef, Record};
pub use producer::{Producer, ProducerOptions, Receipt};
pub use replayer::Replay;
pub use spreader::RoundRobinProducer;
pub use users::{AccessKey, NewSecret};
#[doc(hidden)]
pub use {
    drained::is_drained,
    settings_check::{differing_settings, release_needed_for},
    upgrades::{check_certificates, probe_before_stop},
};
