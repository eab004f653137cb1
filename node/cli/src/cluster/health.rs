//! Judges the health of members for `narad cluster members`. The web page has the same rules.
//!
//! Only a leader marks nodes dead, so a member's `status` alone would hide the worst outages. What
//! its peers report about it counts too.

use narad_core::suspicion::Suspicion;
use narad_wire::client::FullMemberView;

/// The worst that is known about a member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Well,
    /// It responds, but has the trouble that this word names.
    Sick(&'static str),
    Unreachable,
    Dead,
}

/// The members that suspect the node `id`, each with its reason.
fn reports_about<'a>(members: &'a [FullMemberView], id: &str) -> Vec<(&'a str, &'a str)> {
    let reports = members.iter().filter_map(|observer| {
        let suspect = observer.suspects.iter().find(|peer| peer.node == id)?;
        Some((observer.id.as_str(), suspect.reason.as_str()))
    });
    reports.collect()
}

pub(super) fn health_of(member: &FullMemberView, members: &[FullMemberView]) -> Health {
    let mut reports = reports_about(members, &member.id);

    // A node that is cut off suspects all its peers. It is outvoted, since more nodes suspect it
    // than them.
    let report_count = reports.len();
    reports.retain(|(observer, _)| reports_about(members, observer).len() <= report_count);

    let no_response = [Suspicion::Unreachable.reason(), Suspicion::Silent.reason()];
    let is_unreachable = reports
        .iter()
        .any(|(_, reason)| no_response.contains(reason));

    if member.status != "alive" {
        Health::Dead
    } else if is_unreachable {
        Health::Unreachable
    } else if member.disk_hung {
        Health::Sick("hung")
    } else if member.is_disk_full() {
        Health::Sick("full")
    } else if member.failed_partitions > 0 {
        Health::Sick("degraded")
    } else if !reports.is_empty() {
        Health::Sick("suspect")
    } else {
        Health::Well
    }
}
