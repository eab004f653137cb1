//! The client interface: which handler answers which method.

use super::peer::PeerServer;
use super::{children, cluster, jobs, queues, records, schedules, topics, upkeep, users};
use crate::api::{Api, Session};
use narad_base::methods;
use narad_base::methods::RpcResult;
use narad_control::calls;
use narad_schema::client_capnp::node;
use std::rc::Rc;

impl node::Server for Session {
    async fn info(
        self: Rc<Self>,
        _: node::InfoParams,
        mut results: node::InfoResults,
    ) -> Result<(), capnp::Error> {
        calls::fill_node_info_response(results.get(), self.ctx());
        Ok(())
    }

    methods! { node through Session::begin_call:
        produce [Produce] => records::produce,
        produce_full [Produce] => records::produce_full,
        consume [Consume] => records::consume,
        ack [Ack] => records::ack,
        nack [Nack] => records::nack,
        extend [Extend] => records::extend,
        postpone [Postpone] => records::postpone,
        reject [Reject] => records::reject,
        cancel [Cancel] => queues::cancel,
        replay [Replay] => records::replay,
        create_topic => topics::create,
        list_topics => topics::list,
        describe_topic => topics::describe,
        alter_topic => topics::alter,
        alter_and_grow_topic => topics::alter_and_grow,
        delete_topic => topics::delete,
        preview_removal => topics::preview_removal,
        create_child => children::create,
        attach_child => children::attach,
        detach_child => children::detach,
        grow_topic => children::grow,
        locate => topics::locate,
        farewell => topics::farewell,
        members => cluster::members,
        moves => cluster::moves,
        plan => cluster::plan,
        decommission_nodes => cluster::decommission_nodes,
        plan_even_out => cluster::plan_even_out,
        move_to => cluster::move_to,
        cancel_move => cluster::cancel_move,
        decommission => cluster::decommission,
        throttle => cluster::throttle,
        pause_rebalance => cluster::pause,
        forget => cluster::forget,
        confirm_clock => cluster::confirm_clock,
        finalize_upgrade => cluster::finalize_upgrade,
        peer => peer,
        login => users::login,
        list_users => users::list,
        add_user => users::add,
        change_grants => users::change_grants,
        set_secret => users::set_secret,
        set_access_key => users::set_access_key,
        set_quota => users::set_quota,
        delete_user => users::delete,
        trim_topic => upkeep::trim,
        purge_topic => queues::purge,
        purge_topic_and_ids => queues::purge_with_ids,
        purge_key => queues::purge_key,
        list_keys => queues::keys,
        pause_topic => queues::pause,
        list_consumers => queues::consumers,
        list_jobs => jobs::list,
        find_jobs => jobs::find,
        settle_job => queues::settle_job,
        redrive_job => queues::redrive_job,
        set_schedule => schedules::set,
        delete_schedule => schedules::delete,
        pause_schedule => schedules::pause,
        list_schedules => schedules::list,
        report => upkeep::report,
        backup => upkeep::backup,
    }
}

async fn peer(api: &Api, params: node::PeerParams, results: &mut node::PeerResults) -> RpcResult {
    let sender = calls::authorize_peer(api.ctx(), &api.caller, &params)?;

    // However many clients there are, they must not keep a member out.
    if !api.memory_slot.is_admitted() {
        let who = api.caller.who.clone();
        let memory = &api.shard().memory;
        memory.admit_regardless(api.ctx(), &api.memory_slot, who, api.caller.from);
    }

    let server = PeerServer::new(api.shard().clone(), sender, api.connection.clone());
    results.get().set_peer(narad_wire::rpc::new_client(server));
    Ok(())
}
