//! RPC handlers for topic management.

use crate::api::Api;
use crate::api::topics::ListDetail;
use crate::limits::SETTINGS_PER_REQUEST_MAX;
use narad_base::faults::{self, parse_node_id};
use narad_base::methods::RpcResult;
use narad_core::ids::{ClusterId, RecoveryId};
use narad_core::meta::Setting;
use narad_core::retention::Retention;
use narad_schema::client_capnp::{Setting as WireSetting, node};
use narad_text::names::parse_topic_name;
use narad_wire::convert::{list_len, read_settings, setting_from_wire, write_topic, write_touch};
use narad_wire::error::WireFault;
use narad_wire::{convert::write_each, write_fields};

pub(super) async fn create(
    api: &Api,
    params: node::CreateTopicParams,
    results: &mut node::CreateTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let name = parse_topic_name(params.get_name()?.to_str()?)?;
    let parent = match params.get_parent()?.to_str()? {
        "" => None,
        parent => Some(parse_topic_name(parent)?),
    };
    let settings = read_settings(params.get_settings()?).map_err(WireFault::malformed)?;
    let topic = api
        .create_topic(name, params.get_partitions(), parent, settings)
        .await?;
    write_topic(results.get().init_topic(), &topic);
    Ok(())
}

pub(super) async fn list(
    api: &Api,
    params: node::ListTopicsParams,
    results: &mut node::ListTopicsResults,
) -> RpcResult {
    let topics = api
        .list_topics(if params.get()?.get_figures() {
            ListDetail::Statistics
        } else {
            ListDetail::Placement
        })
        .await?;
    write_each(
        results.get().init_topics(list_len(topics.len())),
        &topics,
        write_topic,
    );
    Ok(())
}

pub(super) async fn describe(
    api: &Api,
    params: node::DescribeTopicParams,
    results: &mut node::DescribeTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let retention = Retention {
        ms: params.get_retention_ms(),
        bytes: params.get_retention_bytes(),
    };
    let topic = api
        .describe_topic(params.get_name()?.to_str()?, retention)
        .await?;
    write_topic(results.get().init_topic(), &topic);
    Ok(())
}

fn read_change(list: capnp::enum_list::Reader<'_, WireSetting>) -> Result<Vec<Setting>, WireFault> {
    if list.is_empty() || list.len() > SETTINGS_PER_REQUEST_MAX {
        return Err(faults::invalid(
            format!("{} settings to change", list.len()),
            "name each setting that is to be changed once",
        ));
    }

    let change: Result<_, _> = list
        .iter()
        .map(|setting| setting.map(setting_from_wire))
        .collect();
    change.map_err(|_| {
        faults::invalid(
            "a setting that this node does not know",
            "upgrade the node first",
        )
    })
}

pub(super) async fn alter(
    api: &Api,
    params: node::AlterTopicParams,
    results: &mut node::AlterTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let name = params.get_name()?.to_str()?;
    let settings = read_settings(params.get_settings()?).map_err(WireFault::malformed)?;
    let change = read_change(params.get_change()?)?;
    let accept_loss = params.get_accept_loss();

    let topic = api
        .alter_topic(name, settings, change, None, accept_loss)
        .await?;
    write_topic(results.get().init_topic(), &topic);
    Ok(())
}

pub(super) async fn alter_and_grow(
    api: &Api,
    params: node::AlterAndGrowTopicParams,
    results: &mut node::AlterAndGrowTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let name = params.get_name()?.to_str()?;
    let settings = read_settings(params.get_settings()?).map_err(WireFault::malformed)?;
    let change = read_change(params.get_change()?)?;
    let partitions = Some(params.get_partitions());
    let accept_loss = params.get_accept_loss();

    let topic = api
        .alter_topic(name, settings, change, partitions, accept_loss)
        .await?;
    write_topic(results.get().init_topic(), &topic);
    Ok(())
}

pub(super) async fn delete(
    api: &Api,
    params: node::DeleteTopicParams,
    _: &mut node::DeleteTopicResults,
) -> RpcResult {
    api.delete_topic(params.get()?.get_name()?.to_str()?).await
}

pub(super) async fn preview_removal(
    api: &Api,
    params: node::PreviewRemovalParams,
    results: &mut node::PreviewRemovalResults,
) -> RpcResult {
    let params = params.get()?;
    let name = params.get_name()?.to_str()?;
    let touches = if params.get_detach() {
        api.preview_detach_child(name, None).await?
    } else {
        api.preview_delete_topic(name).await?
    };
    let list = results.get().init_touches(list_len(touches.len()));
    write_each(list, &touches, write_touch);
    Ok(())
}

pub(super) async fn locate(
    api: &Api,
    params: node::LocateParams,
    results: &mut node::LocateResults,
) -> RpcResult {
    let found = api
        .locate_partition_owners(params.get()?.get_topic()?.to_str()?)
        .await?;
    write_fields!(results.get(), found; topic(topic), nodes[member]);
    results.get().set_avoided(&api.avoided_nodes(&found)[..])?;
    Ok(())
}

pub(super) async fn farewell(
    api: &Api,
    params: node::FarewellParams,
    results: &mut node::FarewellResults,
) -> RpcResult {
    let params = params.get()?;
    let node = parse_node_id(params.get_node()?.to_str()?)?;
    let cluster = Some(ClusterId(params.get_cluster())).filter(|id| id.0 != 0);
    let recovery = Some(RecoveryId(params.get_recovery())).filter(|id| id.0 != 0);
    let (view, facts) = api
        .node_removal_and_topic_list(&node, cluster, recovery)
        .await?;

    let facts = serde_json::to_string(&facts).expect("the facts are JSON");
    results.get().set_facts(&facts);
    write_fields!(results.get(), view; removed, lost, cluster, topics[topic]);
    Ok(())
}
