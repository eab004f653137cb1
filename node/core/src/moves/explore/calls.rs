//! The target's calls to the source and the copy, which a walk drops, delays, duplicates and cuts.

use super::world::{World, manifest, segment};
use crate::ids::HandoffId;
use crate::manifest::SegmentState;
use crate::moves::source::{MoveSourceEffect, MoveSourceInput};
use crate::moves::target::{
    InboundMoveEffect, InboundMoveInput, SegmentByteRange, SourcePartitionReport,
};
use alloc::vec::Vec;

pub(super) fn usize_of(offset: u64) -> usize {
    usize::try_from(offset).expect("fits")
}

impl World {
    /// The owner as the target's metadata names it, if a call gets through.
    pub(super) fn reach(&mut self, at: usize) -> Option<usize> {
        let owner = self.view_at(at).1?.owner;
        let source = self.index_of(&owner);
        let lost = self.faults && self.rng.chance(6);
        (self.is_connected(at) && self.is_connected(source) && source != at && !lost)
            .then_some(source)
    }

    pub(super) fn unreachable() -> InboundMoveInput {
        InboundMoveInput::SourceUnreachable { why: "cut".into() }
    }

    pub(super) fn open_staging(&mut self, at: usize) -> InboundMoveInput {
        let move_id = self.worker_move(at);
        let staging = self.nodes[at].staging.get_or_insert_default();
        staging.move_id = move_id;
        self.staging_ready(at)
    }

    pub(super) fn staging_ready(&self, at: usize) -> InboundMoveInput {
        let staging = self.nodes[at].staging.as_ref().expect("opened");
        InboundMoveInput::StagingReady {
            staged: segment(&staging.records),
            report: staging.report.clone(),
        }
    }

    pub(super) fn ask_source(
        &mut self,
        at: usize,
        effect: &InboundMoveEffect,
    ) -> Option<InboundMoveInput> {
        let move_id = self.worker_move(at);
        let worker = self.nodes[at].worker.as_ref()?;
        let open = *effect == InboundMoveEffect::OpenSource;
        let call = if open {
            MoveSourceInput::OpenSession {
                epoch: worker.machine.source_epoch(),
                move_id,
                target: self.nodes[at].id.clone(),
            }
        } else {
            MoveSourceInput::Refresh { move_id }
        };
        let Some(source) = self.reach(at) else {
            return Some(Self::unreachable());
        };
        if self.faults && self.rng.chance(5) {
            self.late_calls.push((source, call.clone()));
        }
        let answer = self.feed_source(source, call);
        if self.faults && self.rng.chance(5) {
            return Some(Self::unreachable());
        }
        Some(match answer {
            Some(MoveSourceEffect::AnswerManifest { .. }) => {
                let side = &self.nodes[source].source.as_ref()?.side;
                let manifest = manifest(
                    self.nodes[source]
                        .copies
                        .get(&side.partition_copy_id().epoch)?,
                );
                if open {
                    InboundMoveInput::SourceOpened {
                        manifest,
                        write_bytes_per_s: 0,
                    }
                } else {
                    InboundMoveInput::Refreshed {
                        manifest,
                        write_bytes_per_s: 0,
                    }
                }
            }
            Some(MoveSourceEffect::AnswerRefused(refusal)) => {
                InboundMoveInput::SourceRefused(refusal)
            }
            _ => Self::unreachable(),
        })
    }

    /// The source's records, if the bulk channel serves this session.
    pub(super) fn source_records(&mut self, at: usize) -> Option<Vec<u64>> {
        let move_id = self.worker_move(at);
        let source = self.reach(at)?;
        let side = &self.nodes[source].source.as_ref()?.side;
        if side.copy_session_move_id() != Some(move_id) {
            return None;
        }
        let copy = self.nodes[source]
            .copies
            .get(&side.partition_copy_id().epoch)?;
        Some(copy.records.clone())
    }

    pub(super) fn check_prefixes(
        &mut self,
        at: usize,
        staged: &[SegmentState],
    ) -> Option<InboundMoveInput> {
        let Some(records) = self.source_records(at) else {
            return Some(Self::unreachable());
        };
        let matching = staged
            .iter()
            .filter(|s| {
                let len = usize_of(s.durable_len);
                records.len() >= len && segment(&records[..len])[0].digest == s.digest
            })
            .map(|s| s.id)
            .collect();
        Some(InboundMoveInput::PrefixesChecked { matching })
    }

    pub(super) fn copy(
        &mut self,
        at: usize,
        ranges: &[SegmentByteRange],
        renew: Option<HandoffId>,
        report: SourcePartitionReport,
    ) -> InboundMoveInput {
        let records = self.source_records(at);
        let broken = self.faults && self.rng.chance(10);
        if let (Some(handoff_id), Some(source)) = (renew, self.reach(at)) {
            self.feed_source(source, MoveSourceInput::RenewFreeze { handoff_id });
        }
        let staging = self.nodes[at].staging.as_mut().expect("open");
        staging.report = Some(report);
        let Some(records) = records else {
            return InboundMoveInput::CopyFailed {
                staged: segment(&staging.records),
                why: "cut".into(),
            };
        };
        for range in ranges {
            let half = (range.to - range.from) / 2;
            let to = if broken { range.from + half } else { range.to };
            staging
                .records
                .extend(&records[usize_of(range.from)..usize_of(to)]);
        }
        if renew.is_none() {
            staging.durable = staging.records.len();
        }
        let staged = segment(&staging.records);
        if broken {
            return InboundMoveInput::CopyFailed {
                staged,
                why: "reset".into(),
            };
        }
        InboundMoveInput::Copied {
            staged,
            bytes: 2 << 20,
            elapsed_us: 1_000_000,
        }
    }

    pub(super) fn ask_freeze(
        &mut self,
        at: usize,
        handoff_id: HandoffId,
    ) -> Option<InboundMoveInput> {
        let move_id = self.worker_move(at);
        // The call times out now and then, whatever became of it.
        if self.faults && self.rng.chance(15) {
            return Some(Self::unreachable());
        }
        let Some(source) = self.reach(at) else {
            return Some(Self::unreachable());
        };
        let call = MoveSourceInput::Freeze {
            move_id,
            handoff_id,
        };
        if self.faults && self.rng.chance(5) {
            self.late_calls.push((source, call.clone()));
        }
        if self.nodes[source].source.is_none() {
            return Some(Self::unreachable());
        }
        self.feed_source(source, call);
        None
    }
}
