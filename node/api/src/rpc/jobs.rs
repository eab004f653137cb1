//! RPC handlers that list and search a topic's unfinished jobs.

use super::records::parse_optional_partition;
use crate::api::Api;
use crate::api::jobs::{format_position, parse_position};
use narad_base::methods::RpcResult;
use narad_core::ids::{Offset, PartitionIndex};
use narad_schema::client_capnp::{job, node};
use narad_storage::StoredRecord;
use narad_wire::convert::{job_state_from_wire, job_state_to_wire, list_len, write_record};
use narad_wire::rpc::{deliveries_message_bytes, with_message_capacity};
use narad_wire::view::{JobSearch, JobView};
use narad_wire::write_fields;

pub(super) async fn list(
    api: &Api,
    params: node::ListJobsParams,
    results: &mut node::ListJobsResults,
) -> RpcResult {
    let params = params.get()?;
    let state = params.get_state().map_err(capnp::Error::from)?;
    let partition = params.get_partition();
    let from = (PartitionIndex(partition), Offset(params.get_from()));

    let mut search = JobSearch::default();
    search.state = Some(job_state_from_wire(state));
    search.partition = params.get_one_partition().then_some(partition);
    search.page_token = Some(format_position(from));
    search.max_records = params.get_max_records();
    let page = api.find_jobs(params.get_topic()?.to_str()?, search).await?;

    let mut answer = with_message_capacity(message_bytes(&page.jobs), || results.get());
    write_fields!(answer.reborrow(), page; skipped, unreached[unreached]);
    if let Some((partition, offset)) = page.next_page_token.as_deref().and_then(parse_position) {
        answer.set_more(true);
        answer.set_next_partition(partition.0);
        answer.set_next_offset(offset.0);
    }

    write_jobs(answer.init_jobs(list_len(page.jobs.len())), &page.jobs);
    Ok(())
}

pub(super) async fn find(
    api: &Api,
    params: node::FindJobsParams,
    results: &mut node::FindJobsResults,
) -> RpcResult {
    let params = params.get()?;
    let state = params.get_state().map_err(capnp::Error::from)?;
    let text = params.get_search()?.to_string()?;

    let mut search = JobSearch::default();
    search.text = Some(text).filter(|text| !text.is_empty());
    search.state = (!params.get_any_state()).then_some(job_state_from_wire(state));
    search.partition = parse_optional_partition(params.get_partition())?.map(|index| index.0);
    search.newest = params.get_newest();
    search.page_token = Some(params.get_page_token()?.to_string()?);
    search.max_records = params.get_max_records();
    let page = api.find_jobs(params.get_topic()?.to_str()?, search).await?;

    let mut answer = with_message_capacity(message_bytes(&page.jobs), || results.get());
    write_fields!(answer.reborrow(), page; scanned, skipped, unreached[unreached]);
    if let Some(token) = &page.next_page_token {
        answer.set_next_page_token(token);
    }

    write_jobs(answer.init_jobs(list_len(page.jobs.len())), &page.jobs);
    Ok(())
}

fn message_bytes(jobs: &[JobView<StoredRecord>]) -> usize {
    let sizes = jobs.iter().map(|job| {
        let texts = job.reason.iter().chain(&job.detail);
        job.record.bytes() + texts.map(String::len).sum::<usize>()
    });

    deliveries_message_bytes(jobs.len(), sizes.sum())
}

fn write_jobs(
    mut list: capnp::struct_list::Builder<'_, job::Owned>,
    jobs: &[JobView<StoredRecord>],
) {
    for (index, job) in (0..).zip(jobs) {
        let mut entry = list.reborrow().get(index);
        write_fields!(entry.reborrow(), job; partition, offset, deliveries, held_ms, due_in_ms, consumer, user, address, reason_lost);

        if let Some(state) = job.state {
            entry.set_state(job_state_to_wire(state));
        }
        if let Some(reason) = &job.reason {
            entry.set_reason(reason);
        }
        if let Some(detail) = &job.detail {
            entry.set_detail(detail);
        }
        write_record(entry.init_record(), job.record.get());
    }
}
