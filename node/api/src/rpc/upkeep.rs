//! RPC handlers for trim, bug reports and backup.

use crate::api::{Api, backup::NodeBackupInProgress};
use narad_base::methods;
use narad_base::methods::RpcResult;
use narad_schema::client_capnp::{backup, node};

pub(super) async fn trim(
    api: &Api,
    params: node::TrimTopicParams,
    results: &mut node::TrimTopicResults,
) -> RpcResult {
    let name = params.get()?.get_name()?.to_str()?;
    let trimmed = api.delete_acked_records(name).await?;
    narad_wire::write_fields!(results.get(), trimmed; records, bytes, kept[]);
    Ok(())
}

pub(super) async fn report(
    api: &Api,
    _: node::ReportParams,
    results: &mut node::ReportResults,
) -> RpcResult {
    let report = api.collect_node_diagnostics().await?;
    results.get().set_json(report.to_string());
    Ok(())
}

pub(super) async fn backup(
    api: &Api,
    params: node::BackupParams,
    results: &mut node::BackupResults,
) -> RpcResult {
    let backup = api
        .begin_backup(params.get()?.get_dir()?.to_str()?.as_ref())
        .await?;
    results
        .get()
        .set_backup(narad_wire::rpc::new_client(backup));
    Ok(())
}

impl backup::Server for NodeBackupInProgress {
    methods! { backup: finish => finish, cut_logs => cut_logs, }
}

async fn cut_logs(
    backup: &NodeBackupInProgress,
    params: backup::CutLogsParams,
    _: &mut backup::CutLogsResults,
) -> RpcResult {
    backup.cut_logs(params.get()?.get_whole_cluster()).await
}

async fn finish(
    backup: &NodeBackupInProgress,
    _: backup::FinishParams,
    results: &mut backup::FinishResults,
) -> RpcResult {
    let view = backup.complete().await?;
    narad_wire::write_fields!(results.get(), view; records, bytes, warning, damaged[]);
    Ok(())
}
