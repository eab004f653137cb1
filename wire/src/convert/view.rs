//! Cap'n Proto conversions for the admin API's response types: topics, members, moves and so on.

use super::fields::mirror;
use super::{list_len, text, write_each};
use crate::error::WireError;
use crate::view::{
    Backlog, Bottleneck, ConsumerView, CopyTimesView, EvenOutView, Fact, FactKind, FreezeSplitView,
    JobAction, JobState, KeyJobs, LoadView, LossView, LostCopyView, LostPartitionView, MemberView,
    MoveView, NodeOutlookView, NodeView, PartitionView, PlanStepView, TopicView, TouchView,
    Unreached, UserView,
};
use crate::{read_fields, write_fields};
use narad_schema::client_capnp::{
    self, consumer, copy_times, even_out, freeze_split, hold, key_jobs, load, loss, lost_copy,
    lost_partition, member, move_, node_info, node_outlook, partition_info, plan_step, topic,
    touch, unreached, user,
};

mirror!(node, node_info, NodeView;
    id, version, shards, max_record_bytes, max_batch_bytes, max_batch_records, incarnation);
mirror!(unreached, unreached, Unreached; node, reason);
mirror!(consumer, consumer, ConsumerView;
    name, user, address, held, oldest_lease_ms, oldest_partition, oldest_offset, acks_per_s, idle_ms);
mirror!(touch, touch, TouchView; topic, relation, records, exact, note);
mirror!(split, freeze_split, FreezeSplitView;
    settle_us, drain_us, persist_us, install_us, flip_us, takeover_us);
mirror!(copy_times, copy_times, CopyTimesView;
    throttle_us, source_disk_us, link_us, target_disk_us, processor_us, source_or_link_us);
mirror!(plan_step, plan_step, PlanStepView; topic, partition, from, to, reason, bytes);
mirror!(load, load, LoadView; bytes, records_per_hour, written_bytes_per_s, discounted_bytes);
mirror!(node_outlook, node_outlook, NodeOutlookView; node, fair(load), now(load), after(load));
mirror!(even_out, even_out, EvenOutView;
    steps[plan_step], later[plan_step], nodes[node_outlook], partial, notes[], waits_for);
mirror!(user, user, UserView; name, login, grants[], created_ms, updated_ms, quota_partitions);
mirror!(lost_copy, lost_copy, LostCopyView; topic, partition, epoch, end, from);
mirror!(loss, loss, LossView;
    partitions[lost_partition], inbound, undispatched, told, copies[lost_copy], deaths, notes[]);

/// `both_ways!(x, Enum; variants)` defines `x_to_wire` and `x_from_wire` for an enum of the same
/// name in the schema.
macro_rules! both_ways {
    ($name:ident, $enum:ident; $($variant:ident),*) => {
        pastey::paste! {
            #[doc = concat!("A [`", stringify!($enum), "`] on the wire.")]
            pub const fn [<$name _to_wire>](ours: $enum) -> client_capnp::$enum {
                match ours { $($enum::$variant => client_capnp::$enum::$variant),* }
            }

            #[doc = concat!("The [`", stringify!($enum), "`] that the wire names.")]
            pub const fn [<$name _from_wire>](sent: client_capnp::$enum) -> $enum {
                match sent { $(client_capnp::$enum::$variant => $enum::$variant),* }
            }
        }
    };
}
both_ways!(job_state, JobState; Waiting, InFlight, Delayed);
both_ways!(job_action, JobAction; GiveBack, DeadLetter, Discard);

/// Reads a [`KeyJobs`].
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_key_jobs(reader: key_jobs::Reader<'_>) -> Result<KeyJobs, WireError> {
    Ok(KeyJobs {
        key: reader.has_key().then_some(reader.get_key()?.to_vec()),
        ..read_fields!(reader, KeyJobs; partition, ready, in_flight, delayed, oldest_ready_ms)
    })
}

/// Writes a [`KeyJobs`].
pub fn write_key_jobs(mut builder: key_jobs::Builder<'_>, view: &KeyJobs) {
    if let Some(key) = &view.key {
        builder.set_key(key);
    }
    write_fields!(builder, view; partition, ready, in_flight, delayed, oldest_ready_ms);
}

/// Decodes a topic's description from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_topic(reader: topic::Reader<'_>) -> Result<TopicView, WireError> {
    let mut view = read_fields!(reader, TopicView; id, name, parent, attached, delay_ms,
        children[child], partitions[partition], dead_letter_missing, at_quota,
        dead_letter_sources[], settings(settings_view), failures, undispatched);
    view.max_rate_share = view.max_rate_share();

    // The node sends all warnings in one list, including those that the view derives itself.
    let derived = view.warnings();
    for warning in reader.get_warnings()?.iter() {
        let warning = text(warning?)?;
        if !derived.contains(&warning) {
            view.cluster_warnings.push(warning);
        }
    }
    Ok(view)
}

/// Encodes a topic's description into an RPC response.
pub fn write_topic(mut builder: topic::Builder<'_>, view: &TopicView) {
    let warnings = view.warnings();
    if !warnings.is_empty() {
        builder
            .set_warnings(&warnings[..])
            .expect("a list of texts");
    }
    write_fields!(builder, view; id, name, parent, attached, delay_ms, children[child],
        partitions[partition], dead_letter_missing, at_quota, dead_letter_sources[],
        settings(settings_view), failures, undispatched);
}

/// Decodes a partition's status from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_partition(reader: partition_info::Reader<'_>) -> Result<PartitionView, WireError> {
    Ok(PartitionView {
        index: reader.get_index(),
        owner: text(reader.get_owner()?)?,
        epoch: reader.get_epoch(),
        target: text(reader.get_target()?)?,
        move_id: reader.get_move_id(),
        handoff_id: reader.get_handoff_id(),
        start: reader.get_start(),
        hwm: reader.get_hwm(),
        frontier: reader.get_frontier(),
        bytes: reader.get_bytes(),
        known: reader.get_known(),
        segments: reader.get_segments(),
        backlog: super::read_backlog(reader.get_backlog()?),
        failure: text(reader.get_failure()?)?,
        expiring: reader
            .has_expiring()
            .then_some(super::read_expiring(reader.get_expiring()?)),
    })
}

/// Encodes a partition's status into an RPC response.
pub fn write_partition(mut builder: partition_info::Builder<'_>, view: &PartitionView) {
    builder.set_index(view.index);
    builder.set_owner(&view.owner);
    builder.set_epoch(view.epoch);
    builder.set_target(&view.target);
    builder.set_move_id(view.move_id);
    builder.set_handoff_id(view.handoff_id);
    builder.set_start(view.start);
    builder.set_hwm(view.hwm);
    builder.set_frontier(view.frontier);
    builder.set_bytes(view.bytes);
    builder.set_known(view.known);
    builder.set_segments(view.segments);

    if let Some(expiring) = view.expiring {
        super::write_expiring(builder.reborrow().init_expiring(), expiring);
    }
    // Omit an empty failure and an empty backlog: most partitions have neither, and a response
    // lists up to 100,000.
    if !view.failure.is_empty() {
        builder.set_failure(&view.failure);
    }
    if view.backlog != Backlog::default() {
        super::write_backlog(builder.init_backlog(), &view.backlog);
    }
}

/// Decodes a cluster member's status from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_member(reader: member::Reader<'_>) -> Result<MemberView, WireError> {
    let if_reported = |value| (!reader.get_untold()).then_some(value);
    let load = read_load(reader.get_load()?)?;
    let disk_warning = text(reader.get_disk_warning()?)?;

    Ok(MemberView {
        disk_free_bytes: if_reported(reader.get_disk_free_bytes()),
        disk_used_bytes: if_reported(reader.get_disk_used_bytes()),
        undispatched: if_reported(reader.get_undispatched()),
        disk_warning: Some(disk_warning).filter(|text| !text.is_empty()),
        load: reader.has_load().then_some(load),
        ..read_fields!(reader, MemberView; id, addr, bulk_addr, http_addr, status, draining, role,
            owned, inbound, outbound, shards, version, held, failed_partitions, incarnation,
            disk_hung, suspects[unreached], health, facts[fact], finalizes_manually, first_release)
    })
}

/// Encodes a cluster member's status into an RPC response.
pub fn write_member(mut builder: member::Builder<'_>, view: &MemberView) {
    builder.set_disk_free_bytes(view.disk_free_bytes.unwrap_or(0));
    builder.set_disk_used_bytes(view.disk_used_bytes.unwrap_or(0));
    builder.set_undispatched(view.undispatched.unwrap_or(0));
    builder.set_untold(view.disk_free_bytes.is_none());
    if let Some(warning) = &view.disk_warning {
        builder.set_disk_warning(warning);
    }
    if let Some(load) = &view.load {
        write_load(builder.reborrow().init_load(), load);
    }
    let holds = builder.reborrow().init_holds(list_len(view.facts.len()));
    write_each(holds, &view.facts, write_hold);

    write_fields!(builder, view; id, addr, bulk_addr, http_addr, status, draining, role, owned,
        inbound, outbound, shards, version, held, failed_partitions, incarnation, disk_hung,
        suspects[unreached], health, facts[fact], finalizes_manually, first_release);
}

/// A hold is the part of a fact that programs of 0.21.0 may read instead.
fn write_hold(mut builder: hold::Builder<'_>, fact: &Fact) {
    let (kind, count) = match fact.kind {
        FactKind::NoReceiver => (hold::Kind::NoReceiver, 0),
        // The fact counts the voters that would be left.
        FactKind::MinVoters => (hold::Kind::MinVoters, fact.count.saturating_add(1)),
        _ => (hold::Kind::Other, fact.count),
    };
    builder.set_kind(kind);
    builder.set_count(count);
}

/// Decodes a move from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_move(reader: move_::Reader<'_>) -> Result<MoveView, WireError> {
    let times = read_copy_times(reader.get_copy_times()?)?;

    Ok(MoveView {
        bottleneck: Bottleneck::from_name(&text(reader.get_bottleneck()?)?),
        copy_times: reader.has_copy_times().then_some(times),
        ..read_fields!(reader, MoveView; topic, partition, source, target, move_id, phase,
            bytes_done, bytes_left, bytes_per_s, write_bytes_per_s, passes, converged, elapsed_ms,
            freeze_us, split(split), last_error, handoff_id, outcome, tails[], manual,
            frozen_for_us, damaged_records, damage, ready_us, reread_bytes, waits_for,
            ended_at_ms)
    })
}

/// Encodes a move into an RPC response.
pub fn write_move(mut builder: move_::Builder<'_>, view: &MoveView) {
    if let Some(part) = view.bottleneck {
        builder.set_bottleneck(part.name());
    }
    if let Some(times) = &view.copy_times {
        write_copy_times(builder.reborrow().init_copy_times(), times);
    }

    write_fields!(builder, view; topic, partition, source, target, move_id, phase, bytes_done,
        bytes_left, bytes_per_s, write_bytes_per_s, passes, converged, elapsed_ms, freeze_us,
        split(split), last_error, handoff_id, outcome, tails[], manual, frozen_for_us,
        damaged_records, damage, ready_us, reread_bytes, waits_for, ended_at_ms);
}

/// Encodes the partition moves of a rebalance plan.
pub fn write_plan_steps(
    list: capnp::struct_list::Builder<'_, plan_step::Owned>,
    steps: &[PlanStepView],
) {
    write_each(list, steps, write_plan_step);
}

pub(crate) fn read_lost_partition(
    reader: lost_partition::Reader<'_>,
) -> Result<LostPartitionView, WireError> {
    Ok(LostPartitionView {
        bytes: reader.get_bytes_told().then(|| reader.get_bytes()),
        ..read_fields!(reader, LostPartitionView; topic, partition, epoch, target)
    })
}

pub(crate) fn write_lost_partition(
    mut builder: lost_partition::Builder<'_>,
    view: &LostPartitionView,
) {
    builder.set_bytes(view.bytes.unwrap_or(0));
    builder.set_bytes_told(view.bytes.is_some());
    write_fields!(builder, view; topic, partition, epoch, target);
}
