//! The member list that clients use to discover other nodes.

use super::Api;
use narad_control::views::member_from_metadata;
use narad_core::access::Operation;
use narad_wire::build_view;
use narad_wire::client::MembersView;
use narad_wire::error::WireFault;

impl Api {
    /// The members in this node's metadata, without statistics. Clients poll this often, so the
    /// leader is not contacted.
    pub(crate) async fn local_member_list(&self) -> Result<MembersView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        let state = self.ctx().applied_metadata();
        Ok(build_view!(MembersView {
            members: state
                .members
                .values()
                .map(|member| member_from_metadata(member))
                .collect(),
            applied: state.applied.0,
            local: true,
        }))
    }
}
