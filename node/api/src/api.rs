//! Every call that a client can make, with its rules. RPC and HTTP only translate to these calls.
//!
//! A [`Session`] is a capability, and an [`Api`] is one call on it. Every call begins with
//! [`Api::enter`], which authorises its caller and waits for room in the memory budget.
//! A change goes through Raft, is audited, and is answered once it is applied on this node.

mod alter;
pub(crate) mod attributes;
pub(crate) mod backup;
mod cancel;
mod children;
mod cluster_commands;
mod copy_warnings;
pub(crate) mod disk_wait;
pub(crate) mod gate;
pub(crate) mod jobs;
mod key_listing;
pub(crate) mod keys;
mod lasting_access;
mod lease_holders;
mod login;
mod loss_guard;
mod move_retry;
pub(crate) mod moves;
mod previews;
pub(crate) mod privacy;
pub(crate) mod purge;
mod queues;
pub(crate) mod records;
pub(crate) mod redrive;
pub(crate) mod relocation;
mod replay;
pub(crate) mod response_memory;
mod roster;
pub(crate) mod schedules;
pub(crate) mod topics;
mod trim;
mod upgrades;
pub(crate) mod upkeep;
pub(crate) mod users;
pub(crate) mod whole_batch;

use crate::limits::{CONNECTION_UNSENT_MAX_BYTES, LIST_RESPONSE_ITEM_BYTES};
use futures::future::select;
use gate::{CallAdmissionPermit, CallLimiter, LargeResponseKind};
use narad_base::caller::Caller;
use narad_base::context::NodeContext;
use narad_base::faults::{self, refusal};
use narad_base::memory::ConnectionMemorySlot;
use narad_base::messages::ProposeError;
use narad_base::security::audit;
use narad_core::access::Operation;
use narad_core::budget::MEMORY_PER_CONNECTION_BYTES;
use narad_core::ids::RaftIndex;
use narad_core::meta::{Command, Reply};
use narad_shard::Shard;
use narad_shard::consumers::ConsumeRouter;
use narad_shard::consumers::receipts::Receipts;
use narad_wire::error::WireFault;
use narad_wire::rpc::ConnectionState;
use response_memory::ResponseMemory;
use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::pin::pin;
use std::rc::{Rc, Weak};

/// What all connections of one shard share.
#[derive(Clone)]
pub(crate) struct Frontend {
    pub(crate) router: ConsumeRouter,
    pub(crate) hosts: relocation::Hosts,
}

/// One caller's handle on the node. The sessions of a connection share its call and memory limits.
#[derive(Clone)]
pub(crate) struct Session {
    frontend: Frontend,
    placement: Rc<relocation::Placement>,
    gate: CallLimiter,
    lanes: Rc<disk_wait::Lanes>,
    /// Logins of the connection that failed or still run.
    attempts: Rc<Cell<u32>>,
    /// The connection's sessions that were sent as capabilities.
    sessions: Rc<RefCell<Vec<Weak<Self>>>>,
    pub(crate) receipts: Rc<Receipts>,
    pub(crate) caller: Caller,
    /// The connection's state: whether it is open, and its unwritten answer bytes.
    pub(crate) connection: ConnectionState,
    pub(crate) memory_slot: Rc<ConnectionMemorySlot>,
}

/// One call of a session. A clone is the same call.
#[derive(Clone)]
pub(crate) struct Api {
    session: Rc<Session>,
    pub(crate) response_memory: ResponseMemory,
}

impl Deref for Api {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

/// The permits that a call holds while it runs.
struct CallPermits {
    _call: CallAdmissionPermit,
    _list: Option<CallAdmissionPermit>,
}

impl Session {
    pub(crate) fn new(
        frontend: Frontend,
        caller: Caller,
        memory_slot: Rc<ConnectionMemorySlot>,
    ) -> Self {
        Self {
            frontend,
            placement: Rc::default(),
            gate: CallLimiter::new(),
            lanes: Rc::default(),
            attempts: Rc::default(),
            sessions: Rc::default(),
            receipts: Receipts::new(memory_slot.connection.clone()),
            caller,
            connection: memory_slot.connection.clone(),
            memory_slot,
        }
    }

    pub(crate) fn shard(&self) -> &Rc<Shard> {
        &self.frontend.router.shard
    }

    pub(crate) fn ctx(&self) -> &NodeContext {
        &self.shard().ctx
    }

    /// Begins a call. Its memory is reserved until the result is dropped.
    pub(crate) fn begin_call(self: Rc<Self>) -> Api {
        self.continue_call(ResponseMemory::default())
    }

    /// Goes on with a request that has begun before its session was known.
    pub(crate) const fn continue_call(self: Rc<Self>, response_memory: ResponseMemory) -> Api {
        Api {
            session: self,
            response_memory,
        }
    }
}

impl Api {
    /// Waits for the call's permits and authorises the caller. `name` is the call's topic or user.
    async fn enter(&self, operation: Operation, name: &str) -> Result<CallPermits, WireFault> {
        self.memory_slot.credit.charge_for_call();
        let memory = &self.response_memory;
        let call_permit = memory
            .release_if_waiting(self.gate.acquire_call_permit())
            .await?;
        if self.connection.is_closing() {
            return Err(faults::shutting_down());
        }

        self.authorize(operation, name).await?;
        if operation != Operation::Greet {
            self.admit()?;
        }
        faults::check_name_length(name)?;

        // Even a small response waits if this connection has many unread ones. The user's other
        // connections are unaffected.
        if self.connection.unsent_bytes() > MEMORY_PER_CONNECTION_BYTES {
            Box::pin(self.wait_for_unread_responses()).await;
        }

        let list_permit = match operation {
            Operation::Look => Some(
                self.reserve_response_memory(LargeResponseKind::List)
                    .await?,
            ),
            // Producers wait for this call, so it does not queue behind listing requests. It is
            // answered from memory.
            Operation::Locate => {
                let capacity = self
                    .connection
                    .wait_for_write_capacity(CONNECTION_UNSENT_MAX_BYTES);
                memory.release_if_waiting(capacity).await;
                None
            }
            _ => None,
        };

        Ok(CallPermits {
            _call: call_permit,
            _list: list_permit,
        })
    }

    /// Waits until there is room for responses, or the client has read its own. Room alone may
    /// never come: it can take a `Finish` that is not read while waiting produces fill the memory
    /// for requests.
    async fn wait_for_unread_responses(&self) {
        let room = self.response_memory.wait_for_room(&self.connection);
        let read = self
            .connection
            .wait_for_write_capacity(MEMORY_PER_CONNECTION_BYTES);
        select(pin!(room), pin!(read)).await;
    }

    /// Waits for the connection's turn to build a large response, and then for its memory.
    async fn reserve_response_memory(
        &self,
        kind: LargeResponseKind,
    ) -> Result<CallAdmissionPermit, WireFault> {
        let permit = self.gate.acquire_response_permit(kind, &self.connection);
        let permit = self.response_memory.release_if_waiting(permit).await?;
        self.reserve_bytes(kind.reserved_bytes()).await;
        Ok(permit)
    }

    /// Makes the call hold at least `bytes` for its response.
    async fn reserve_bytes(&self, bytes: u64) {
        self.response_memory.reserve(&self.connection, bytes).await;
    }

    /// Makes the call hold the memory for a response that lists so many topics, partitions or the
    /// like.
    async fn reserve_list_items(&self, item_count: usize) {
        self.reserve_bytes(item_count as u64 * LIST_RESPONSE_ITEM_BYTES)
            .await;
    }

    /// Ensures that the connection is charged to a memory account. Its user may have been created
    /// after it connected.
    fn admit(&self) -> Result<(), WireFault> {
        if self.memory_slot.is_admitted() {
            return Ok(());
        }
        self.shard()
            .memory
            .charge_connection_to_caller(self.ctx(), &self.memory_slot, &self.caller)
    }

    /// Refuses what [`Self::enter`] will refuse, before a request's body is read.
    pub(crate) async fn authorize_before_reading_body(
        &self,
        operation: Operation,
        name: &str,
    ) -> Result<(), WireFault> {
        if self.caller.is_denied(self.ctx(), operation, name) {
            self.authorize(operation, name).await?;
        }
        self.admit()
    }

    async fn authorize(&self, mut operation: Operation, name: &str) -> Result<(), WireFault> {
        // The refusal is the same whether or not the topic exists.
        if matches!(operation, Operation::Look | Operation::Locate)
            && !name.is_empty()
            && !self.may_see_topic(name)
        {
            Box::pin(self.catch_up()).await?;
            if !self.may_see_topic(name) {
                operation = Operation::Consume;
            }
        }
        if self.caller.is_granted(self.ctx(), operation, name) {
            return Ok(());
        }
        if self.caller.who.user().is_some() && self.caller.is_denied(self.ctx(), operation, name) {
            Box::pin(self.catch_up()).await?;
        }
        self.caller.authorize(self.ctx(), operation, name)
    }

    /// Authorises a change again after a Raft read barrier, because the name may then belong to
    /// another creator's topic.
    fn may_still_change(&self, name: &str) -> Result<(), WireFault> {
        self.caller
            .authorize(self.ctx(), Operation::ChangeTopic, name)
    }

    /// Updates the metadata before a refusal, because the user or grant may just have been created
    /// through another node. Returns whether a leader has confirmed the metadata.
    async fn catch_up(&self) -> Result<bool, WireFault> {
        match narad_base::lookup::read_barrier_with_timeout(self.ctx()).await {
            Err(_) if !*self.ctx().confirmed.borrow() => {
                Err(narad_base::faults::node_starting("all users"))
            }
            barrier => Ok(barrier.is_ok()),
        }
    }

    /// Writes an audit line for an operator command that does not go through Raft.
    fn audit(&self, details: serde_json::Value) {
        audit::log_event(
            "change",
            &self.caller.who,
            self.caller.from,
            details,
            "ordered",
        );
    }

    /// Proposes a caller's command, after finalising the upgrade if the command needs that.
    async fn propose(&self, command: Command) -> Result<Reply, WireFault> {
        match Box::pin(self.finalize_for(&command)).await? {
            Some(refusal) => Ok(Reply::Refused { refusal }),
            None => self.propose_audited(command).await,
        }
    }

    /// Proposes a command in a task of its own, so that it is audited even if the caller hangs up.
    async fn propose_audited(&self, command: Command) -> Result<Reply, WireFault> {
        let ctx = self.shard().ctx.clone();
        let caller = self.caller.clone();
        let details = audit::describe_command(&command, &ctx.applied_metadata());
        let command = self.with_partition_quota(command);
        let proposed = narad_base::task::spawn_detached_and_wait("a change", async move {
            let proposed = ctx.propose_metadata_command(command).await;
            let outcome = match &proposed {
                Ok((_, Reply::Done { .. })) => "done",
                Ok(_) => "refused",
                Err(ProposeError::Unknown { .. }) => "unknown",
                Err(_) => "unavailable",
            };
            audit::log_event("change", &caller.who, caller.from, details, outcome);
            proposed
        });
        Ok(proposed
            .await
            .ok_or_else(|| faults::internal("a change", "its task ended early"))??
            .1)
    }

    /// Proposes a Raft command, and turns a refusal into an error for the client.
    async fn change(&self, command: Command) -> Result<RaftIndex, WireFault> {
        self.done(self.propose(command).await?)
    }

    /// The Raft log index of a command that took effect, or its refusal as this caller may see it.
    fn done(&self, reply: Reply) -> Result<RaftIndex, WireFault> {
        refusal::applied_index_or_fault(reply).map_err(|fault| self.redact_refusal(fault))
    }
}
