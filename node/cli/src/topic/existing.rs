//! What `narad topic create --if-not-exists` says of a topic that is there already.

use super::args::TopicCreateArgs;
use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::output::{BufferedStdout, print_warning};
use narad_core::meta::Setting;
use narad_wire::client::{Settings, TopicView, differing_settings};
use narad_wire::error::ErrorCode;
use serde_json::json;

/// The topic that the command asks for.
pub(super) struct WantedTopic {
    name: String,
    partitions: Option<u32>,
    parent: Option<String>,
    delay_ms: Option<u64>,
    settings: Settings,
    given: Vec<Setting>,
}

impl WantedTopic {
    pub(super) fn of(args: &TopicCreateArgs) -> Self {
        let (settings, given) = args.settings.clone().named();

        Self {
            name: args.name.clone(),
            partitions: args.partitions,
            parent: args.parent.clone(),
            delay_ms: args.feed.delay,
            settings,
            given,
        }
    }

    /// Prints the command's result if the topic exists, and returns whether it does.
    pub(super) async fn report_if_it_exists(
        &self,
        session: &CliSession,
        out: &mut BufferedStdout,
    ) -> CliResult<bool> {
        let name = &self.name;
        let topic = match session.describe_topic(name).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => return Ok(false),
            described => described?,
        };

        let differences = self.differences(&topic)?.join(", ");
        if !differences.is_empty() {
            let warning = format!("{name} differs from what was asked for in: {differences}");
            print_warning(&warning, session.json);
        }

        if session.json {
            let mut value = json!(topic);
            value["existed"] = true.into();
            out.write_json_line(&value)?;
        } else {
            out.write_line(format_args!("topic {name} exists; nothing was changed"))?;
        }
        Ok(true)
    }

    /// The names of the given options that the topic does not match. It fails if only a creation
    /// can set one of them.
    fn differences(&self, topic: &TopicView) -> CliResult<Vec<&'static str>> {
        let mut names = Vec::new();
        if self
            .partitions
            .is_some_and(|count| count as usize != topic.partitions.len())
        {
            names.push("partitions");
        }
        if self
            .parent
            .as_ref()
            .is_some_and(|parent| !topic.attached || *parent != topic.parent)
        {
            names.push("parent");
        }
        if self.delay_ms.is_some_and(|ms| ms != topic.delay_ms) {
            names.push("delay");
        }

        names.extend(differing_settings(topic, &self.settings, &self.given)?);
        Ok(names)
    }
}
