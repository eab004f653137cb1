//! Dry runs that list the topics and records that a delete or a detach would affect.

use super::handle::{Client, answer};
use crate::convert::read_touch;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::runtime::Runtime;
use crate::view::{TopicView, TouchView};

impl<R: Runtime> Client<R> {
    /// Lists the topics and records that [`Client::delete_topic`] would affect. Nothing is changed.
    ///
    /// # Errors
    /// The [`WireError`] that the delete would return. A node too old for this call does not check
    /// the permission to delete.
    pub async fn preview_delete(&self, name: &str) -> Result<Vec<TouchView>, WireError> {
        if let Some(touches) = self.preview(name, false).await? {
            return Ok(touches);
        }
        let (topic, topics) = self.with_all(name).await?;
        Ok(TouchView::of_delete(&topic, &topics))
    }

    /// Lists the topics and records that [`Client::detach_child`] would affect. Nothing is changed.
    ///
    /// # Errors
    /// As [`Self::preview_delete`].
    pub async fn preview_detach(&self, name: &str) -> Result<Vec<TouchView>, WireError> {
        if let Some(touches) = self.preview(name, true).await? {
            return Ok(touches);
        }
        let (topic, topics) = self.with_all(name).await?;
        if !topic.attached {
            let message = format!("{name} is not attached to a parent");
            let fault = WireFault::new(ErrorCode::Refused, message);
            return Err(WireError::Fault(fault.hint("see narad topic describe")));
        }
        Ok(TouchView::of_detach(&topic, &topics))
    }

    /// Requests the dry run from a node; `None` if the node's release lacks the call.
    async fn preview(&self, name: &str, detach: bool) -> Result<Option<Vec<TouchView>>, WireError> {
        let asked = self.call_idempotent(async |node, _, time| {
            let mut request = node.preview_removal_request();
            request.get().set_name(name);
            request.get().set_detach(detach);
            answer!(self, time, request, |r| r
                .get_touches()?
                .iter()
                .map(read_touch)
                .collect())
        });
        match asked.await {
            Err(error) if error.code() == Some(ErrorCode::Unsupported) => Ok(None),
            answered => answered.map(Some),
        }
    }

    async fn with_all(&self, name: &str) -> Result<(TopicView, Vec<TopicView>), WireError> {
        Ok((
            self.describe_topic(name).await?,
            self.describe_topics().await?,
        ))
    }
}
