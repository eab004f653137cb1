//! Copies fields that have the same name in a view and in its Cap'n Proto struct.
//!
//! In a list of fields, `name` is a number or text, `name[]` a list of those, `name(x)` a struct
//! that `read_x` and `write_x` of this module convert, and `name[x]` a list of such structs.

use crate::error::WireError;
use capnp::{primitive_list, struct_list, text, text_list};

/// A Rust type that can be decoded from `W`, the value that a generated Cap'n Proto getter returns.
pub trait FromWire<W>: Sized {
    /// Copies the field out of the message.
    ///
    /// # Errors
    /// [`WireError::Protocol`] when the bytes are not valid.
    fn from_wire(wire: W) -> Result<Self, WireError>;
}

/// A Rust type that can be passed to a generated Cap'n Proto setter.
pub trait ToWire {
    /// The type that the generated Cap'n Proto setter takes.
    type Wire<'a>
    where
        Self: 'a;
    /// Borrows or copies the field as the setter's argument.
    fn to_wire(&self) -> Self::Wire<'_>;
}

macro_rules! scalars {
    ($($scalar:ty),*) => { $(
        impl FromWire<$scalar> for $scalar {
            fn from_wire(wire: Self) -> Result<Self, WireError> { Ok(wire) }
        }

        impl ToWire for $scalar {
            type Wire<'a> = Self;
            fn to_wire(&self) -> Self { *self }
        }
    )* };
}
scalars!(bool, u32, u64, f64);

impl ToWire for String {
    type Wire<'a> = &'a str;
    fn to_wire(&self) -> &str {
        self
    }
}

impl FromWire<capnp::Result<text::Reader<'_>>> for String {
    fn from_wire(wire: capnp::Result<text::Reader<'_>>) -> Result<Self, WireError> {
        super::text(wire?)
    }
}

impl FromWire<capnp::Result<text_list::Reader<'_>>> for Vec<String> {
    fn from_wire(wire: capnp::Result<text_list::Reader<'_>>) -> Result<Self, WireError> {
        wire?.iter().map(String::from_wire).collect()
    }
}

impl FromWire<capnp::Result<primitive_list::Reader<'_, u64>>> for Vec<u64> {
    fn from_wire(wire: capnp::Result<primitive_list::Reader<'_, u64>>) -> Result<Self, WireError> {
        Ok(wire?.iter().collect())
    }
}

/// Encodes each item into a Cap'n Proto list of the same length.
pub fn write_each<O: capnp::traits::OwnedStruct, T>(
    mut list: struct_list::Builder<'_, O>,
    items: &[T],
    write: impl Fn(O::Builder<'_>, &T),
) {
    for (index, item) in (0u32..).zip(items) {
        write(list.reborrow().get(index), item);
    }
}

/// `read_fields!(reader, View; fields)` decodes the listed fields of a Cap'n Proto struct into the
/// Rust struct `View`, with defaults for its other fields.
#[macro_export]
macro_rules! read_fields {
    (@ $got:expr, $([])?) => { $crate::convert::FromWire::from_wire($got)? };
    (@ $got:expr, ($with:ident)) => { $crate::convert::paste!($crate::convert::[<read_ $with>]($got?)?) };
    (@ $got:expr, [$with:ident]) => {
        $got?.iter().map($crate::convert::paste!($crate::convert::[<read_ $with>])).collect::<Result<_, _>>()?
    };
    ($reader:ident, $view:ty; $($field:ident $(($one:ident))? $([$($each:ident)?])?),*) => {{
        let mut view = <$view>::default();
        $(
            let got = $crate::convert::paste!($reader.[<get_ $field>]());
            view.$field = $crate::read_fields!(@ got, $(($one))? $([$($each)?])?);
        )*
        view
    }};
}

/// `write_fields!(builder, view; fields)` encodes the listed fields of a Rust struct into a Cap'n
/// Proto struct.
#[macro_export]
macro_rules! write_fields {
    (@ $to:ident, $view:ident, $field:ident) => {
        $crate::convert::paste!($to.[<set_ $field>]($crate::convert::ToWire::to_wire(&$view.$field)))
    };
    (@ $to:ident, $view:ident, $field:ident []) => {
        $crate::convert::paste!($to.[<set_ $field>](&$view.$field[..]).expect("a list of plain values"))
    };
    (@ $to:ident, $view:ident, $field:ident ($with:ident)) => {
        $crate::convert::paste!($crate::convert::[<write_ $with>]($to.reborrow().[<init_ $field>](), &$view.$field))
    };
    (@ $to:ident, $view:ident, $field:ident [$with:ident]) => {
        $crate::convert::paste!({
            let list = $to.reborrow().[<init_ $field>]($crate::convert::list_len($view.$field.len()));
            $crate::convert::write_each(list, &$view.$field, $crate::convert::[<write_ $with>]);
        })
    };
    ($builder:expr, $view:ident; $($field:ident $(($one:ident))? $([$($each:ident)?])?),*) => {{
        let mut builder = $builder;
        $($crate::write_fields!(@ builder, $view, $field $(($one))? $([$($each)?])?);)*
    }};
}

/// `mirror!(x, wire_module, View; fields)` defines `read_x` and `write_x`. It must name every field
/// of the view.
macro_rules! mirror {
    ($name:ident, $wire:ident, $view:ident; $($field:ident $(($one:ident))? $([$($each:ident)?])?),*) => {
        pastey::paste! {
            #[doc = concat!("Reads a [`", stringify!($view), "`].")]
            ///
            /// # Errors
            /// [`WireError::Protocol`] when the bytes are not valid.
            pub fn [<read_ $name>](reader: $wire::Reader<'_>) -> Result<$view, WireError> {
                Ok($crate::read_fields!(reader, $view; $($field $(($one))? $([$($each)?])?),*))
            }

            #[doc = concat!("Writes a [`", stringify!($view), "`].")]
            pub fn [<write_ $name>](builder: $wire::Builder<'_>, view: &$view) {
                let $view { $($field: _),* } = view;
                $crate::write_fields!(builder, view; $($field $(($one))? $([$($each)?])?),*);
            }
        }
    };
}
pub(super) use mirror;
