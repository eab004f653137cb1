//! Decides whether the sender of a Raft message is the member that its id names.
//!
//! Ids and addresses are used again: a founder with an empty disk may have both from a member of
//! another cluster, and so may its fellow founders. The cluster's identity tells them apart, but a
//! new cluster has none until it has a leader.
//!
//! Invariants: while either side lacks the identity, a message is accepted only from the process at
//! the sender's known address, and only if neither side knows the other under another disk.

use crate::ids::{ClusterId, NodeIncarnation};
use core::fmt;
use serde::{Deserialize, Serialize};

/// What the clusters' identities say about a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderCluster {
    /// It is of this node's cluster.
    Same,
    /// It is of another cluster.
    Other,
    /// One side has no identity yet, so the receiver calls the sender back.
    Undecided,
}

impl SenderCluster {
    /// Compares the receiver's identity with the one that the sender names.
    pub fn compare(own: Option<ClusterId>, named: Option<ClusterId>) -> Self {
        match (own, named) {
            (Some(own), Some(named)) if own == named => Self::Same,
            (Some(_), Some(_)) => Self::Other,
            (None, _) | (_, None) => Self::Undecided,
        }
    }
}

/// What one of two nodes knows about the disks of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDisks {
    /// The disk that it runs on.
    pub own: u64,
    /// The disk that its metadata has under the other's id, if that has registered.
    pub other: Option<u64>,
}

/// The answer from the address that the receiver has for the sender's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallBackAnswer {
    /// The process that answers there.
    pub incarnation: NodeIncarnation,
    /// What that process knows about the disks of both.
    pub disks: KnownDisks,
}

/// Why a sender is not the member that its id names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderMismatch {
    /// Another process answers at that member's address.
    OtherProcess,
    /// The receiver knows that member under another disk.
    SenderHasOtherDisk,
    /// The sender means a former node with the receiver's id.
    ReceiverHasOtherDisk,
}

impl fmt::Display for SenderMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OtherProcess => "another process answers at that member's address",
            Self::SenderHasOtherDisk => "that member has another data directory",
            Self::ReceiverHasOtherDisk => "it knows the called node with another data directory",
        })
    }
}

impl CallBackAnswer {
    /// Checks the process `sender` against this answer. `disks` is what the receiver knows.
    ///
    /// # Errors
    /// [`SenderMismatch`].
    pub fn check_sender(
        &self,
        sender: NodeIncarnation,
        disks: KnownDisks,
    ) -> Result<(), SenderMismatch> {
        if self.incarnation != sender {
            return Err(SenderMismatch::OtherProcess);
        }

        if disks
            .other
            .is_some_and(|registered| registered != self.disks.own)
        {
            return Err(SenderMismatch::SenderHasOtherDisk);
        }
        if self
            .disks
            .other
            .is_some_and(|registered| registered != disks.own)
        {
            return Err(SenderMismatch::ReceiverHasOtherDisk);
        }
        Ok(())
    }
}
