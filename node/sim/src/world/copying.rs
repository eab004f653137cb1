//! Sessions and copies: the target's operations on its staging and its calls to the source.
//!
//! Invariants: a call that got no answer is "unreachable", never a refusal; what is
//! copied in the freeze is durable only once it is finished; an install replaces nothing.

use super::World;
use super::target::failed;
use crate::action::How;
use crate::check::Check;
use crate::disk::{Copy, Staging, len};
use crate::mutation::Mutation;
use crate::world::LateCall;
use narad_core::ids::{Epoch, HandoffId, MoveId};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput, SegmentByteRange};
use narad_core::moves::{MoveSourceEffect, MoveSourceInput};

fn unreachable() -> InboundMoveInput {
    InboundMoveInput::SourceUnreachable { why: "cut".into() }
}

fn at(offset: u64) -> usize {
    usize::try_from(offset).expect("small")
}

impl World {
    pub(super) fn move_of(&self, n: usize, p: usize) -> MoveId {
        let worker = self.nodes[n].parts[p].worker.as_ref();
        worker.expect("asked for by a worker").machine.move_id()
    }

    /// The owner that the move is from, if a call gets through.
    pub(super) fn source_of(&self, n: usize, p: usize, how: How) -> Option<usize> {
        let worker = self.nodes[n].parts[p].worker.as_ref()?;
        let source = self.index_of(worker.machine.source_node());
        (source != n && how != How::Lost && self.reach(n, source)).then_some(source)
    }

    pub(crate) fn check_local(&self, n: usize, p: usize) -> InboundMoveInput {
        match self.nodes[n].parts[p].copies.keys().next() {
            Some(epoch) if !self.off(Mutation::R1) => InboundMoveInput::LocalOccupied {
                copy: self.copy_id(p, *epoch),
            },
            _ => InboundMoveInput::LocalClear,
        }
    }

    pub(crate) fn open_staging(&mut self, n: usize, p: usize) -> InboundMoveInput {
        self.rescue_orphan(n, p, Mutation::AdoptionBeforeSalvage);

        let move_id = self.move_of(n, p);
        let part = self.part(n, p);
        let staging = part.staging.get_or_insert_default();
        staging.move_id = move_id;
        if std::mem::take(&mut staging.failed) {
            staging.segments = staging.durable.clone();
        }
        self.staging_ready(n, p)
    }

    fn staging_ready(&self, n: usize, p: usize) -> InboundMoveInput {
        let move_id = self.move_of(n, p);
        let part = &self.nodes[n].parts[p];
        let segments = part.staging.as_ref().map(|s| &s.segments);
        let mut told = part.told.clone();
        if self.off(Mutation::R12)
            && let Some(told) = &mut told
        {
            told.move_id = move_id;
        }
        InboundMoveInput::StagingReady {
            staged: segments.map_or_else(Vec::new, |s| {
                s.states(self.setup.record_bytes, self.off(Mutation::R4))
            }),
            report: told.filter(|told| told.move_id == move_id),
        }
    }

    pub(crate) fn start_over(&mut self, n: usize, p: usize, keep: bool) -> InboundMoveInput {
        let move_id = self.move_of(n, p);
        let part = self.part(n, p);
        part.told = None;
        part.owed.lose_staged();
        let old = part.staging.replace(Staging {
            move_id,
            ..Staging::default()
        });
        if keep {
            part.aside.extend(old);
        }
        self.staging_ready(n, p)
    }

    pub(crate) fn trim(&mut self, n: usize, p: usize, keep: &[SegmentId]) -> InboundMoveInput {
        let kept = |base: u64| keep.iter().any(|id| id.base.0 == base);
        if let Some(staging) = &mut self.part(n, p).staging {
            staging.segments.0.retain(|(base, _)| kept(*base));
            staging.durable.0.retain(|(base, _)| kept(*base));
        }
        self.staging_ready(n, p)
    }

    /// As a refresh, with the source's own clock over the steering.
    pub(crate) fn ask_steering(
        &mut self,
        n: usize,
        p: usize,
        steer: narad_core::moves::Steer,
        how: How,
    ) -> InboundMoveInput {
        let answer = self.ask_source(n, p, false, how);
        let now = self.now;
        let InboundMoveInput::Refreshed {
            manifest,
            write_bytes_per_s,
        } = answer.clone()
        else {
            return answer;
        };
        let Some(from) = self.source_of(n, p, how) else {
            return answer;
        };

        let source = self.part(from, p).source.as_mut().expect("it has answered");
        source.steering.note_steerable_record();
        source.steering.start(now, steer);
        source
            .steering
            .active_at(now)
            .map_or(answer, |_| InboundMoveInput::Steered {
                manifest,
                write_bytes_per_s,
            })
    }

    pub(crate) fn ask_source(
        &mut self,
        n: usize,
        p: usize,
        open: bool,
        how: How,
    ) -> InboundMoveInput {
        let move_id = self.move_of(n, p);
        let input = if open {
            let worker = self.nodes[n].parts[p].worker.as_ref();
            MoveSourceInput::OpenSession {
                epoch: worker.expect("asks").machine.source_epoch(),
                move_id,
                target: self.nodes[n].id.clone(),
            }
        } else {
            MoveSourceInput::Refresh { move_id }
        };

        let Some(source) = self.source_of(n, p, how) else {
            return unreachable();
        };
        if how == How::Twice {
            self.calls.push(LateCall {
                n: source,
                p,
                input: input.clone(),
            });
        }

        if !open {
            self.follow_leases(n, p, source, how);
        } else if self.served_to(source, n, p).is_none() {
            self.feed_worker(n, p, InboundMoveInput::SessionChanged);
        }
        let answer = self.feed_source(source, p, input);
        if how == How::NoReply {
            return unreachable();
        } else if open {
            self.follow_leases(n, p, source, how);
        }

        match answer {
            Some(MoveSourceEffect::AnswerManifest { .. }) => match self.manifest(source, p) {
                Some(manifest) => {
                    self.ghost().told.insert(p, manifest.hwm.0);
                    self.told_so(n, p, manifest, open)
                }
                None => unreachable(),
            },
            Some(MoveSourceEffect::AnswerRefused(refusal)) => {
                InboundMoveInput::SourceRefused(refusal)
            }
            _ => unreachable(),
        }
    }

    fn told_so(&self, n: usize, p: usize, mut manifest: Manifest, open: bool) -> InboundMoveInput {
        if self.off(Mutation::PromoteWithoutGate) {
            let staging = self.nodes[n].parts[p].staging.as_ref();
            let staged = staging.map_or(0, |s| s.segments.end(0));
            manifest.hwm.0 = manifest.hwm.0.min(staged);
        }
        let write_bytes_per_s = if self.setup.allow.follow { 1 << 20 } else { 0 };
        if open {
            InboundMoveInput::SourceOpened {
                manifest,
                write_bytes_per_s,
            }
        } else {
            InboundMoveInput::Refreshed {
                manifest,
                write_bytes_per_s,
            }
        }
    }

    /// The source's open copy, if the bulk channel serves this session.
    pub(super) fn served_to(&self, source: usize, n: usize, p: usize) -> Option<&Copy> {
        let part = &self.nodes[source].parts[p];
        let side = &part.source.as_ref()?.side;
        if side.copy_session_move_id() != Some(self.move_of(n, p)) {
            return None;
        }
        part.copies.get(&side.partition_copy_id().epoch)
    }

    /// Gives the tail to a worker that has got its capture, so that its drain needs the source no
    /// more.
    pub(super) fn carry_tail(&mut self, source: usize, n: usize, p: usize) {
        let pending = self.nodes[n].parts[p]
            .worker
            .as_ref()
            .and_then(|worker| worker.pending.as_ref());
        if matches!(
            pending,
            Some(InboundMoveEffect::CopyRanges { renew: Some(_), .. })
        ) {
            let tail = self
                .served_to(source, n, p)
                .and_then(|copy| copy.segments.0.last().cloned());
            self.part(n, p).worker.as_mut().expect("it drains").tail = tail;
        }
    }

    pub(crate) fn check_prefixes(
        &mut self,
        n: usize,
        p: usize,
        staged: &[SegmentState],
        how: How,
    ) -> InboundMoveInput {
        let source = self.source_of(n, p, how);
        let Some(copy) = source.and_then(|source| self.served_to(source, n, p)) else {
            return unreachable();
        };
        let unit = self.setup.record_bytes;
        let blind = self.off(Mutation::R4);
        InboundMoveInput::PrefixesChecked {
            matching: staged
                .iter()
                .filter(|state| copy.segments.has_prefix(state, unit, blind))
                .map(|state| state.id)
                .collect(),
        }
    }

    pub(crate) fn copy(
        &mut self,
        n: usize,
        p: usize,
        ranges: &[SegmentByteRange],
        renew: Option<HandoffId>,
        mut how: How,
    ) -> InboundMoveInput {
        self.save_report(n, p);

        let worker = self.part(n, p).worker.as_mut();
        // `Lost` stands for a tail that was too long to come with the capture.
        let mut tail = worker
            .and_then(|worker| worker.tail.take())
            .filter(|_| renew.is_some() && how != How::Lost);
        if let Some((_, records)) = &mut tail
            && how == How::Corrupt
            && self.off(Mutation::TailNotVerified)
        {
            records.fill(0xbad);
            how = How::Ok;
        }

        let source = self.source_of(n, p, how);
        if let (Some(handoff_id), Some(source)) = (renew, source) {
            self.feed_source(source, p, MoveSourceInput::RenewFreeze { handoff_id });
        }
        let from = source.and_then(|source| self.served_to(source, n, p));
        let unit = self.setup.record_bytes;

        let mut copied = Vec::new();
        let mut whole = (from.is_some() || tail.is_some()) && matches!(how, How::Ok | How::Twice);
        for (count, range) in ranges.iter().enumerate() {
            let held = from.and_then(|copy| copy.segments.segment(range.segment.base.0));
            let carried = tail.as_ref().filter(|tail| tail.0 == range.segment.base.0);
            let held = carried.map(|tail| &tail.1).or(held);
            let Some(held) = held.filter(|held| at(range.to / unit) <= held.len()) else {
                whole = false;
                break;
            };
            if how == How::Half && count + 1 == ranges.len() {
                break;
            }
            copied.push((
                range.segment.base.0,
                at(range.from / unit),
                held[at(range.from / unit)..at(range.to / unit)].to_vec(),
            ));
        }
        if matches!(how, How::Corrupt | How::NoRoom) {
            copied.clear();
        }

        let blind = self.off(Mutation::R4);
        let bytes: u64 = copied.iter().map(|(.., held)| len(held) * unit).sum();
        let staging = self.part(n, p).staging.get_or_insert_default();
        for (base, from, records) in copied {
            match staging.segments.0.iter_mut().find(|(at, _)| *at == base) {
                // Some of the range may have been followed since it was asked for.
                Some((_, held)) => {
                    held.extend(records.into_iter().skip(held.len().saturating_sub(from)))
                }
                None => {
                    let place = staging.segments.0.partition_point(|(at, _)| *at < base);
                    staging.segments.0.insert(place, (base, records));
                }
            }
        }

        if renew.is_none() {
            staging.sync();
        }
        let staged = staging.segments.states(unit, blind);
        if how == How::NoRoom {
            let why = "the disk is full".into();
            InboundMoveInput::NoRoom { staged, why }
        } else if whole {
            InboundMoveInput::Copied {
                staged,
                bytes: bytes.max(1),
                elapsed_us: bytes.max(1),
            }
        } else {
            InboundMoveInput::CopyFailed {
                staged,
                why: "the stream broke".into(),
            }
        }
    }

    pub(crate) fn ask_freeze(
        &mut self,
        n: usize,
        p: usize,
        handoff_id: HandoffId,
        how: How,
    ) -> Option<InboundMoveInput> {
        let waited = self.nodes[n].parts[p]
            .worker
            .as_ref()
            .is_some_and(|worker| worker.asked);
        let Some(source) = self.source_of(n, p, how).filter(|_| !waited) else {
            // Or the call's time is over, whatever becomes of it.
            return Some(unreachable());
        };

        let input = MoveSourceInput::Freeze {
            move_id: self.move_of(n, p),
            handoff_id,
        };
        if self.nodes[source].parts[p].source.is_none() {
            return Some(unreachable());
        }

        if how == How::Twice {
            self.calls.push(LateCall {
                n: source,
                p,
                input: input.clone(),
            });
        }

        if let Some(worker) = &mut self.part(n, p).worker {
            worker.asked = how != How::NoReply;
        }
        self.feed_source(source, p, input);
        (how == How::NoReply).then(unreachable)
    }

    pub(crate) fn finish_staging(
        &mut self,
        n: usize,
        p: usize,
        mut capture: Manifest,
        mark: InstallMark,
        epoch: Epoch,
        how: How,
    ) -> InboundMoveInput {
        if mark.handoff_id.is_none() {
            self.check_promotion(n, p, &capture);
            if self.off(Mutation::PromotionShowsFollowed) {
                capture.hwm = capture.end();
            }
        }

        let forgets_followed = self.off(Mutation::FollowedNotSynced);
        let unit = self.setup.record_bytes;
        let blind = self.off(Mutation::R4);
        let is_trusting = self.off(Mutation::TailNotVerified);
        let is_early = self.off(Mutation::FlipBeforeSync);
        let Some(staging) = &mut self.part(n, p).staging else {
            return failed("no staging");
        };
        let staged: Vec<SegmentState> = staging.segments.states(unit, blind);
        let same = |a: &SegmentState, b: &SegmentState| {
            (a.id, a.durable_len, a.digest, a.end) == (b.id, b.durable_len, b.digest, b.end)
        };
        let wanted: Vec<&SegmentState> = capture
            .segments
            .iter()
            .filter(|s| s.durable_len > 0)
            .collect();
        let equal =
            staged.len() == wanted.len() && staged.iter().zip(wanted).all(|(a, b)| same(a, b));
        if !(equal || is_trusting) || how == How::Corrupt {
            self.part(n, p).told = None;
            return InboundMoveInput::Mismatch {
                why: "the digest".into(),
            };
        }
        let segments = match staging.has_followed && forgets_followed {
            true => staging.durable.clone(),
            false => staging.segments.clone(),
        };
        let copy = self.end_state(segments, capture, mark);
        let unproven = self.off(Mutation::R16);
        let part = self.part(n, p);
        part.staging = None;
        let Some(installed) = part.copies.get_mut(&epoch) else {
            return failed("deleted with its topic");
        };
        // The mark and the tail are written at once. `Half` gets the mark to the disk, and not the
        // tail.
        if how != How::Half || installed.segments == copy.segments {
            *installed = copy;
        } else if unproven && mark.handoff_id.is_some() {
            installed.mark = copy.mark;
        }
        match how {
            How::Half if is_early => InboundMoveInput::Finished,
            How::Half | How::FailDone => failed("the disk"),
            _ => InboundMoveInput::Finished,
        }
    }

    pub(crate) fn install(
        &mut self,
        n: usize,
        p: usize,
        epoch: Epoch,
        how: How,
    ) -> InboundMoveInput {
        // An heir's own empty log, made before it installs: the storage refuses, as it should.
        if self.nodes[n].parts[p].copies.contains_key(&epoch) {
            return failed("occupied by this very epoch");
        }
        let occupied = !self.nodes[n].parts[p].copies.is_empty();
        if occupied && !self.off(Mutation::R1) {
            self.violate(
                Check::P9,
                format!("install of p{p} beside a real copy at node {n}"),
            );
            return failed("occupied");
        }

        let mut mark = InstallMark::no_capture(self.move_of(n, p));
        if self.off(Mutation::R15) {
            mark.handoff_id = self.view(p).and_then(|a| a.target.as_ref()?.handoff);
        }

        let part = self.part(n, p);
        let Some((staging, told)) = part.staging.as_mut().zip(part.told.as_ref()) else {
            return failed("not prepared");
        };
        staging.installed = true;
        // Records that were followed since the preparation are renamed too, but a power cut may
        // take them.
        let segments = staging.durable.clone();
        let mut told = told.manifest.clone();
        told.hwm.0 = told.hwm.0.min(segments.end(told.start.0));

        // A rule switched off (R1): it takes the place of whatever is there.
        self.part(n, p).copies = [(epoch, self.end_state(segments, told, mark))].into();
        if how == How::FailDone {
            return failed("the directory's sync");
        }
        InboundMoveInput::Installed
    }

    fn end_state(
        &self,
        segments: crate::disk::Segments,
        capture: Manifest,
        mark: InstallMark,
    ) -> Copy {
        let end = segments.end(capture.start.0);
        let hwm = capture.hwm.0;
        let mut cursors = capture.cursors;
        match self.setup.mutation {
            Some(Mutation::CursorsStay) => cursors
                .iter_mut()
                .for_each(|cursor| cursor.next = capture.hwm),
            Some(Mutation::CursorsBeginAgain) => cursors.clear(),
            _ => {}
        }

        Copy {
            start: capture.start.0,
            segments,
            hwm,
            frontier: capture.frontier.0,
            cursors,
            acked: if self.off(Mutation::AckedRangesStay) {
                Vec::new()
            } else {
                capture.acked.clone()
            },
            journal: Vec::new(),
            fence: (hwm < end).then_some((hwm, end)),
            marks: capture.marks.iter().map(|o| (o.wal, o.seq)).collect(),
            mark: Some(mark),
        }
    }

    pub(crate) fn roll_back(&mut self, n: usize, p: usize, epoch: Epoch) -> InboundMoveInput {
        let move_id = self.move_of(n, p);
        self.check_roll_back(n, p, epoch);
        self.save_report(n, p);

        // What has arrived since the preparation is synced first, if the disk allows.
        let open = self.part(n, p).staging.take_if(|staging| staging.installed);
        let synced = open.filter(|open| !open.failed && !self.off(Mutation::RollbackDropsFollowed));
        let Some(held) = self.nodes[n].parts[p].copies.get(&epoch) else {
            return InboundMoveInput::RolledBack;
        };
        // The storage takes back only what this very move installed and nobody has opened since.
        if held.mark.is_none_or(|mark| mark.move_id != move_id) {
            return failed("not installed by this move");
        }
        self.check_delete(n, p, epoch);
        let copy = self
            .part(n, p)
            .copies
            .remove(&epoch)
            .expect("looked at above");
        self.count.rollbacks += 1;
        let segments = synced.map_or(copy.segments, |open| open.segments);
        self.part(n, p).staging = Some(Staging {
            move_id,
            durable: segments.clone(),
            segments,
            ..Staging::default()
        });
        // An heir has waited for this.
        self.open_source(n, p);
        InboundMoveInput::RolledBack
    }

    pub(crate) fn close_source(&mut self, n: usize, p: usize, how: How) -> InboundMoveInput {
        let move_id = self.move_of(n, p);
        if let Some(source) = self.source_of(n, p, how) {
            self.feed_source(source, p, MoveSourceInput::CloseSession { move_id });
        }
        InboundMoveInput::SourceClosed
    }
}
