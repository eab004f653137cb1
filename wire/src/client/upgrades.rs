//! The client's calls for upgrades and reboots.

use super::handle::{Client, answer};
use crate::convert::{text, trouble_of};
use crate::error::WireError;
use crate::limits::STOP_PROBE_TIMEOUT_MS;
use crate::rpc::call_on;
use crate::runtime::{Runtime, within};
use crate::tls::{Stream, Tls, is_certificate_refused};
use crate::view::{CanStopView, MemberView, MembersView};
use futures::future::join_all;
use futures::{AsyncReadExt, AsyncWriteExt};
use narad_core::stopping::StopProbe;
use narad_core::suspicion::Suspicion;
use narad_schema::client_capnp::node;
use std::io;
use std::time::Duration;

impl<R: Runtime> Client<R> {
    /// Whether the member `id` may be stopped now. This client must reach every member's address.
    ///
    /// # Errors
    /// [`WireError`]; `notMember` if there is no such member.
    pub async fn can_stop(&self, id: &str) -> Result<CanStopView, WireError> {
        let view = self.members_with_certificates().await?;

        let probes = view.members.iter().map(|member| {
            let connecting = async {
                let connection = self.pool().greet(&member.addr).await?;
                Ok(connection.link.node().clone())
            };
            probe_before_stop(self.runtime(), member, connecting)
        });
        Ok(CanStopView::judge(id, &view, join_all(probes).await)?)
    }

    /// As [`Self::members`], with the problems of the certificates that this client can reach.
    #[doc(hidden)]
    pub async fn members_with_certificates(&self) -> Result<MembersView, WireError> {
        let mut view = self.members().await?;
        check_certificates(self.runtime(), self.pool().tls(), &mut view).await;
        Ok(view)
    }

    /// Ends the time in which nodes can go back to an earlier release, for good. Returns the oldest
    /// release that may run in the cluster from now on.
    ///
    /// # Errors
    /// [`WireError`]; doing it again is harmless.
    pub async fn finalize_upgrade(&self) -> Result<String, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let request = node.finalize_upgrade_request();
            answer!(self, time, request, |r| text(r.get_oldest_release()?))
        })
        .await
    }
}

/// Sets each member's `certificate_problem`. That takes a new connection, because an open one
/// outlives its certificate.
pub async fn check_certificates<R: Runtime>(
    runtime: &R,
    tls: Option<&Tls>,
    view: &mut MembersView,
) {
    let Some(tls) = tls else {
        return;
    };
    let timeout = Duration::from_millis(STOP_PROBE_TIMEOUT_MS);

    let checks = view.members.iter_mut().map(|member| async move {
        let handshake = async {
            let outcome = shake_hands(runtime, tls, &member.addr, timeout).await;
            Ok::<_, WireError>(outcome.err())
        };
        let error = within(runtime, timeout, handshake).await.ok().flatten();

        let refusal = error.filter(is_certificate_refused);
        member.certificate_problem = refusal.map(|error| error.to_string());
    });
    join_all(checks).await;
}

async fn shake_hands<R: Runtime>(
    runtime: &R,
    tls: &Tls,
    addr: &str,
    timeout: Duration,
) -> io::Result<()> {
    let socket = runtime.connect(addr, timeout).await?;
    let mut stream = Stream::dial(tls, socket).await?;

    // The node may still be sending its part. It would count a reset as a failed handshake.
    stream.close().await?;
    stream.read(&mut [0]).await.map(drop)
}

/// Asks a member how it is. Returns `None` if it does not answer in time, or another node does.
pub async fn probe_before_stop<R: Runtime>(
    runtime: &R,
    member: &MemberView,
    connecting: impl Future<Output = Result<node::Client, WireError>>,
) -> Option<StopProbe> {
    let timeout = Duration::from_millis(STOP_PROBE_TIMEOUT_MS);
    let node = within(runtime, timeout, connecting).await.ok()?;

    let answer = call_on(runtime, timeout, node.info_request().send(), |results| {
        let info = results.get_info()?;
        let mut trouble = results.get_condition().ok().and_then(trouble_of);
        // The list describes an earlier process, so this one has only just started.
        if info.get_incarnation() != member.incarnation {
            trouble = Some(Suspicion::NotServing);
        }

        let probe = StopProbe {
            trouble,
            is_cut_off: results.get_cut_off(),
            is_backing_up: results.get_backing_up(),
        };
        Ok((info.get_id()? == member.id.as_str()).then_some(probe))
    });
    answer.await.ok().flatten()
}
