//! Takes records in: from a produce call to a durable place in a partition.
//!
//! `fast_path` appends a batch that fits one open partition of this shard. Batches whose keys all belong to this node
//! meet in `rounds`, which `keyed` appends. Every other batch goes
//! through `placement`, which appends to this node's partitions and passes the remaining records to
//! `ingress`. All paths check record times with `timestamps`, and `extras` admits headers and due times.
//! `placement::ordered` takes the records of an ordered topic to their owners instead.
//!
//! `ingress` writes to the shard's ingress WAL, or forwards to another node while this one is
//! leaving. `wals` opens and recovers the WALs and runs a `dispatcher` for each, which drains its
//! WAL to the partitions' owners.

mod dispatcher;
mod extras;
pub(crate) mod fast_path;
mod flush;
mod ingress;
pub(crate) mod keyed;
mod placement;
pub(crate) mod rounds;
mod timestamps;
pub(super) mod wals;

pub(super) use placement::store;
pub(crate) use placement::{Terms, produce};
