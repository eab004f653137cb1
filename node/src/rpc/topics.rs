//! Topics: create, list, describe, locate, delete.
//!
//! What this file keeps true: what is listed is the metadata applied on this node, behind a barrier
//! where things are given up for not being listed.

use crate::context::NodeContext;
use crate::rpc::node::NodeServer;
use crate::rpc::refusal::done;
use crate::rpc::reply::{malformed, text, unproposed};
use crate::shard::describe::{by_name, view};
use crate::shard::faults;
use crate::shard::limits::SETTINGS_MAX;
use crate::shard::lookup::{lookup, topic_name};
use narad_core::ids::{ClusterId, NodeId, RecoveryId};
use narad_core::meta::{
    Command, Member, MemberStatus, MetaState, Refusal, Reply, Setting, TopicSettings,
};
use narad_schema::client_capnp::node;
use narad_wire::convert::{read_settings_view, setting_from_wire, settings_from_view};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{FarewellView, LocationView, MemberView, Retention, TopicView};
use std::collections::BTreeSet;

/// A member from the metadata alone.
fn member_view(state: &MetaState, member: &Member) -> MemberView {
    let holdings = state.holdings().remove(&member.id).unwrap_or_default();
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    MemberView {
        id: member.id.0.clone(),
        addr: member.addr.clone(),
        bulk_addr: member.bulk_addr.clone(),
        http_addr: member.http_addr.clone(),
        status: match member.status {
            MemberStatus::Alive => "alive".into(),
            MemberStatus::Dead => "dead".into(),
        },
        draining: member.draining,
        owned: count(holdings.owned),
        inbound: count(holdings.inbound),
        outbound: count(holdings.outbound),
        shards: member.shards,
        version: member.version.clone(),
        incarnation: member.incarnation.0,
        ..MemberView::default()
    }
}

/// All topics as applied here: before a start has caught up, that may be fewer than
/// there are. Nothing may be given up because it is not among them; see [`farewell`].
pub(crate) async fn list(server: &NodeServer, figures: bool) -> Result<Vec<TopicView>, WireFault> {
    if !figures {
        return Ok(all(&server.shard.ctx.state()));
    }
    let _permit = server.gate.enter().await?;
    Ok(server.shard.describe(None, Retention::default()).await)
}

fn all(state: &MetaState) -> Vec<TopicView> {
    by_name(state).map(|topic| view(topic)).collect()
}

/// Whether a node was removed, and all topics, both behind a barrier: whoever asks throws away what
/// belongs to no topic.
pub(crate) async fn farewell(
    server: &NodeServer,
    params: &node::FarewellParams,
) -> Result<FarewellView, WireFault> {
    let _permit = server.gate.enter().await?;
    let params = params.get().map_err(malformed)?;
    let cluster = Some(ClusterId(params.get_cluster())).filter(|id| id.0 != 0);
    let recovery = Some(RecoveryId(params.get_recovery())).filter(|id| id.0 != 0);
    let node = text(params.get_node())?;
    let node = NodeId::parse(&node).map_err(|error| {
        faults::invalid(
            format!("the node id {node:?} {error}"),
            "name the node whose disk it is",
        )
    })?;
    let ctx = &server.shard.ctx;
    ctx.barrier().await.map_err(|e| unproposed(&e))?;
    let state = ctx.state();
    Ok(FarewellView {
        removed: state.removed.contains_key(&node),
        lost: state.joined_in_lost(&node, cluster, recovery),
        topics: all(&state),
    })
}

/// Makes a topic.
pub(crate) async fn create(
    server: &NodeServer,
    params: &node::CreateTopicParams,
) -> Result<TopicView, WireFault> {
    let _permit = server.gate.enter().await?;
    let command = read_create(params)?;
    let ctx = &server.shard.ctx;
    let starting = !*ctx.confirmed.borrow();
    let (_, reply) = ctx.propose(command).await.map_err(|e| unproposed(&e))?;
    // A cluster has a leader a moment before its members have registered.
    if starting
        && matches!(
            reply,
            Reply::Refused {
                refusal: Refusal::NoReceiver
            }
        )
    {
        let fault = WireFault::new(ErrorCode::Unavailable, "the cluster is starting");
        return Err(fault.hint("try again in a moment").retry_after_ms(100));
    }
    let index = done(reply)?;
    let state = ctx.state();
    let topic = state
        .topics
        .get(&state.topic_id_at(index))
        .ok_or_else(|| faults::internal("create", "the topic was deleted at once"))?;
    Ok(view(topic))
}

fn read_create(params: &node::CreateTopicParams) -> Result<Command, WireFault> {
    let params = params.get().map_err(malformed)?;
    let name = topic_name(&text(params.get_name())?)?;
    let parent = match text(params.get_parent())? {
        none if none.is_empty() => None,
        parent => Some(topic_name(&parent)?),
    };
    let settings =
        read_settings_view(params.get_settings().map_err(malformed)?).map_err(malformed)?;
    Ok(Command::CreateTopic {
        name,
        partitions: params.get_partitions(),
        parent,
        settings: settings_from_view(&settings).map_err(malformed)?,
    })
}

/// Changes settings of the topic that has this name now.
pub(crate) async fn alter(
    server: &NodeServer,
    params: &node::AlterTopicParams,
) -> Result<TopicView, WireFault> {
    let _permit = server.gate.enter().await?;
    let (name, settings, change) = read_alter(params)?;
    let ctx = &server.shard.ctx;
    let topic = lookup(ctx, &name).await?.id;
    let command = Command::SetTopicSettings {
        topic,
        settings,
        change,
    };
    let (_, reply) = ctx.propose(command).await.map_err(|e| unproposed(&e))?;
    done(reply)?;
    let state = ctx.state();
    let topic = state.topics.get(&topic);
    let topic = topic.ok_or_else(|| faults::unknown_topic(&name))?;
    Ok(view(topic))
}

fn read_alter(
    params: &node::AlterTopicParams,
) -> Result<(String, TopicSettings, Vec<Setting>), WireFault> {
    let params = params.get().map_err(malformed)?;
    let name = text(params.get_name())?;
    let settings =
        read_settings_view(params.get_settings().map_err(malformed)?).map_err(malformed)?;
    let settings = settings_from_view(&settings).map_err(malformed)?;
    let list = params.get_change().map_err(malformed)?;
    // Each of them once is all that makes sense.
    if list.is_empty() || list.len() > SETTINGS_MAX {
        return Err(faults::invalid(
            format!("{} settings to change", list.len()),
            "name each setting that is to be changed once",
        ));
    }
    let change = list.iter().map(|setting| {
        let setting = setting.map_err(|_| {
            faults::invalid(
                "a setting that this node does not know",
                "upgrade the node first",
            )
        })?;
        Ok(setting_from_wire(setting))
    });
    Ok((name, settings, change.collect::<Result<_, WireFault>>()?))
}

/// Deletes the topic that has this name now.
pub(crate) async fn delete(server: &NodeServer, name: &str) -> Result<(), WireFault> {
    let _permit = server.gate.enter().await?;
    let ctx = &server.shard.ctx;
    let topic = lookup(ctx, name).await?.id;
    let (_, reply) = ctx
        .propose(Command::DeleteTopic { topic })
        .await
        .map_err(|e| unproposed(&e))?;
    done(reply)?;
    Ok(())
}

/// A topic with the figures of its partitions.
pub(crate) async fn describe(
    server: &NodeServer,
    name: &str,
    retention: Retention,
) -> Result<TopicView, WireFault> {
    let _permit = server.gate.enter().await?;
    let topic = lookup(&server.shard.ctx, name).await?;
    let described = server.shard.describe(Some(topic.id), retention).await.pop();
    described.ok_or_else(|| faults::unknown_topic(name))
}

/// Where a topic's partitions are.
pub(crate) async fn locate(ctx: &NodeContext, name: &str) -> Result<LocationView, WireFault> {
    let topic = lookup(ctx, name).await?;
    let state = ctx.state();
    let ids: BTreeSet<&NodeId> = topic
        .partitions
        .iter()
        .flat_map(|a| std::iter::once(&a.owner).chain(a.target.iter().map(|t| &t.node)))
        .collect();
    Ok(LocationView {
        topic: view(&topic),
        nodes: ids
            .into_iter()
            .filter_map(|id| state.members.get(id))
            .map(|member| member_view(&state, member))
            .collect(),
    })
}
