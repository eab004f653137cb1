//! Cap'n Proto conversions for child topics, their positions in the parent's log, and their lag.

use super::fields::mirror;
use crate::error::WireError;
use crate::view::{Attach, AttachedView, ChildView};
use narad_core::fanout::{Cursor, Lag};
use narad_core::ids::{AttachEpoch, Offset, StreamId, TopicId};
use narad_schema::client_capnp::{attach, attached, child};
use narad_schema::peer_capnp::{cursor, lag};

mirror!(attach, attach, Attach; parent, delay_ms, from_start);
mirror!(attached, attached, AttachedView; topic(topic), epoch, begins[], unanswered[]);
mirror!(child, child, ChildView;
    id, name, epoch, delay_ms, owed_since_ms, lag_records, lag_bytes, lag_ms, dropped_records, lag_complete, not_due_records);
mirror!(cursor, cursor, Cursor; child, epoch, next, stream, stream_end);
mirror!(lag, lag, Lag; epoch, records, bytes, overdue_ms, dropped, not_due);

macro_rules! numbers {
    ($($name:ident($inner:ty)),*) => { $(
        impl super::FromWire<$inner> for $name {
            fn from_wire(wire: $inner) -> Result<Self, WireError> { Ok(Self(wire)) }
        }
        impl super::ToWire for $name {
            type Wire<'a> = $inner;
            fn to_wire(&self) -> $inner { self.0 }
        }
    )* };
}
numbers!(AttachEpoch(u64), Offset(u64), StreamId(u32), TopicId(u64));
