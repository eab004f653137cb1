//! The flags for a topic's settings.

use narad_core::meta::{BadRate, Rate, Setting};
use narad_text::units::{
    format_count, format_exact_millis, format_size, normalize_backoff_text, parse_ms, parse_size,
};
use narad_text::user_input::number::parse_integer;
use narad_wire::view::Settings;

fn size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    parse_size(text)?
        .try_into()
        .map_err(|_| "it is too large".into())
}

fn rate(text: &str) -> Result<String, BadRate> {
    // The count may be written as any other number on the command line.
    let plain = text
        .split_once('/')
        .and_then(|(count, unit)| Some(format!("{}/{unit}", parse_integer::<u64>(count).ok()?)));
    let text = plain.unwrap_or_else(|| text.into());
    Rate::parse(&text).map(|_| text)
}

/// A boolean flag: `--flag` turns the setting on, and `--flag=false` turns it off.
fn switch(flag: clap::Arg) -> clap::Arg {
    let flag = flag.num_args(0..=1).require_equals(true);
    flag.default_missing_value("true")
        .hide_possible_values(true)
}

/// The section of the help that lists a setting.
const fn heading(setting: Setting) -> &'static str {
    use Setting::*;

    match setting {
        VisibilityMs | MaxLeases | MaxAckedAhead | MaxRate | Paused | MaxDeliveries
        | DeadLetter | RetryBackoff | FeedOnly => "Delivery",
        RetentionMs | RetentionBytes | MaxRecordBytes | QuotaBytes | DeleteAcked => "Storage",
        Ordered | ReplaceWaiting | Fair | KeyMaxLeases | DedupWindowMs | DedupUntilDone => {
            "Keys and dedup ids"
        }
    }
}

macro_rules! parser {
    (MS, $sent:ty) => {
        parse_ms::<$sent>
    };
    (SIZE, $sent:ty) => {
        size::<$sent>
    };
    (RANGE, $sent:ty) => {
        normalize_backoff_text
    };
    (RATE, $sent:ty) => {
        rate
    };
    (N, $sent:ty) => {
        parse_integer::<$sent>
    };
    (BOOL, $sent:ty) => {
        clap::builder::BoolishValueParser::new()
    };
    ($plain:ident, $sent:ty) => {
        clap::value_parser!($sent)
    };
}

/// Formats a parsed value with its unit.
macro_rules! shown {
    (MS, $value:ident) => {
        amount_or_default(*$value, format_exact_millis)
    };
    (SIZE, $value:ident) => {
        amount_or_default(*$value, format_size)
    };
    (N, $value:ident) => {
        amount_or_default(*$value, format_count)
    };
    (BOOL, $value:ident) => {
        if *$value { "on" } else { "off" }
    };
    ($text:ident, $value:ident) => {
        if $value.is_empty() {
            "none"
        } else {
            $value.as_str()
        }
    };
}

fn amount_or_default(amount: impl Into<u64>, format: fn(u64) -> String) -> String {
    match amount.into() {
        0 => "default".into(),
        amount => format(amount),
    }
}

/// A field's name in words, without the unit that its value shows.
fn label(field: &str) -> String {
    let name = field.trim_end_matches("_ms").trim_end_matches("_bytes");
    name.replace('_', " ")
}

macro_rules! flags {
    ($($(#[$doc:meta])* $variant:ident $field:ident: $stored:ty = $default:expr, $sent:ty, $unit:ident;)*) => {
        /// Settings of a topic; 0 or none takes one back to its default.
        #[derive(Clone, Debug, clap::Args)]
        #[command(
            mut_arg("ordered", switch),
            mut_arg("delete_acked", switch),
            mut_arg("feed_only", switch),
            mut_arg("dedup_until_done", switch),
            mut_arg("replace_waiting", switch),
            mut_arg("fair", switch),
            // The paused setting is meant to be changed with `topic pause`.
            mut_arg("paused", |flag| switch(flag).hide(true)),
            // It has no effect, but scripts may still pass it.
            mut_arg("max_acked_ahead", |flag| flag.hide(true)),
            mut_arg("dedup_window_ms", |flag| flag.visible_alias("dedup-window")),
        )]
        pub struct TopicSettingArgs { $(
            $(#[$doc])*
            #[arg(long, value_name = stringify!($unit), value_parser = parser!($unit, $sent), help_heading = heading(Setting::$variant))]
            pub $field: Option<$sent>,
        )* }

        impl TopicSettingArgs {
            /// Each given setting as it was understood, as in `dedup window 3.6 s`.
            pub(super) fn describe(&self) -> Vec<String> {
                let mut given = Vec::new();
                $(if let Some(value) = &self.$field {
                    given.push(format!("{} {}", label(stringify!($field)), shown!($unit, value)));
                })*
                given
            }

            /// The topic settings given on the command line: their values, and which settings were
            /// given.
            pub(super) fn named(self) -> (Settings, Vec<Setting>) {
                let named = [$(self.$field.is_some().then_some(Setting::$variant)),*];
                let mut view = Settings::default();
                $(view.$field = self.$field.unwrap_or_default();)*
                (view, named.into_iter().flatten().collect())
            }
        }
    };
}
narad_core::topic_settings!(flags);
