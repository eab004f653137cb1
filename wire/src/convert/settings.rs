//! Topic settings on the wire, where 0 or empty stands for the default.

use super::fields::mirror;
use crate::duration::{parse_backoff, show_backoff};
use crate::error::{ErrorCode, WireError, WireFault};
use crate::view::Settings;
use narad_core::ids::TopicName;
use narad_core::leases::Backoff;
use narad_core::meta::{Rate, Setting, TopicSettings};
use narad_schema::client_capnp::{Setting as WireSetting, topic_settings};

/// Converts a topic setting between its stored type and `T`, its type in the API.
trait Stored<T>: Sized {
    fn store(sent: &T) -> Result<Self, WireError>;
    fn sent(&self) -> T;
}

impl<T: Copy> Stored<T> for T {
    fn store(sent: &T) -> Result<Self, WireError> {
        Ok(*sent)
    }

    fn sent(&self) -> T {
        *self
    }
}

impl<T: Copy + Default> Stored<T> for Option<T> {
    fn store(sent: &T) -> Result<Self, WireError> {
        Ok(Some(*sent))
    }

    fn sent(&self) -> T {
        self.unwrap_or_default()
    }
}

fn invalid(message: String) -> WireError {
    let fault = WireFault::new(ErrorCode::Invalid, message);
    fault
        .hint("correct that setting; nothing was changed")
        .into()
}

impl Stored<String> for Option<TopicName> {
    fn store(sent: &String) -> Result<Self, WireError> {
        TopicName::parse(sent)
            .map(Some)
            .map_err(|error| invalid(format!("dead-letter topic name {error}")))
    }

    fn sent(&self) -> String {
        self.as_ref()
            .map_or_else(String::new, |name| name.0.clone())
    }
}

impl Stored<String> for Option<Backoff> {
    fn store(sent: &String) -> Result<Self, WireError> {
        parse_backoff(sent).map_err(invalid)
    }

    fn sent(&self) -> String {
        self.map_or_else(String::new, show_backoff)
    }
}

impl Stored<String> for Option<Rate> {
    fn store(sent: &String) -> Result<Self, WireError> {
        Rate::parse(sent).map_err(|why| invalid(why.to_string()))
    }

    fn sent(&self) -> String {
        self.map_or_else(String::new, |rate| rate.to_string())
    }
}

macro_rules! conversions {
    ($($(#[$doc:meta])* $variant:ident $field:ident: $stored:ty = $default:expr, $sent:ty, $unit:ident;)*) => {
        mirror!(settings_view, topic_settings, Settings; $($field),*);

        /// Converts topic settings from their API form to their stored form, filling in defaults.
        ///
        /// # Errors
        /// [`WireError::Fault`] for a topic name, a backoff or a rate that is not valid.
        pub fn settings_from_view(view: &Settings) -> Result<TopicSettings, WireError> {
            let mut settings = TopicSettings::default();
            $(if view.$field != <$sent>::default() {
                settings.$field = Stored::store(&view.$field)?;
            })*
            settings.ordered |= settings.replace_waiting;
            Ok(settings)
        }

        /// Converts stored topic settings to their API form.
        pub fn settings_to_view(settings: &TopicSettings) -> Settings {
            Settings { $($field: settings.$field.sent(),)* }
        }

        /// Converts the identifier of a topic setting to its Cap'n Proto enum value.
        pub const fn setting_to_wire(setting: Setting) -> WireSetting {
            match setting { $(Setting::$variant => WireSetting::$variant,)* }
        }

        /// Converts a Cap'n Proto enum value to the identifier of a topic setting.
        pub const fn setting_from_wire(setting: WireSetting) -> Setting {
            match setting { $(WireSetting::$variant => Setting::$variant,)* }
        }
    };
}
narad_core::topic_settings!(conversions);

/// Decodes a topic's settings, and fills in their defaults.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_settings(reader: topic_settings::Reader<'_>) -> Result<TopicSettings, WireError> {
    settings_from_view(&read_settings_view(reader)?)
}

/// Encodes a topic's settings into a Cap'n Proto message.
pub fn write_settings(builder: topic_settings::Builder<'_>, settings: &TopicSettings) {
    write_settings_view(builder, &settings_to_view(settings));
}
