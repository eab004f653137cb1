//! The target's RPC calls to the source of one move.
//!
//! Invariants: a typed refusal maps to the refusal that the source's state machine gave; every
//! other failure (no connection, timeout, malformed answer) is "unreachable", never a refusal.

use crate::limits::{
    BEST_EFFORT_CALL_TIMEOUT_MS, COPY_SESSION_CALL_TIMEOUT_MS, FREEZE_CALL_TIMEOUT_MS,
    SEGMENT_COMPARE_TIMEOUT_MS, SEGMENT_RECHECK_TIMEOUT_MS,
};
use narad_base::context::NodeContext;
use narad_base::messages::{FrozenLogSnapshot, SegmentDamageReport};
use narad_core::ids::{Epoch, HandoffId, MoveId, NodeId, PartitionKey, RaftIndex};
use narad_core::manifest::{SegmentId, SegmentState};
use narad_core::moves::tail::{BufferedLogTail, HANDOFF_TAIL_MAX_BYTES};
use narad_core::moves::target::InboundMoveInput;
use narad_core::moves::{SourceRefusal, Steer};
use narad_schema::peer_capnp::peer;
use narad_wire::convert::{
    CopyManifest, check, read_copy_manifest, read_manifest, read_ranges, write_partition_key,
    write_segment,
};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::pool::PeerPool;
use narad_wire::rpc::call;
use std::sync::Arc;
use std::time::Duration;

/// Why a call to the source failed.
#[derive(Debug)]
pub(super) enum MoveSourceCallError {
    /// The move's source could not be reached, timed out or sent a malformed response.
    Unreachable(String),
    /// The source's state machine refused the call.
    Refused(SourceRefusal),
}

/// The metadata has no address for the owner.
#[derive(Debug, thiserror::Error)]
#[error("the owner {0} is not a member")]
pub(super) struct SourceNotInCluster(NodeId);

impl From<SourceNotInCluster> for MoveSourceCallError {
    fn from(error: SourceNotInCluster) -> Self {
        Self::Unreachable(error.to_string())
    }
}

impl From<MoveSourceCallError> for InboundMoveInput {
    fn from(error: MoveSourceCallError) -> Self {
        match error {
            MoveSourceCallError::Unreachable(why) => Self::SourceUnreachable { why },
            MoveSourceCallError::Refused(refusal) => Self::SourceRefused(refusal),
        }
    }
}

/// A client for the owner of one moving partition.
#[derive(Clone)]
pub(super) struct MoveSourceClient {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) pool: PeerPool,
    pub(super) key: PartitionKey,
    pub(super) move_id: MoveId,
    pub(super) owner: NodeId,
}

impl MoveSourceClient {
    pub(super) fn bulk_addr(&self) -> Result<String, SourceNotInCluster> {
        let state = self.ctx.applied_metadata();
        let member = state.members.get(&self.owner);
        member
            .map(|member| member.bulk_addr.clone())
            .ok_or_else(|| SourceNotInCluster(self.owner.clone()))
    }

    fn addr(&self) -> Result<String, MoveSourceCallError> {
        let state = self.ctx.applied_metadata();
        let member = state.members.get(&self.owner);
        member
            .map(|member| member.addr.clone())
            .ok_or_else(|| SourceNotInCluster(self.owner.clone()).into())
    }

    async fn peer(&self) -> Result<(peer::Client, String), MoveSourceCallError> {
        let addr = self.addr()?;
        match self.pool.peer(&self.owner, &addr).await {
            Ok(peer) => Ok((peer, addr)),
            Err(error) => Err(MoveSourceCallError::Unreachable(error.to_string())),
        }
    }

    fn classify<T>(
        &self,
        addr: &str,
        result: Result<T, WireError>,
    ) -> Result<T, MoveSourceCallError> {
        result.map_err(|error| {
            if error.connection_lost() {
                self.pool.failed(addr);
            }
            match error.fault().and_then(refusal) {
                Some(refusal) => MoveSourceCallError::Refused(refusal),
                None => MoveSourceCallError::Unreachable(error.to_string()),
            }
        })
    }

    /// Opens a session at the move's source for copying the partition.
    pub(super) async fn open_copy_session(
        &self,
        epoch: Epoch,
    ) -> Result<CopyManifest, MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.open_copy_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_epoch(epoch.0);
        request.get().set_move_id(self.move_id.0);
        request.get().set_target(&self.ctx.id.0);
        let deadline = Duration::from_millis(COPY_SESSION_CALL_TIMEOUT_MS);
        let result = call(deadline, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())?;
            read_copy_manifest(answer.get_manifest()?)
        })
        .await;
        self.classify(&addr, result)
    }

    /// Asks the source to reread a segment from its disk.
    pub(super) async fn recheck_segment(
        &self,
        segment: SegmentId,
    ) -> Result<SegmentDamageReport, MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.recheck_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_move_id(self.move_id.0);
        let mut segment_builder = request.get().init_segment();
        segment_builder.set_base(segment.base.0);
        segment_builder.set_epoch(segment.epoch.0);

        let result = call(
            Duration::from_millis(SEGMENT_RECHECK_TIMEOUT_MS),
            request.send(),
            |answer| {
                check(answer.has_error(), answer.get_error())?;
                // Limit the damaged offset ranges: one for each hole in the segment, and one for a
                // truncated end.
                let damaged =
                    read_ranges(answer.get_damaged()?, narad_storage::limits::MAX_HOLES + 1);
                Ok(SegmentDamageReport {
                    damaged,
                    removed: answer.get_removed(),
                    changed: answer.get_changed(),
                })
            },
        )
        .await;
        self.classify(&addr, result)
    }

    /// Fetches the source's current manifest, and whether it routes new records to other partitions
    /// as requested.
    pub(super) async fn refresh_manifest(
        &self,
        steer: Option<Steer>,
    ) -> Result<(CopyManifest, bool), MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.refresh_copy_request();
        request.get().set_steer(steer.is_some());
        request.get().set_steer_keyed(steer == Some(Steer::All));
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_move_id(self.move_id.0);
        let deadline = Duration::from_millis(COPY_SESSION_CALL_TIMEOUT_MS);
        let result = call(deadline, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())?;
            read_copy_manifest(answer.get_manifest()?).map(|copy| (copy, answer.get_steering()))
        })
        .await;
        self.classify(&addr, result)
    }

    /// Whether the part of a segment that is already copied equals the source's bytes.
    pub(super) async fn segment_prefix_matches(
        &self,
        segment: &SegmentState,
    ) -> Result<bool, MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.check_prefix_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_move_id(self.move_id.0);
        write_segment(request.get().init_segment(), segment);
        let deadline = Duration::from_millis(SEGMENT_COMPARE_TIMEOUT_MS);
        let result = call(deadline, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())?;
            Ok(answer.get_match())
        })
        .await;
        self.classify(&addr, result)
    }

    /// Stops appends at the source and fetches its final manifest, with the bytes after `staged` if
    /// they are few and `wants_tail`.
    pub(super) async fn freeze_partition(
        &self,
        handoff_id: HandoffId,
        staged: Option<SegmentState>,
        wants_tail: bool,
    ) -> Result<FrozenLogSnapshot, MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.freeze_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_move_id(self.move_id.0);
        request.get().set_handoff_id(handoff_id.0);
        if wants_tail {
            let last_segment = request.get().init_staged();
            if let Some(staged) = &staged {
                write_segment(last_segment, staged);
            }
        }

        let ttl_ms = self.ctx.config.moves.freeze_ttl_ms;
        // The call must time out before the freeze does, so that a lost answer is noticed before
        // the source cancels the handoff.
        let timeout = Duration::from_millis(FREEZE_CALL_TIMEOUT_MS.min(ttl_ms / 5 * 4));
        let result = call(timeout, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())?;
            let manifest = read_manifest(answer.get_capture()?)?;
            let tail_bytes = answer.get_tail()?;

            let last_segment = manifest
                .segments
                .last()
                .filter(|_| (1..=HANDOFF_TAIL_MAX_BYTES).contains(&tail_bytes.len()));
            let tail = last_segment.map(|last_segment| BufferedLogTail {
                segment: last_segment.id,
                from: last_segment
                    .durable_len
                    .saturating_sub(tail_bytes.len() as u64),
                bytes: tail_bytes.to_vec(),
            });
            Ok(FrozenLogSnapshot {
                manifest,
                tail,
                settle_us: answer.get_settle_us(),
            })
        })
        .await;
        self.classify(&addr, result)
    }

    /// Extends the timeout of the partition's write freeze at the source.
    pub(super) async fn renew_freeze(
        &self,
        handoff_id: HandoffId,
    ) -> Result<(), MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.renew_freeze_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_handoff_id(handoff_id.0);
        let deadline = Duration::from_millis(BEST_EFFORT_CALL_TIMEOUT_MS);
        let result = call(deadline, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())
        })
        .await;
        self.classify(&addr, result)
    }

    /// Closes the move's copy session, if the source node can be reached.
    pub(super) async fn close_copy_session(&self) {
        let closing = async {
            let (peer, addr) = self.peer().await?;
            let mut request = peer.close_copy_request();
            write_partition_key(request.get().init_partition(), self.key);
            request.get().set_move_id(self.move_id.0);
            let deadline = Duration::from_millis(BEST_EFFORT_CALL_TIMEOUT_MS);
            let result = call(deadline, request.send(), |answer| {
                check(answer.has_error(), answer.get_error())
            })
            .await;
            self.classify(&addr, result)
        };
        // A failure is harmless: the source closes the session itself once it applies the end of
        // the move.
        if let Err(error) = closing.await {
            tracing::debug!(key = %self.key, move_id = %self.move_id, ?error, "session not closed by hand");
        }
    }

    /// Asks the partition's owner whether it serves the partition at this ownership epoch.
    pub(super) async fn serves_epoch(&self, epoch: Epoch) -> Result<bool, MoveSourceCallError> {
        let (peer, addr) = self.peer().await?;
        let mut request = peer.serves_request();
        write_partition_key(request.get().init_partition(), self.key);
        request.get().set_epoch(epoch.0);
        let deadline = Duration::from_millis(COPY_SESSION_CALL_TIMEOUT_MS);
        let result = call(deadline, request.send(), |answer| {
            check(answer.has_error(), answer.get_error())?;
            Ok(answer.get_serves())
        })
        .await;
        self.classify(&addr, result)
    }
}

#[derive(serde::Deserialize)]
struct Detail {
    reason: String,
    #[serde(default)]
    current: Option<u64>,
}

/// Decodes a refusal of the source's state machine; `None` for any other fault.
fn refusal(fault: &WireFault) -> Option<SourceRefusal> {
    if fault.code == ErrorCode::NotOwner {
        return Some(SourceRefusal::NotOwner);
    }
    let detail: Detail = serde_json::from_str(&fault.detail).ok()?;
    match detail.reason.as_str() {
        "not_yet" => Some(SourceRefusal::NotYet {
            applied: RaftIndex(detail.current.unwrap_or(0)),
        }),
        "no_session" => Some(SourceRefusal::NoSession),
        "other_move" => Some(SourceRefusal::OtherMove {
            current: detail.current.map(MoveId),
        }),
        "other_handoff" => Some(SourceRefusal::OtherHandoff {
            current: detail.current.map(HandoffId),
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_of_the_machine_counts_as_one() {
        let fault = |code, detail: &str| WireFault::new(code, "x").detail(detail);
        assert_eq!(
            refusal(&fault(
                ErrorCode::Refused,
                r#"{"reason":"no_session","current":null}"#
            )),
            Some(SourceRefusal::NoSession)
        );

        assert_eq!(
            refusal(&fault(
                ErrorCode::Refused,
                r#"{"reason":"other_handoff","current":7}"#
            )),
            Some(SourceRefusal::OtherHandoff {
                current: Some(HandoffId(7))
            })
        );
        assert_eq!(
            refusal(&fault(
                ErrorCode::Unavailable,
                r#"{"reason":"not_yet","current":41}"#
            )),
            Some(SourceRefusal::NotYet {
                applied: RaftIndex(41)
            })
        );

        // A refusal may omit `current`.
        assert_eq!(
            refusal(&fault(ErrorCode::Unavailable, r#"{"reason":"not_yet"}"#)),
            Some(SourceRefusal::NotYet {
                applied: RaftIndex(0)
            })
        );

        assert_eq!(
            refusal(&fault(ErrorCode::NotOwner, "")),
            Some(SourceRefusal::NotOwner)
        );
        for unclear in ["", "not json", r#"{"reason":"x"}"#] {
            assert_eq!(refusal(&fault(ErrorCode::Internal, unclear)), None);
        }
    }
}
