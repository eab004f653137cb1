//! Cap'n Proto conversions for the facts of plans and members.

use crate::error::WireError;
use crate::view::{Fact, FactKind};
use crate::{read_fields, write_fields};
use narad_schema::client_capnp::fact;

macro_rules! kinds {
    ($($kind:ident),*) => {
        const fn kind_to_wire(kind: FactKind) -> fact::Kind {
            match kind { $(FactKind::$kind => fact::Kind::$kind),* }
        }

        const fn kind_from_wire(kind: fact::Kind) -> FactKind {
            match kind { $(fact::Kind::$kind => FactKind::$kind),* }
        }
    };
}
kinds!(
    Other,
    Balanced,
    Skewed,
    Paused,
    NoReceiver,
    DiskFull,
    DiskHung,
    AwaitsDisk,
    Dead,
    SourceDead,
    TargetDead,
    Stuck,
    Retargeting,
    Cancelled,
    AtATime,
    Waiting,
    AwaitsJoins,
    Unplanned,
    Unlisted,
    NoPlace,
    NoRoom,
    SizesUnreported,
    NotMember,
    NotDraining,
    Owned,
    Inbound,
    EndedCopies,
    HeldCopies,
    Unreported,
    Undispatched,
    OwnerDead,
    Leader,
    LearnerFirst,
    MinVoters,
    OtherDrains,
    Quorum
);

/// Decodes a fact. A kind of a later release becomes [`FactKind::Other`].
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_fact(reader: fact::Reader<'_>) -> Result<Fact, WireError> {
    Ok(Fact {
        kind: reader.get_kind().map_or(FactKind::Other, kind_from_wire),
        ..read_fields!(reader, Fact; node, peer, count, needed, room_bytes, blocks, text)
    })
}

/// Encodes a fact.
pub fn write_fact(mut builder: fact::Builder<'_>, fact: &Fact) {
    builder.set_kind(kind_to_wire(fact.kind));
    write_fields!(builder, fact; node, peer, count, needed, room_bytes, blocks, text);
}

/// `read_plan!(results; fields)` decodes the plan in a response, which may have these fields beyond
/// those of every plan.
#[doc(hidden)]
#[macro_export]
macro_rules! read_plan {
    ($results:ident $(; $more:ident[])?) => {
        $crate::read_fields!($results, $crate::view::PlanView; steps[plan_step], later[plan_step],
            notes[], total_steps, total_bytes, facts[fact] $(, $more[])?)
    };
}
