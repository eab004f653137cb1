//! Compares the settings of a call with a node's release, and with a topic that exists already.

use crate::convert::{read_node, settings_from_view};
use crate::error::{ErrorCode, WireError, WireFault};
use crate::rpc::call_on;
use crate::runtime::Runtime;
use crate::view::{NodeView, Settings, TopicView};
use narad_core::features::Feature;
use narad_core::meta::Setting;
use narad_core::release::Release;
use narad_schema::client_capnp::node;
use std::time::Duration;

/// The release that must be finalised before a topic may have these settings, if any.
pub fn release_needed_for(settings: &Settings) -> Option<Release> {
    // The node refuses a setting that makes no sense, and says why.
    let settings = settings_from_view(settings).ok()?;
    let features = settings.chosen().filter_map(Setting::feature);
    features.map(Feature::since).max()
}

/// The id, version and limits of the node at this connection.
pub(super) async fn node_info<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    timeout: Duration,
) -> Result<NodeView, WireError> {
    let request = node.info_request();
    call_on(runtime, timeout, request.send(), |r| {
        read_node(r.get_info()?)
    })
    .await
}

/// The names of the `named` settings in which a topic that exists differs from `wanted`.
///
/// # Errors
/// `topicExists` if only a creation can set one of them.
pub fn differing_settings(
    topic: &TopicView,
    wanted: &Settings,
    named: &[Setting],
) -> Result<Vec<&'static str>, WireError> {
    let wanted = settings_from_view(wanted)?;
    let found = settings_from_view(&topic.settings)?;
    let mut differing = Vec::from_iter(wanted.differences(&found));
    differing.retain(|setting| named.contains(setting));

    let fixed = differing.iter().filter(|one| one.is_fixed_at_creation());
    let fixed = Vec::from_iter(fixed.copied().map(Setting::name));
    if fixed.is_empty() {
        return Ok(differing.into_iter().map(Setting::name).collect());
    }

    let message = format!(
        "topic {} exists, and differs in what only a creation can set: {}",
        topic.name,
        fixed.join(", ")
    );
    let fault = WireFault::new(ErrorCode::TopicExists, message);
    Err(fault
        .hint("use another name, or delete the topic once its jobs are done")
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_setting_that_is_in_use_needs_its_release() {
        let needed = |fair| {
            release_needed_for(&Settings {
                fair,
                ..Settings::default()
            })
        };

        assert_eq!(needed(true), Some(Release([0, 20, 0])));
        assert_eq!(needed(false), None);
    }
}
