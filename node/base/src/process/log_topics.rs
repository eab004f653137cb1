//! Adds a topic's name to the log's lines, because the code that logs knows only ids like `t5/0`.

use crate::names;
use narad_core::ids::TopicId;
use narad_core::meta::MetaState;
use std::fmt;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Writes an event's fields as usual, and then `topic=NAME` if one of them is a partition id.
#[derive(Clone)]
pub(super) struct TopicNames {
    metadata: watch::Receiver<Arc<MetaState>>,
}

impl TopicNames {
    pub(super) fn new(metadata: watch::Receiver<Arc<MetaState>>) -> Self {
        Self { metadata }
    }

    pub(super) fn name_of(&self, id: TopicId) -> Option<String> {
        let state = self.metadata.borrow().clone();
        Some(state.topics.get(&id)?.name.to_string())
    }
}

impl<'writer> FormatFields<'writer> for TopicNames {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        DefaultFields::new().format_fields(writer.by_ref(), &fields)?;

        let mut first = FirstTopic(None);
        fields.record(&mut first);
        match first.0.and_then(|id| self.name_of(id)) {
            Some(name) => write!(writer, " topic={name}"),
            None => Ok(()),
        }
    }
}

/// The topic of the first field that is a partition id.
struct FirstTopic(Option<TopicId>);

impl Visit for FirstTopic {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // An audit line has only its message, and must end with that JSON.
        if self.0.is_none() && field.name() != "message" {
            self.0 = names::topic_in_log_field(&format!("{value:?}"));
        }
    }
}
