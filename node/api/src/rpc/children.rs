//! RPC handlers for child topics and for adding partitions.

use crate::api::Api;
use narad_base::methods::RpcResult;
use narad_schema::client_capnp::node;
use narad_text::names::parse_topic_name;
use narad_wire::convert::{read_attach, read_settings, write_attached, write_topic};
use narad_wire::error::WireFault;

pub(super) async fn create(
    api: &Api,
    params: node::CreateChildParams,
    results: &mut node::CreateChildResults,
) -> RpcResult {
    let params = params.get()?;
    let name = parse_topic_name(params.get_name()?.to_str()?)?;
    let settings = read_settings(params.get_settings()?).map_err(WireFault::malformed)?;
    let attach = read_attach(params.get_attach()?).map_err(WireFault::malformed)?;
    let attached = api
        .create_child_topic(name, params.get_partitions(), settings, &attach)
        .await?;
    write_attached(results.get().init_attached(), &attached);
    Ok(())
}

pub(super) async fn attach(
    api: &Api,
    params: node::AttachChildParams,
    results: &mut node::AttachChildResults,
) -> RpcResult {
    let params = params.get()?;
    let attach = read_attach(params.get_attach()?).map_err(WireFault::malformed)?;
    let attached = api
        .attach_child_topic(params.get_name()?.to_str()?, &attach)
        .await?;
    write_attached(results.get().init_attached(), &attached);
    Ok(())
}

pub(super) async fn detach(
    api: &Api,
    params: node::DetachChildParams,
    _: &mut node::DetachChildResults,
) -> RpcResult {
    api.detach_child_topic(params.get()?.get_name()?.to_str()?, None)
        .await
}

pub(super) async fn grow(
    api: &Api,
    params: node::GrowTopicParams,
    results: &mut node::GrowTopicResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = api
        .grow_topic(params.get_name()?.to_str()?, params.get_partitions())
        .await?;
    write_topic(results.get().init_topic(), &topic);
    Ok(())
}
