//! Dry runs that list the topics and records that a delete or a detach would affect.

use super::handle::{Client, answer};
use crate::convert::read_touch;
use crate::error::WireError;
use crate::runtime::Runtime;
use crate::view::TouchView;

impl<R: Runtime> Client<R> {
    /// Lists the topics and records that [`Client::delete_topic`] would affect. Nothing is changed.
    ///
    /// # Errors
    /// The [`WireError`] that the delete would return.
    pub async fn preview_delete(&self, name: &str) -> Result<Vec<TouchView>, WireError> {
        let detach = false;
        self.preview(name, detach).await
    }

    /// Lists the topics and records that [`Client::detach_child`] would affect. Nothing is changed.
    ///
    /// # Errors
    /// As [`Self::preview_delete`].
    pub async fn preview_detach(&self, name: &str) -> Result<Vec<TouchView>, WireError> {
        let detach = true;
        self.preview(name, detach).await
    }

    async fn preview(&self, name: &str, detach: bool) -> Result<Vec<TouchView>, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.preview_removal_request();
            request.get().set_name(name);
            request.get().set_detach(detach);
            answer!(self, time, request, |r| r
                .get_touches()?
                .iter()
                .map(read_touch)
                .collect())
        })
        .await
    }
}
