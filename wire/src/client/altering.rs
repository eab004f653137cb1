//! The client's calls that change a topic's settings.

use super::handle::{Client, answer};
use crate::convert::{list_len, read_topic, setting_to_wire, write_settings_view};
use crate::error::WireError;
use crate::runtime::Runtime;
use crate::view::{Settings, TopicSettingsView, TopicView};
use narad_core::meta::Setting;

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
    /// [`WireError`]; when its outcome is unknown, doing it again is harmless.
    pub async fn alter_topic(
        &self,
        name: &str,
        settings: &TopicSettingsView,
        change: &[Setting],
    ) -> Result<TopicView, WireError> {
        self.alter_topic_with(name, &settings.into(), change).await
    }

    /// Changes a topic like [`Self::alter_topic`], but accepts every topic setting.
    ///
    /// # Errors
    /// As [`Self::alter_topic`].
    pub async fn alter_topic_with(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
    ) -> Result<TopicView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.alter_topic_request();
            let mut params = request.get();
            params.set_name(name);
            write_settings_view(params.reborrow().init_settings(), settings);
            write_change(params.init_change(list_len(change.len())), change);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }

    /// [`Self::alter_topic_with`] and [`Self::grow_topic`] in one call, which does neither if one
    /// is refused.
    ///
    /// # Errors
    /// As [`Self::alter_topic`]; `unsupported` from a node before release 0.21.0.
    pub async fn alter_and_grow_topic(
        &self,
        name: &str,
        settings: &Settings,
        change: &[Setting],
        partitions: u32,
    ) -> Result<TopicView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.alter_and_grow_topic_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_partitions(partitions);
            write_settings_view(params.reborrow().init_settings(), settings);
            write_change(params.init_change(list_len(change.len())), change);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }
}
