//! Cap'n Proto conversions for the admin API's response types: topics, members, moves and so on.

use super::fields::mirror;
use super::{read_facts, text};
use crate::error::WireError;
use crate::view::{
    Backlog, Bottleneck, ConsumerView, CopyTimesView, DrainBlockerView, EvenOutView,
    FreezeSplitView, FullMemberView, FullMoveView, FullTopicView, HoldKind, JobAction, JobState,
    KeyJobs, LoadView, LossView, LostCopyView, LostPartitionView, MemberView, MoveView,
    NodeOutlookView, NodeView, PartitionView, PlanStepView, TopicView, TouchView, Unreached,
    UserView, older_sentences,
};
use crate::{read_fields, write_fields};
use narad_schema::client_capnp::{
    self, consumer, copy_times, even_out, freeze_split, key_jobs, load, loss, lost_copy,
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
mirror!(move, move_, MoveView;
    topic, partition, source, target, move_id, phase, bytes_done, bytes_left, bytes_per_s,
    write_bytes_per_s, passes, converged, elapsed_ms, freeze_us, split(split), last_error,
    handoff_id, outcome, tails[], manual, frozen_for_us, damaged_records, damage);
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
    let all_settings = super::read_settings_view(reader.get_settings()?)?;
    Ok(TopicView {
        settings: (&all_settings).into(),
        all_settings,
        ..crate::read_fields!(reader, TopicView; id, name, parent, attached, delay_ms, children[child],
            partitions[partition], dead_letter_missing, at_quota, dead_letter_sources[])
    })
}

/// Encodes a topic's description into an RPC response.
pub fn write_topic(builder: topic::Builder<'_>, view: &TopicView) {
    write_topic_with_warnings(builder, view, &view.warnings());
}

fn write_topic_with_warnings(
    mut builder: topic::Builder<'_>,
    view: &TopicView,
    warnings: &[String],
) {
    super::write_settings_view(builder.reborrow().init_settings(), &view.all_settings);
    if !warnings.is_empty() {
        builder.set_warnings(warnings).expect("a list of texts");
    }
    crate::write_fields!(builder, view; id, name, parent, attached, delay_ms, children[child],
        partitions[partition], dead_letter_missing, at_quota, dead_letter_sources[]);
}

/// Decodes a topic's description, with its failures, from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_full_topic(reader: topic::Reader<'_>) -> Result<FullTopicView, WireError> {
    let mut view = FullTopicView::new(read_topic(reader)?, reader.get_failures());
    view.undispatched = reader.get_undispatched();

    // The node sends all warnings in one list, including those that the view derives itself.
    let derived = view.topic.warnings();
    for warning in reader.get_warnings()?.iter() {
        let warning = text(warning?)?;
        if !derived.contains(&warning) {
            view.cluster_warnings.push(warning);
        }
    }
    Ok(view)
}

/// Encodes a topic's description, with its failures, into an RPC response.
pub fn write_full_topic(mut builder: topic::Builder<'_>, view: &FullTopicView) {
    builder.set_failures(view.failures);
    builder.set_undispatched(view.undispatched);
    write_topic_with_warnings(builder, view, &view.warnings());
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
    Ok(MemberView {
        id: text(reader.get_id()?)?,
        addr: text(reader.get_addr()?)?,
        bulk_addr: text(reader.get_bulk_addr()?)?,
        http_addr: text(reader.get_http_addr()?)?,
        status: text(reader.get_status()?)?,
        draining: reader.get_draining(),
        role: text(reader.get_role()?)?,
        owned: reader.get_owned(),
        inbound: reader.get_inbound(),
        outbound: reader.get_outbound(),
        shards: reader.get_shards(),
        version: text(reader.get_version()?)?,
        disk_free_bytes: if_reported(reader.get_disk_free_bytes()),
        disk_used_bytes: if_reported(reader.get_disk_used_bytes()),
        undispatched: if_reported(reader.get_undispatched()),
        held: text(reader.get_held()?)?,
        holds: Vec::from_iter(reader.get_holds()?.iter().map(|hold| DrainBlockerView {
            kind: hold.get_kind().unwrap_or(HoldKind::Other),
            count: hold.get_count(),
        })),
        failed_partitions: reader.get_failed_partitions(),
        incarnation: reader.get_incarnation(),
    })
}

/// Encodes a cluster member's status into an RPC response.
pub fn write_member(mut builder: member::Builder<'_>, view: &MemberView) {
    builder.set_id(&view.id);
    builder.set_addr(&view.addr);
    builder.set_bulk_addr(&view.bulk_addr);
    builder.set_http_addr(&view.http_addr);
    builder.set_status(&view.status);
    builder.set_draining(view.draining);
    builder.set_role(&view.role);
    builder.set_owned(view.owned);
    builder.set_inbound(view.inbound);
    builder.set_outbound(view.outbound);
    builder.set_shards(view.shards);
    builder.set_version(&view.version);
    builder.set_disk_free_bytes(view.disk_free_bytes.unwrap_or(0));
    builder.set_disk_used_bytes(view.disk_used_bytes.unwrap_or(0));
    builder.set_undispatched(view.undispatched.unwrap_or(0));
    builder.set_untold(view.disk_free_bytes.is_none());
    builder.set_held(&view.held);
    builder.set_failed_partitions(view.failed_partitions);
    builder.set_incarnation(view.incarnation);

    let holds = builder.init_holds(super::list_len(view.holds.len()));
    super::write_each(holds, &view.holds, |mut builder, hold| {
        builder.set_kind(hold.kind);
        builder.set_count(hold.count);
    });
}

/// Decodes a cluster member's status, with the warning about its disk, from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_full_member(reader: member::Reader<'_>) -> Result<FullMemberView, WireError> {
    let member = read_member(reader)?;
    let mut facts = read_facts(reader.get_facts()?)?;
    if facts.is_empty() {
        facts = older_sentences::obstacles_of(&member);
    }

    Ok(FullMemberView {
        member,
        facts,
        certificate_problem: None,
        load: reader
            .has_load()
            .then(|| read_load(reader.get_load()?))
            .transpose()?,
        disk_hung: reader.get_disk_hung(),
        health: text(reader.get_health()?)?,
        finalizes_manually: reader.get_finalizes_manually(),
        first_release: text(reader.get_first_release()?)?,
        suspects: reader
            .get_suspects()?
            .iter()
            .map(read_unreached)
            .collect::<Result<_, _>>()?,
        disk_warning: Some(text(reader.get_disk_warning()?)?).filter(|text| !text.is_empty()),
    })
}

/// Encodes a cluster member's status, with the warning about its disk, into an RPC response.
pub fn write_full_member(mut builder: member::Builder<'_>, view: &FullMemberView) {
    if let Some(warning) = &view.disk_warning {
        builder.set_disk_warning(warning);
    }
    if let Some(load) = &view.load {
        write_load(builder.reborrow().init_load(), load);
    }
    write_fields!(builder.reborrow(), view; disk_hung, suspects[unreached], health, facts[fact],
        finalizes_manually, first_release);
    write_member(builder, view);
}

/// Decodes a move, and what holds it back, from an RPC response.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_full_move(reader: move_::Reader<'_>) -> Result<FullMoveView, WireError> {
    let times = read_copy_times(reader.get_copy_times()?)?;
    Ok(FullMoveView {
        progress: read_move(reader)?,
        bottleneck: Bottleneck::from_name(&text(reader.get_bottleneck()?)?),
        copy_times: reader.has_copy_times().then_some(times),
        ready_us: reader.get_ready_us(),
        reread_bytes: reader.get_reread_bytes(),
        waits_for: text(reader.get_waits_for()?)?,
    })
}

/// Encodes a move, and what holds it back, into an RPC response.
pub fn write_full_move(mut builder: move_::Builder<'_>, view: &FullMoveView) {
    if let Some(part) = view.bottleneck {
        builder.set_bottleneck(part.name());
    }
    if let Some(times) = &view.copy_times {
        write_copy_times(builder.reborrow().init_copy_times(), times);
    }
    builder.set_ready_us(view.ready_us);
    builder.set_reread_bytes(view.reread_bytes);
    builder.set_waits_for(view.waits_for.as_str());
    write_move(builder, &view.progress);
}

/// Encodes the partition moves of a rebalance plan.
pub fn write_plan_steps(
    list: capnp::struct_list::Builder<'_, plan_step::Owned>,
    steps: &[PlanStepView],
) {
    super::write_each(list, steps, write_plan_step);
}

pub(crate) fn read_lost_partition(
    reader: lost_partition::Reader<'_>,
) -> Result<LostPartitionView, WireError> {
    Ok(LostPartitionView {
        // Older nodes do not set the `bytesTold` flag; from them, a size of 0 means unknown.
        bytes: (reader.get_bytes_told() || reader.get_bytes() > 0).then(|| reader.get_bytes()),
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
