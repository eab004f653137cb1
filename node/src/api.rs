//! Everything that a client can ask of a node, with its rules. RPC and HTTP only translate to it.
//!
//! An [`Api`] is a capability: every call begins with [`Api::enter`], which asks whether its caller may. A change goes
//! through Raft, is audited, and is answered once it is applied on this node.

pub(crate) mod backup;
mod children;
pub(crate) mod gate;
mod login;
pub(crate) mod moves;
mod orders;
mod previews;
pub(crate) mod records;
mod topics;
mod upkeep;
pub(crate) mod users;

use crate::caller::Caller;
use crate::consumers::Router;
use crate::context::NodeContext;
use crate::faults::{self, refusal};
use crate::messages::ProposeError;
use crate::security::audit;
use crate::shard::Shard;
use crate::shard::limits::ANSWERS_OWED_MAX;
use gate::{Gate, Large, Permit};
use narad_core::access::Operation;
use narad_core::features::Feature;
use narad_core::ids::RaftIndex;
use narad_core::meta::{Command, Reply};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::rpc::Line;
use std::cell::Cell;
use std::rc::Rc;

/// One caller's way into the node. The sessions of a connection share its bounds.
#[derive(Clone)]
pub(crate) struct Api {
    router: Router,
    gate: Gate,
    /// Logins of the connection that failed or still run.
    attempts: Rc<Cell<u32>>,
    pub(crate) caller: Caller,
    /// Whether the connection stands, and how many bytes it is owed.
    pub(crate) line: Line,
}

/// What a call holds while it runs.
struct Turn {
    _call: Permit,
    _list: Option<Permit>,
}

impl Api {
    pub(crate) fn new(router: Router, caller: Caller, line: Line) -> Self {
        Self {
            router,
            gate: Gate::new(),
            attempts: Rc::default(),
            caller,
            line,
        }
    }

    pub(crate) fn shard(&self) -> &Rc<Shard> {
        &self.router.shard
    }

    pub(crate) fn ctx(&self) -> &NodeContext {
        &self.shard().ctx
    }

    /// Waits for the call's turn and checks that the caller may make it. `name` is its topic or user.
    async fn enter(&self, operation: Operation, name: &str) -> Result<Turn, WireFault> {
        let call = self.gate.enter().await?;
        if self.line.is_closing() {
            return Err(faults::shutting_down());
        }
        self.authorize(operation, name).await?;
        let list = match operation {
            Operation::Look => Some(self.gate.begin(Large::List, &self.line).await?),
            // Producers wait for it, so it does not queue behind lists. It is answered from memory.
            Operation::Locate => {
                self.line.room(ANSWERS_OWED_MAX).await;
                None
            }
            _ => None,
        };
        Ok(Turn {
            _call: call,
            _list: list,
        })
    }

    async fn authorize(&self, operation: Operation, name: &str) -> Result<(), WireFault> {
        if self.caller.is_granted(self.ctx(), operation, name) {
            return Ok(());
        }
        if self.caller.who.user().is_some() && self.caller.is_denied(self.ctx(), operation, name) {
            Box::pin(self.catch_up()).await?;
        }
        self.caller.check(self.ctx(), operation, name)
    }

    /// After a barrier the name may belong to another creator's topic.
    fn may_still_change(&self, name: &str) -> Result<(), WireFault> {
        self.caller.check(self.ctx(), Operation::ChangeTopic, name)
    }

    /// Comes before a refusal, since the user or grant may just have been made through another node.
    async fn catch_up(&self) -> Result<(), WireFault> {
        match crate::lookup::short_barrier(self.ctx()).await {
            Err(_) if !*self.ctx().confirmed.borrow() => Err(crate::faults::starting("all users")),
            _ => Ok(()),
        }
    }

    /// Audits an order that does not go through Raft.
    fn audit(&self, what: serde_json::Value) {
        audit::log(
            "change",
            &self.caller.who,
            self.caller.from,
            what,
            "ordered",
        );
    }

    /// Refuses what some member's release does not know.
    fn require(&self, feature: Feature) -> Result<(), WireFault> {
        if self.ctx().state().all_know(feature) {
            return Ok(());
        }
        Err(WireFault::new(
            ErrorCode::Unsupported,
            "not every member's release knows this",
        )
        .hint("upgrade them first; narad cluster members shows the versions"))
    }

    /// Proposes a command. It has a task of its own, so a caller who hangs up is audited too.
    async fn propose(&self, command: Command) -> Result<Reply, WireFault> {
        let (ctx, caller) = (self.shard().ctx.clone(), self.caller.clone());
        let proposed = crate::task::run("a change", async move {
            let what = serde_json::to_value(&command).unwrap_or_default();
            let proposed = ctx.propose(command).await;
            let outcome = match &proposed {
                Ok((_, Reply::Done { .. })) => "done",
                Ok(_) => "refused",
                Err(ProposeError::Unknown { .. }) => "unknown",
                Err(_) => "unavailable",
            };
            audit::log("change", &caller.who, caller.from, what, outcome);
            proposed
        });
        Ok(proposed
            .await
            .ok_or_else(|| faults::internal("a change", "its task ended early"))??
            .1)
    }

    /// Proposes a command. A refusal becomes a fault.
    async fn change(&self, command: Command) -> Result<RaftIndex, WireFault> {
        refusal::done(self.propose(command).await?)
    }
}
