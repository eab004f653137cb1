//! The lease tables of a node: their opening, saving and closing, the standby and the handover.
//!
//! Invariants: whatever changes a table tells the ledger, and has J1 to J3 checked.
//! Without consumers there is nothing to save or to hand over, so those worlds have no more states
//! for it.

use super::World;
use crate::action::How;
use crate::check::Ledger;
use crate::delivery::{Rules, Standby, Table, both_clocks};
use crate::shared::Shared;
use narad_core::defaults::LEASE_HANDOVER_TIMEOUT_MS;
use narad_core::ids::Epoch;
use narad_core::leases::LeaseHandoverSource;
use narad_core::meta::Assignment;
use std::sync::Arc;

impl World {
    pub(super) fn ledger(&mut self, p: usize) -> &mut Ledger {
        &mut Arc::make_mut(&mut self.ledgers)[p]
    }

    /// The table of an epoch, be it open or kept for the handover.
    fn table(&mut self, n: usize, p: usize, epoch: Epoch) -> Option<&mut Shared<Table>> {
        let part = self.part(n, p);
        let open = part
            .source
            .as_mut()
            .filter(|open| open.side.partition_copy_id().epoch == epoch);
        open.map(|open| &mut open.table)
            .or(part.left.get_mut(&epoch))
    }

    /// Checks J1 to J3 at every node that has the partition open.
    pub(super) fn audit(&mut self, p: usize) {
        let is_deleted = |record| self.ghost.retained.contains(&record);
        let found = self.nodes.iter().find_map(|node| {
            let source = node.parts[p].source.as_ref()?;
            let epoch = source.side.partition_copy_id().epoch;
            let copy = node.parts[p].copies.get(&epoch)?;
            self.ledgers[p]
                .audit(epoch, &source.table, copy, is_deleted, self.now)
                .err()
        });
        if let Some(violation) = found {
            self.violate(violation.check, format!("p{p}: {}", violation.message));
        }
    }

    pub(super) fn open_table(&mut self, n: usize, p: usize, view: &Assignment) -> Shared<Table> {
        let nonce_seed = self.draw();
        let now = self.now;
        let rules = Rules::without(self.setup.mutation);
        let handover = match self.setup.allow.consume {
            true => LeaseHandoverSource::from_assignment(view),
            false => LeaseHandoverSource::Nothing,
        };
        let part = self.part(n, p);
        let standby = part
            .standby
            .take()
            .filter(|(of, _)| of.next() == view.epoch);
        let standby = standby.map(|(_, standby)| *standby);
        let copy = part
            .copies
            .get_mut(&view.epoch)
            .expect("it is being opened");
        let table = Table::open(
            copy,
            &handover,
            standby,
            nonce_seed,
            both_clocks(now),
            rules,
        );
        self.ledger(p).opened(view.epoch, &table, now);
        table.into()
    }

    /// Saves at most so many updates of an open table.
    pub(super) fn save(&mut self, n: usize, p: usize, updates: usize) {
        let now = self.now;
        let open = self.nodes[n].parts[p].source.as_ref();
        if !self.setup.allow.consume || open.is_none_or(|open| open.failed) {
            return;
        }
        let part = self.part(n, p);
        let source = part.source.as_mut().expect("looked at above");
        let epoch = source.side.partition_copy_id().epoch;
        if let Some(copy) = part.copies.get_mut(&epoch)
            && source.table.save(copy, updates, both_clocks(now))
        {
            self.ledger(p).saved(epoch);
        }
    }

    /// Closes an open copy without a save. Its table is kept if the next owner may ask for it.
    pub(super) fn close_source_copy(&mut self, n: usize, p: usize) {
        let Some(mut source) = self.part(n, p).source.take() else {
            return;
        };
        let epoch = source.side.partition_copy_id().epoch;
        let now = self.now;
        let has_ended = self.view_of(n, p).is_some_and(|view| view.epoch > epoch);
        if has_ended && self.setup.allow.consume {
            source.table.leases.close();
            self.part(n, p).left.insert(epoch, source.table);
        } else {
            self.ledger(p).stopped(epoch, now);
        }
    }

    /// Brings the standby at `n` up to date, if `from` has a session with it.
    pub(super) fn follow_leases(&mut self, n: usize, p: usize, from: usize, how: How) {
        let open = self.nodes[from].parts[p].source.as_ref();
        let open = open.filter(|open| open.side.copy_session_move_id() == Some(self.move_of(n, p)));
        let Some(epoch) = open
            .map(|open| open.side.partition_copy_id().epoch)
            .filter(|_| self.setup.allow.consume)
        else {
            return;
        };

        let old = self.part(n, p).standby.take();
        let nonce_seed = self.draw();
        let now = self.now;
        let rules = Rules::without(self.setup.mutation);
        let source = self.table(from, p, epoch).expect("it is open");
        let mut standby = Standby::of(source, old.map(|(_, old)| *old), nonce_seed, rules);

        loop {
            let call = standby.stream.next_request(false);
            let update = source.answer(call, now).filter(|_| how != How::NoReply);
            if !update.is_some_and(|update| standby.answered(call, &update, now) && update.more) {
                break;
            }
        }

        self.part(n, p).standby = Some((epoch, standby.into()));
    }

    /// The oldest epoch whose table at `n` awaits its handover. It may have been closed meanwhile.
    pub fn epoch_awaiting_handover(&self, n: usize, p: usize) -> Option<Epoch> {
        let part = &self.nodes[n].parts[p];
        let open = part
            .source
            .iter()
            .map(|open| (open.side.partition_copy_id().epoch, &open.table));
        let mut tables = part
            .left
            .iter()
            .map(|(epoch, table)| (*epoch, table))
            .chain(open);
        tables.find_map(|(epoch, table)| table.pending_handover.as_ref().map(|_| epoch))
    }

    /// One call of a handover. Returns whether it was answered.
    pub(super) fn take_over(&mut self, n: usize, p: usize, how: How) -> bool {
        let Some(epoch) = self.epoch_awaiting_handover(n, p) else {
            return false;
        };

        let now = self.now;
        let before = Epoch(epoch.0 - 1);
        let holds = |from: &usize| self.nodes[*from].parts[p].copies.contains_key(&before);
        let from = (0..self.nodes.len()).find(holds);
        let is_silent = from.is_some_and(|from| !self.reach(n, from));

        let pending = self
            .table(n, p, epoch)
            .and_then(|table| table.pending_handover.as_mut());
        let pending = pending.expect("looked at above");
        let call = pending.stream.next_request(true);
        let answered_at = pending.answered_at;

        let source = from
            .filter(|_| !is_silent)
            .and_then(|from| self.table(from, p, before));
        let is_refused = source.is_none() && !is_silent;
        let update = source.and_then(|source| source.answer(call, now));
        let update = update.filter(|_| how == How::Ok);

        let table = self.table(n, p, epoch).expect("looked at above");
        if let Some(update) = &update {
            if table.take_over(call, update, now) && table.pending_handover.is_none() {
                self.ledger(p).handed_over(epoch);
                self.count.handovers += 1;
            }
        } else if is_refused || now.since(answered_at) >= LEASE_HANDOVER_TIMEOUT_MS {
            table.give_up(now);
            self.ledger(p).lost(epoch, now);
            self.count.unanswered += 1;
        }

        self.audit(p);
        update.is_some()
    }

    /// Calls for as long as there are answers.
    pub(super) fn finish_handover(&mut self, n: usize, p: usize) {
        while self.violation.is_none() && self.take_over(n, p, How::Ok) {}
    }
}
