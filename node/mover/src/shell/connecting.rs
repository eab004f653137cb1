//! Makes the downloads of one move, over streams that it has, that are connecting, or that other
//! moves have left.
//!
//! Invariants: a small partition keeps no stream between two copies, unless it is followed.

use super::InboundMoveDriver;
use crate::download::{Download, DownloadSource};
use crate::interrupt::MoveCancelSignal;
use crate::receive::SegmentCopyError;
use narad_core::defaults::SMALL_PARTITION_BYTES;
use narad_core::moves::target::SegmentByteRange;
use narad_wire::bulk::{BulkStream, RangeRequest};
use narad_wire::runtime::tasks;

/// How a download asks for its bytes.
#[derive(Clone, Copy)]
pub(super) struct DownloadMode {
    pub(super) is_throttled: bool,
    pub(super) follows: bool,
}

impl DownloadMode {
    /// For a short tail, with nothing after it.
    pub(super) const AT_ONCE: Self = Self {
        is_throttled: false,
        follows: false,
    };
}

impl InboundMoveDriver {
    /// Connects to the source's bulk port in the background, so that the first pass need not wait.
    pub(super) fn connect_early(&self) {
        let Ok(addr) = self.source.bulk_addr() else {
            return;
        };
        if self.streams.has_idle() {
            return;
        }

        let idle = self.mover.idle_streams.take(&addr);
        let ctx = self.source.ctx.clone();
        let connecting = tasks::spawn(async move {
            if idle.is_some() {
                return idle;
            }
            // After a failure the pass connects again, and reports it.
            let connected = BulkStream::connect_secure(&addr, ctx.security.bulk.as_ref()).await;
            connected.ok()
        });
        self.streams.begin_connecting(connecting);
    }

    /// Leaves the early connection to other moves, since this partition is empty.
    pub(super) fn share_early_connection(&self) {
        let Some(connecting) = self.streams.take_connecting() else {
            return;
        };
        let Ok(addr) = self.source.bulk_addr() else {
            return;
        };

        let mover = self.mover.clone();
        narad_base::task::spawn("sharing a bulk stream", async move {
            let mut streams = Vec::from_iter(connecting.await);
            mover.idle_streams.put(addr, &mut streams);
        });
    }

    fn is_small(&self) -> bool {
        self.session.get().partition_bytes < SMALL_PARTITION_BYTES
    }

    /// The streams that are connected already.
    pub(super) async fn take_streams(
        &self,
        stop: &MoveCancelSignal,
    ) -> Result<Vec<BulkStream>, SegmentCopyError> {
        let mut streams = self.streams.take_idle();
        if let Some(connecting) = self.streams.take_connecting() {
            streams.extend(stop.run_until_cancelled(connecting).await?);
        }
        if self.is_small() && streams.is_empty() {
            streams.extend(self.mover.idle_streams.take(&self.source.bulk_addr()?));
        }
        Ok(streams)
    }

    pub(super) fn new_download(
        &self,
        streams: Vec<BulkStream>,
        ranges: &[SegmentByteRange],
        mode: DownloadMode,
    ) -> Result<Download, SegmentCopyError> {
        let session = self.session.get();
        let source = DownloadSource {
            addr: self.source.bulk_addr()?,
            tls: self.source.ctx.security.bulk.clone(),
            template: RangeRequest {
                key: self.key,
                move_id: self.move_id,
                token: session.token,
                segment: ranges[0].segment,
                from: 0,
                len: 0,
                drain: !mode.is_throttled,
            },
            arriving_bytes: self.measurements.arriving_bytes.clone(),
        };
        Ok(Download::new(source, streams, ranges, mode.follows))
    }

    /// Keeps a download that follows, or else its streams.
    pub(super) fn keep_download(&self, download: Download) -> Result<(), SegmentCopyError> {
        if download.follows {
            self.streams.keep_following(download);
        } else if self.is_small() {
            let addr = self.source.bulk_addr()?;
            let mut streams = download.into_idle_streams();
            self.mover.idle_streams.put(addr, &mut streams);
        } else {
            self.streams.keep_idle(download.into_idle_streams());
        }
        Ok(())
    }
}
