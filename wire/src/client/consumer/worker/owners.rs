//! Chooses the nodes that a worker calls, and reports those that it leaves.
//!
//! A worker *follows* the owner of its last records, so that its acks and next poll take no second
//! hop. It *visits* an owner that the polled node cannot reach. That owner names the first node in
//! turn, so the worker alternates between both sides of a split cluster.
//!
//! Invariants: a worker follows only after a refused ack or a visit, and waits for no connection to
//! do so. Behind a proxy it stays at the address that it was given.

use super::{Source, Worker};
use crate::client::calls::ConsumeResponse;
use crate::client::failover::CallKind;
use crate::runtime::Runtime;
use narad_core::ids::PartitionIndex;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A split counts as healed when the worker has made no visit for this long: many rounds of polls.
const SPLIT_MAX_AGE: Duration = Duration::from_secs(5);

impl<R: Runtime> Source<R> {
    /// Whether the worker alternates between nodes that cannot reach each other.
    pub(super) fn is_split(&self) -> bool {
        self.visited.get().is_some()
    }
}

impl<R: Runtime> Worker<R> {
    /// Also that of an owner which is marked dead. If it is only cut off, it still serves clients.
    pub(super) fn owner_address(
        &self,
        source: &Source<R>,
        partition: PartitionIndex,
    ) -> Option<Rc<str>> {
        let table = source.locator().cached_routing_table();
        let id = table.owner_ids.get(partition.0 as usize)?;
        let nodes = self.client.known_nodes();

        // A node that the client calls already may have another address than it advertises.
        let preferred = nodes.nth_failover_address(0);
        preferred
            .filter(|addr| nodes.node_at(addr) == Some(id))
            .or_else(|| nodes.address_of(id))
    }

    /// The address of a partition's owner, if the worker follows it and can call it at once.
    pub(super) fn owner_of(
        &self,
        source: &Source<R>,
        partition: PartitionIndex,
    ) -> Option<Rc<str>> {
        if !source.is_followed.get() {
            return None;
        }

        let addr = self.owner_address(source, partition)?;
        self.client
            .nodes()
            .is_ready(&addr, CallKind::Settle)
            .then_some(addr)
    }

    /// Takes what a poll's answer says about its node, and about the other owners.
    pub(super) fn note_poll(
        &self,
        source: &Source<R>,
        addr: &Rc<str>,
        answer: &mut ConsumeResponse,
    ) {
        if let Some(cause) = answer.trouble {
            self.client.nodes().suspect(addr, cause);
        }

        let owners = std::mem::take(&mut answer.unreached);
        if !owners.is_empty() {
            source.unreached.set(Some((addr.clone(), owners)));
        }
    }

    /// An owner that the last poll has missed, and that answers this worker.
    pub(super) async fn owner_to_visit(&self, source: &Source<R>) -> Option<Rc<str>> {
        let nodes = self.client.nodes();

        if let Some((polled, mut owners)) = source.unreached.take() {
            let first = rand::random_range(0..owners.len());
            owners.rotate_left(first);

            for id in owners {
                let addr = self.client.known_nodes().address_of(&id);
                let Some(addr) = addr else { continue };
                if !nodes.answers_now(&addr).await {
                    continue;
                }

                source.is_followed.set(true);
                if source.visited.replace(Some(Instant::now())).is_none() {
                    let polled = nodes.name(&polled);
                    (self.warn)(&format!(
                        "{polled} cannot reach {id}, so this worker polls both"
                    ));
                }
                return Some(addr);
            }
        }

        source
            .visited
            .update(|time| time.filter(|time| time.elapsed() < SPLIT_MAX_AGE));
        None
    }

    /// Warns once whenever the client leaves a node.
    pub(super) async fn report_suspects(&self) -> Infallible {
        let nodes = self.client.nodes();
        let mut reported: Vec<Rc<str>> = Vec::new();

        loop {
            reported.retain(|addr| nodes.cause(addr).is_some());
            for (addr, cause) in nodes.suspects() {
                let name = nodes.name(&addr);
                if reported.contains(&addr) || !nodes.has_stand_in(&addr) {
                    continue;
                }

                if reported.iter().all(|alias| nodes.name(alias) != name) {
                    (self.warn)(&format!("avoiding {name}: {}", cause.reason()));
                }
                reported.push(addr);
            }
            nodes.changed.notified().await;
        }
    }
}
