//! What a target hears and keeps for a forced promotion, and the check of what it then promotes.
//!
//! Invariants: the checker learns from the source's answers and the disk's faults, never from the
//! worker's report.

use super::World;
use crate::action::How;
use crate::check::Check;
use crate::mutation::Mutation;
use narad_core::manifest::Manifest;
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput, SegmentByteRange};

/// The high-watermarks that a promotion at one node owes, as only the checker knows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Owed {
    /// That of the source's last answer in this move.
    heard: u64,
    /// That which was heard when the worker last paused. A crash forgets only later ones.
    heard_before_pause: u64,
    /// The end of the followed records that the source showed.
    followed: u64,
    /// That end when the worker last synced them before a pause.
    followed_before_pause: u64,
}

impl Owed {
    pub(super) fn follow_to(&mut self, hwm: u64) {
        self.followed = hwm;
    }

    /// A failing disk may lose staged records, and a copy that begins anew drops them.
    pub(super) fn lose_staged(&mut self) {
        self.followed = 0;
        self.followed_before_pause = 0;
    }

    pub(super) fn crash(&mut self) {
        self.heard = self.heard_before_pause;
        self.followed = self.followed_before_pause;
    }
}

impl World {
    /// Notes the high-watermark in an input of the worker.
    pub(super) fn note_heard(&mut self, n: usize, p: usize, input: &InboundMoveInput) {
        if let InboundMoveInput::SourceOpened { manifest, .. }
        | InboundMoveInput::Refreshed { manifest, .. }
        | InboundMoveInput::Steered { manifest, .. }
        | InboundMoveInput::Reported { manifest }
        | InboundMoveInput::Frozen { capture: manifest } = input
        {
            self.part(n, p).owed.heard = manifest.hwm.0;
        }
    }

    /// The manifest that the source would give beside a pass, if its high-watermark is news.
    pub(super) fn news_during_pass(&self, n: usize, p: usize) -> Option<Manifest> {
        let part = &self.nodes[n].parts[p];
        let pending = part.worker.as_ref()?.pending.as_ref()?;
        let is_pass = matches!(pending, InboundMoveEffect::CopyRanges { renew: None, .. });
        if !is_pass || !self.setup.allow.follow {
            return None;
        }

        let source = self.source_of(n, p, How::Ok)?;
        let has_news = self.served_to(source, n, p)?.hwm > part.owed.heard;
        has_news.then(|| self.manifest(source, p))?
    }

    pub(super) fn hear_during_pass(&mut self, n: usize, p: usize) {
        let Some(manifest) = self.news_during_pass(n, p) else {
            return;
        };

        let input = InboundMoveInput::Reported { manifest };
        if self.off(Mutation::PassReportIgnored) {
            self.note_heard(n, p, &input);
        } else {
            self.feed_worker(n, p, input);
        }
    }

    pub(super) fn save_report(&mut self, n: usize, p: usize) {
        let worker = self.nodes[n].parts[p].worker.as_ref();
        if let Some(report) = worker.and_then(|w| w.machine.source_report()).cloned() {
            self.part(n, p).told = Some(report);
        }
    }

    /// Makes the report and the staged records durable, as the mover does before it sleeps.
    pub(super) fn sync_before_pause(&mut self, n: usize, p: usize) {
        let part = &self.nodes[n].parts[p];
        let is_following = |worker: &super::Worker| worker.machine.is_following();
        let is_staged = part.staging.as_ref().is_some_and(|s| !s.installed);
        if !is_staged || part.worker.as_ref().is_some_and(is_following) {
            return;
        }

        let owed = &mut self.part(n, p).owed;
        owed.heard_before_pause = owed.heard;
        owed.followed_before_pause = owed.followed;

        if !self.off(Mutation::PauseKeepsOldReport) {
            self.save_report(n, p);
        }
        if !self.off(Mutation::PauseWithoutSync)
            && let Some(staging) = self.part(n, p).staging.as_mut().filter(|s| !s.failed)
        {
            staging.sync();
        }
    }

    /// Fetches the missing records of the last report if the source answers, and syncs.
    pub(super) fn prepare_install(
        &mut self,
        n: usize,
        p: usize,
        missing: &[SegmentByteRange],
        how: How,
    ) {
        if !missing.is_empty() && !self.off(Mutation::ReportedTailStays) {
            let (InboundMoveInput::Copied { staged, .. }
            | InboundMoveInput::CopyFailed { staged, .. }) = self.copy(n, p, missing, None, how)
            else {
                unreachable!("a preparation finds no full disk");
            };
            self.feed_worker(n, p, InboundMoveInput::Followed { staged });
        }

        self.save_report(n, p);
        if let Some(staging) = &mut self.part(n, p).staging {
            staging.sync();
        }
    }

    /// A promoted copy shows all that the target has heard of, and all that it has followed of what
    /// the source showed.
    pub(super) fn check_promotion(&mut self, n: usize, p: usize, capture: &Manifest) {
        let owed = self.nodes[n].parts[p].owed;
        let hwm = capture.hwm.0;

        let message = if hwm < owed.heard {
            format!(
                "p{p} is promoted at {hwm}, its target has heard of {}",
                owed.heard
            )
        } else if hwm < owed.followed {
            format!(
                "p{p} is promoted at {hwm}, its target has followed to {}",
                owed.followed
            )
        } else {
            return;
        };
        self.violate(Check::P3, message);
    }
}
