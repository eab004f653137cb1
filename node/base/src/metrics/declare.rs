//! A macro that generates a metric's field, initial value and registration from one declaration.

/// A struct of metrics with `Default` and `register`. A row is
/// `field: Type = "name" in Unit, first value;`, where the unit and the value are optional, and its
/// comment is the metric's help. The fields after `and` are not registered.
macro_rules! declare {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $group:ident {
            $(
                $(#[doc = $help:literal])+
                $access:vis $field:ident: $kind:ty = $name:literal $(in $unit:ident)? $(, $first:expr)?;
            )*
        } $(and {
            $($(#[$note:meta])* $other_access:vis $other:ident: $other_kind:ty,)*
        })?
    ) => {
        $(#[$attribute])*
        $visibility struct $group {
            $($(#[doc = $help])+ $access $field: $kind,)*
            $($($(#[$note])* $other_access $other: $other_kind,)*)?
        }

        impl Default for $group {
            fn default() -> Self {
                Self {
                    $($field: declare!(@first $($first)?),)*
                    $($($other: Default::default(),)*)?
                }
            }
        }

        impl $group {
            pub(in crate::metrics) fn register(&self, registry: &mut prometheus_client::registry::Registry) {
                $(declare!(@register registry, $name, concat!($($help),+).trim(), self.$field.clone() $(, $unit)?);)*
            }
        }
    };
    (@first) => { Default::default() };
    (@first $first:expr) => { $first };
    (@register $registry:ident, $name:expr, $help:expr, $metric:expr) => {
        $registry.register($name, $help, $metric)
    };
    (@register $registry:ident, $name:expr, $help:expr, $metric:expr, $unit:ident) => {
        $registry.register_with_unit($name, $help, prometheus_client::registry::Unit::$unit, $metric)
    };
}

pub(super) use declare;
