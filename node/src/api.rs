//! Everything that a client can ask of a node, with its rules. RPC and HTTP only translate to it.
//!
//! A change goes through Raft and is answered once it is applied on this node.

mod children;
pub(crate) mod gate;
pub(crate) mod moves;
mod orders;
pub(crate) mod records;
mod topics;

use crate::consumers::Router;
use crate::context::NodeContext;
use crate::shard::shard::Shard;
use gate::Gate;
use narad_core::ids::RaftIndex;
use narad_core::meta::Command;
use narad_wire::error::WireFault;
use narad_wire::rpc::Line;
use std::rc::Rc;

/// One connection's way into the node.
pub(crate) struct Api {
    router: Router,
    gate: Gate,
    /// Whether the connection stands, and how many bytes it is owed.
    pub(crate) line: Line,
}

impl Api {
    pub(crate) fn new(router: Router) -> Self {
        Self {
            router,
            gate: Gate::new(),
            line: Line::default(),
        }
    }

    pub(crate) fn shard(&self) -> &Rc<Shard> {
        &self.router.shard
    }

    pub(crate) fn ctx(&self) -> &NodeContext {
        &self.shard().ctx
    }

    /// Proposes a command. A refusal becomes a fault.
    async fn change(&self, command: Command) -> Result<RaftIndex, WireFault> {
        crate::faults::refusal::done(self.ctx().propose(command).await?.1)
    }
}
