//! The settings of a topic, as clients give and see them.

use narad_core::meta::{Rate, Setting};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

macro_rules! all_settings {
    ($($(#[$doc:meta])* $variant:ident $field:ident: $stored:ty = $default:expr, $sent:ty, $unit:ident;)*) => {
        /// Settings of a topic. 0 or empty means the default.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(default)]
        #[schemars(rename = "TopicSettingsView")]
        #[non_exhaustive]
        pub struct Settings { $($(#[$doc])* pub $field: $sent,)* }

        impl Settings {
            /// The settings that are neither 0 nor empty.
            pub(crate) fn named(&self) -> Vec<Setting> {
                let named = [$((self.$field != <$sent>::default()).then_some(Setting::$variant)),*];
                named.into_iter().flatten().collect()
            }
        }
    };
}
narad_core::topic_settings!(all_settings);

impl Settings {
    /// Whether `max_rate` names a limit.
    pub fn has_max_rate(&self) -> bool {
        matches!(Rate::parse(&self.max_rate), Ok(Some(_)))
    }

    /// The partitions of a new topic whose creator names no number. A rate is shared between
    /// partitions, so only a topic with one partition reaches it whatever its keys.
    pub fn default_partitions(&self) -> u32 {
        match self.has_max_rate() {
            true => 1,
            false => narad_core::defaults::DEFAULT_PARTITIONS,
        }
    }
}
