//! How the WAL is read, and what it keeps through checkpoints, compactions, failures and restarts.

use super::{Mutation, World, here};
use narad_core::dispatch::{DispatchEffect, DispatchInput, SendOutcome, WalDispatchMachine};
use narad_core::ids::WalSeq;
use std::collections::{BTreeMap, BTreeSet};

impl World {
    pub(super) fn end_read(&mut self, from: WalSeq) {
        let mut entries = Vec::from_iter(self.pending().filter(|summary| summary.seq >= from));

        let is_refill = from < self.read_end;
        if is_refill && self.off == Some(Mutation::RefillJumpsAhead) && self.rng.percent(20) {
            entries.retain(|summary| summary.seq >= self.read_end);
        }

        let max_count = 1 + self.rng.below(12);
        let exhausted = entries.len() <= max_count;
        entries.truncate(max_count);

        if let Some(last) = entries.last() {
            self.read_end = self.read_end.max(WalSeq(last.seq.0 + 1));
        }
        self.feed(DispatchInput::Read { entries, exhausted });
    }

    pub(super) fn save_frontier(&mut self) {
        let front = self.wal.keys().take_while(|seq| self.done.contains(seq));
        self.saved.extend(front);
    }

    pub(super) fn checkpoint(&mut self) {
        self.promised.extend(&self.done);

        match self.off {
            Some(Mutation::OnlyFrontierIsSaved) => self.save_frontier(),
            Some(Mutation::RerouteRaisesMark) => {
                let marks =
                    BTreeMap::from_iter(self.done.iter().map(|seq| (self.wal[seq].0.key, seq)));
                let is_below = |seq: &&WalSeq| Some(seq) <= marks.get(&self.wal[seq].0.key);
                self.saved.extend(self.wal.keys().filter(is_below));
            }
            _ => self.saved.extend(&self.done),
        }
    }

    /// Rewrites the entries from some sequence on. What it leaves out, no crash brings back.
    pub(super) fn compact(&mut self) {
        let from = WalSeq(self.rng.below(self.wal.len() + 1) as u64);

        match self.off {
            Some(Mutation::CompactionRenumbers) => {
                let waiting = self
                    .pending()
                    .filter(|summary| summary.seq >= from && !summary.pinned);
                for summary in Vec::from_iter(waiting) {
                    self.done.insert(summary.seq);
                    self.write(summary.key.partition, false, self.wal[&summary.seq].1);
                }
            }
            Some(Mutation::CompactionDropsOpenSends) => {
                for effect in &self.open {
                    if let DispatchEffect::Send { seqs, .. } = effect {
                        self.done.extend(seqs.iter().filter(|seq| **seq >= from));
                    }
                }
            }
            _ => {}
        }

        self.saved.extend(self.done.range(from..));
    }

    pub(super) fn stop_wal(&mut self) {
        self.is_wal_stopped = true;
        if self.off == Some(Mutation::StoppedWalSendsNothing) {
            self.feed(DispatchInput::Stop);
        }
    }

    /// The open sends may end at any time, also after the new dispatcher has begun.
    pub(super) fn recover_wal(&mut self) {
        self.inherited.extend(&self.done);

        let done = match self.off {
            Some(Mutation::RecoveryForgetsDone) => &self.saved,
            _ => &self.done,
        };
        self.open_wal(done.clone());
    }

    /// The owners respond to all open sends in time, and the disk works.
    pub(super) fn restart_in_order(&mut self) {
        self.feed(DispatchInput::Stop);

        let is_send = |effect: &mut _| matches!(effect, DispatchEffect::Send { .. });
        for effect in Vec::from_iter(self.open.extract_if(.., is_send)) {
            let DispatchEffect::Send { key, seqs, .. } = effect else {
                continue;
            };

            self.owners.append_batch(key.partition, &self.batch(&seqs));
            self.promised.extend(seqs);
            if self.off != Some(Mutation::StopAbandonsSends) {
                let end = SendOutcome::Appended;
                self.feed(DispatchInput::Sent { key, end });
            }
        }

        self.checkpoint();
        self.crash();
    }

    pub(super) fn crash(&mut self) {
        self.inherited.clear();
        self.open_wal(self.saved.clone());
    }

    /// Replaces the dispatcher by one whose WAL has these records as done.
    fn open_wal(&mut self, done: BTreeSet<WalSeq>) {
        for effect in std::mem::take(&mut self.open) {
            if let DispatchEffect::Send { key, seqs, .. } = effect {
                self.late.push((key.partition, self.batch(&seqs)));
            }
        }

        let recovered_end = match self.off {
            Some(Mutation::RestartForgetsDoubt) => WalSeq(1),
            _ => self.wal_end(),
        };
        self.read_end = WalSeq(1);
        self.done = done;
        self.is_wal_stopped = false;
        self.dispatcher = WalDispatchMachine::new(here(), self.state.clone(), recovered_end);
        self.suspect_at_random();
    }
}
