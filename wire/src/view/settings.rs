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

macro_rules! first_settings {
    ($($field:ident: $sent:ty),*) => {
        /// The subset of [`Settings`] that every release has. Programs build it with a struct
        /// literal, so no field may be added.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(default)]
        pub struct TopicSettingsView { $(
            #[doc = concat!("See [`Settings::", stringify!($field), "`].")]
            pub $field: $sent,
        )* }

        impl From<&TopicSettingsView> for Settings {
            fn from(first: &TopicSettingsView) -> Self {
                let TopicSettingsView { $($field),* } = first.clone();
                Self { $($field,)* ..Self::default() }
            }
        }

        impl From<&Settings> for TopicSettingsView {
            fn from(all: &Settings) -> Self {
                let Settings { $($field,)* .. } = all.clone();
                Self { $($field),* }
            }
        }
    };
}
first_settings!(
    visibility_ms: u64, retention_ms: u64, retention_bytes: u64, max_record_bytes: u32,
    max_deliveries: u32, dead_letter: String, max_leases: u32, max_acked_ahead: u32
);
