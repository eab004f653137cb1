//! Keeps a new topic's settings from a node that would leave them out.
//!
//! An older node ignores the settings that it does not know. The topic could not be deleted
//! afterwards, since it may hold jobs by then. So the node's release is checked first.

use crate::convert::{read_node, settings_from_view};
use crate::error::{ErrorCode, WireError, WireFault};
use crate::rpc::call_on;
use crate::runtime::Runtime;
use crate::view::Settings;
use narad_core::features::Feature;
use narad_core::meta::Setting;
use narad_core::release::Release;
use narad_schema::client_capnp::node;
use std::time::Duration;

/// The release that a node needs for these settings, unless every release knows them.
pub fn release_needed_for(settings: &Settings) -> Option<Release> {
    // The node refuses a setting that makes no sense, and says why.
    let settings = settings_from_view(settings).ok()?;
    let features = settings.chosen().filter_map(Setting::feature);
    features.map(Feature::since).max()
}

/// Asks on the connection that is to carry the creation, since a retry may go to another node.
pub(super) async fn check_node_knows<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    timeout: Duration,
    settings: &Settings,
) -> Result<(), WireError> {
    let Some(needed) = release_needed_for(settings) else {
        return Ok(());
    };

    let request = node.info_request();
    let info = call_on(runtime, timeout, request.send(), |r| {
        read_node(r.get_info()?)
    })
    .await?;
    if Release::of_version(&info.version) >= needed {
        return Ok(());
    }

    let message = format!(
        "these settings need release {needed}, and node {} runs {}",
        info.id, info.version
    );
    let fault = WireFault::new(ErrorCode::Unsupported, message);
    Err(fault
        .hint("nothing was created; upgrade every member first")
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_setting_that_is_in_use_needs_its_release() {
        let needed = |rate: &str| {
            release_needed_for(&Settings {
                max_rate: rate.into(),
                ..Settings::default()
            })
        };

        assert_eq!(needed("5/s"), Some(Release([0, 16, 0])));
        assert_eq!(needed("off"), None);
    }
}
