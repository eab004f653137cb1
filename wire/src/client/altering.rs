//! The client's calls that change a topic's settings.

use super::handle::{Client, answer};
use super::settings_check::node_info;
use crate::convert::{
    list_len, read_topic, setting_to_wire, settings_from_view, write_settings_view,
};
use crate::error::WireError;
use crate::runtime::Runtime;
use crate::view::{Settings, TopicView};
use narad_core::job_loss::{RiskyChange, may_lose_jobs};
use narad_core::meta::Setting;
use narad_core::release::Release;
use narad_schema::client_capnp::node;
use std::time::Duration;

/// A node of 0.21.0 makes any change, whatever jobs it loses.
const GUARDS_JOBS_SINCE: Release = Release([0, 22, 0]);

fn write_change(
    mut list: capnp::enum_list::Builder<'_, narad_schema::client_capnp::Setting>,
    change: &[Setting],
) {
    for (index, setting) in (0u32..).zip(change) {
        list.set(index, setting_to_wire(*setting));
    }
}

impl<R: Runtime> Client<R> {
    /// Changes the named settings of a topic to the values in `settings` and leaves the others.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, doing it again is harmless. A change that could
    /// lose unfinished jobs is refused with [`WouldDelete`](crate::error::Subcode::WouldDelete);
    /// see [`Self::alter_topic_accepting_loss`].
    pub async fn alter_topic(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
    ) -> Result<TopicView, WireError> {
        let accept_loss = false;
        self.send_alteration(name, settings, change, None, accept_loss)
            .await
    }

    /// [`Self::alter_topic`] and [`Self::grow_topic`] in one call, which does neither if one
    /// is refused.
    ///
    /// # Errors
    /// As [`Self::alter_topic`].
    pub async fn alter_and_grow_topic(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
        partitions: u32,
    ) -> Result<TopicView, WireError> {
        let accept_loss = false;
        self.send_alteration(name, settings, change, Some(partitions), accept_loss)
            .await
    }

    /// As [`Self::alter_topic`], or with `partitions` as [`Self::alter_and_grow_topic`], even
    /// if a lower retention or `feed_only` loses unfinished jobs.
    ///
    /// # Errors
    /// As those.
    pub async fn alter_topic_accepting_loss(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
        partitions: Option<u32>,
    ) -> Result<TopicView, WireError> {
        let accept_loss = true;
        self.send_alteration(name, settings, change, partitions, accept_loss)
            .await
    }

    async fn send_alteration(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
        partitions: Option<u32>,
        accept_loss: bool,
    ) -> Result<TopicView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            if !accept_loss {
                self.check_loss_at_older_node(&node, time, name, settings, change)
                    .await?;
            }

            let Some(partitions) = partitions else {
                let mut request = node.alter_topic_request();
                let mut params = request.get();
                params.set_name(name);
                params.set_accept_loss(accept_loss);
                write_settings_view(params.reborrow().init_settings(), settings);
                write_change(params.init_change(list_len(change.len())), change);
                return answer!(self, time, request, |r| read_topic(r.get_topic()?));
            };

            let mut request = node.alter_and_grow_topic_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_partitions(partitions);
            params.set_accept_loss(accept_loss);
            write_settings_view(params.reborrow().init_settings(), settings);
            write_change(params.init_change(list_len(change.len())), change);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }

    /// Applies the node's rule here if the node is too old to have it. The release is asked on the
    /// connection that is to carry the change, since a retry may go to another node.
    async fn check_loss_at_older_node(
        &self,
        node: &node::Client,
        timeout: Duration,
        name: &str,
        settings: &Settings,
        change: &[Setting],
    ) -> Result<(), WireError> {
        let settings = settings_from_view(settings)?;
        if !may_lose_jobs(&settings, change) {
            return Ok(());
        }
        let info = node_info(self.runtime(), node, timeout).await?;
        if Release::of_version(&info.version) >= GUARDS_JOBS_SINCE {
            return Ok(());
        }

        let old = settings_from_view(&self.locate(name).await?.topic.settings)?;
        let Some(risk) = RiskyChange::of(&old, &settings, change) else {
            return Ok(());
        };
        let topic = self.preview_retention(name, risk.retention()).await?;
        let unreached_nodes = 0;
        Ok(topic.check_keeps_jobs(risk, unreached_nodes)?)
    }
}
