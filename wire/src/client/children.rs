//! Client calls that attach and detach child topics, which receive a copy of their parent's
//! records, and that add partitions. [`Client::describe_topic`] lists a parent's children.

use super::handle::{Client, answer};
use crate::convert::{read_attached, read_topic, write_attach, write_settings_view};
use crate::error::WireError;
use crate::runtime::Runtime;
use crate::view::{Attach, AttachedView, Settings, TopicView};

impl<R: Runtime> Client<R> {
    /// Atomically creates a topic and attaches it to a parent. With 0 `partitions` it gets as many
    /// as its parent has.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::describe_topic`].
    pub async fn create_child(
        &self,
        name: &str,
        partitions: u32,
        settings: &Settings,
        attach: &Attach,
    ) -> Result<AttachedView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.create_child_request();
            request.get().set_name(name);
            request.get().set_partitions(partitions);
            write_settings_view(request.get().init_settings(), settings);
            write_attach(request.get().init_attach(), attach);
            answer!(self, time, request, |r| read_attached(r.get_attached()?))
        })
        .await
    }

    /// Attaches a topic as a child, which receives every record that the parent commits from now
    /// on.
    ///
    /// # Errors
    /// As [`Self::create_child`].
    pub async fn attach_child(
        &self,
        name: &str,
        attach: &Attach,
    ) -> Result<AttachedView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.attach_child_request();
            request.get().set_name(name);
            write_attach(request.get().init_attach(), attach);
            answer!(self, time, request, |r| read_attached(r.get_attached()?))
        })
        .await
    }

    /// Stops copying the parent's records to a child topic. The child keeps its records, and never
    /// gets those not copied yet.
    ///
    /// # Errors
    /// As [`Self::create_child`].
    pub async fn detach_child(&self, name: &str) -> Result<(), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.detach_child_request();
            request.get().set_name(name);
            answer!(self, time, request, |r| Ok(()))
        })
        .await
    }

    /// Raises a topic's partition count to `partitions`. Keys then hash over all partitions.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, doing it again is harmless.
    pub async fn grow_topic(&self, name: &str, partitions: u32) -> Result<TopicView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.grow_topic_request();
            request.get().set_name(name);
            request.get().set_partitions(partitions);
            answer!(self, time, request, |r| read_topic(r.get_topic()?))
        })
        .await
    }
}
