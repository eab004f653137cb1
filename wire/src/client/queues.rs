//! Client calls that administer a queue: purge, pause, list consumers and keys, and list, cancel or
//! settle single jobs.

use super::handle::{Client, answer};
use crate::convert::{Record, job_action_to_wire, job_state_from_wire, job_state_to_wire, text};
use crate::error::WireError;
use crate::read_fields;
use crate::runtime::Runtime;
use crate::view::{
    CancelOutcome, ConsumersView, FoundJobs, JobAction, JobSearch, JobState, JobView, JobsQuery,
    JobsView, KeyPurgeView, KeysView, PauseView, PurgeView,
};
use narad_schema::client_capnp::{CancelOutcome as WireOutcome, job};

fn read_job(job: job::Reader<'_>) -> Result<JobView<Record>, WireError> {
    Ok(JobView {
        reason: job.has_reason().then_some(text(job.get_reason()?)?),
        detail: job.has_detail().then_some(text(job.get_detail()?)?),
        state: Some(job_state_from_wire(job.get_state()?)),
        ..read_fields!(job, JobView<Record>; partition, offset, record(record), deliveries, held_ms,
            due_in_ms, consumer, user, address, reason_lost)
    })
}

impl<R: Runtime> Client<R> {
    /// Acks every record that was confirmed to its producer before this call; a dry run only counts
    /// them. Check [`PurgeView::unreached`].
    ///
    /// # Errors
    /// [`WireError`]. A retry also purges the records produced in between.
    pub async fn purge_topic(&self, name: &str, dry_run: bool) -> Result<PurgeView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.purge_topic_request();
            request.get().set_name(name);
            request.get().set_dry_run(dry_run);
            answer!(self, time, request, |r| Ok(
                read_fields!(r, PurgeView; records, unreached[unreached])
            ))
        })
        .await
    }

    /// As [`Self::purge_topic`], and also forgets the dedup ids of all earlier records.
    ///
    /// # Errors
    /// As [`Self::purge_topic`].
    pub async fn purge_topic_and_ids(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<PurgeView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.purge_topic_and_ids_request();
            request.get().set_name(name);
            request.get().set_dry_run(dry_run);
            answer!(self, time, request, |r| Ok(
                read_fields!(r, PurgeView; records, unreached[unreached])
            ))
        })
        .await
    }

    /// As [`Self::purge_topic`], for the records with one key of a fair, ordered or replacing
    /// topic.
    ///
    /// # Errors
    /// [`WireError`]. After an unknown outcome it is not repeated, since that would also end the
    /// key's newer jobs.
    pub async fn purge_key(
        &self,
        topic: &str,
        key: &[u8],
        dry_run: bool,
    ) -> Result<KeyPurgeView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.purge_key_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_key(key);
            params.set_dry_run(dry_run);
            answer!(self, time, request, |r| Ok(KeyPurgeView {
                purged: read_fields!(r, PurgeView; records, unreached[unreached]),
                remaining: r.get_remaining(),
            }))
        })
        .await
    }

    /// The keys of a fair, ordered or replacing topic that have the most jobs: 1 to 100.
    ///
    /// # Errors
    /// [`WireError`]; `refused` for a plain topic.
    pub async fn keys(&self, topic: &str, max_keys: u32) -> Result<KeysView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.list_keys_request();
            request.get().set_topic(topic);
            request.get().set_max_keys(max_keys);
            answer!(self, time, request, |r| Ok(
                read_fields!(r, KeysView; keys[key_jobs], unindexed, unreached[unreached])
            ))
        })
        .await
    }

    /// Cancels the unfinished job with this dedup id and key, and frees the id. The topic needs
    /// `dedup_until_done`.
    ///
    /// # Errors
    /// [`WireError`]. After an unknown outcome it is not repeated, since that could end a later job
    /// with the id.
    pub async fn cancel(
        &self,
        topic: &str,
        dedup_id: &[u8],
        key: Option<&[u8]>,
    ) -> Result<CancelOutcome, WireError> {
        self.cancel_in(topic, None, dedup_id, key).await
    }

    /// As [`Self::cancel`], with the partition that the job's producer has named.
    ///
    /// # Errors
    /// As [`Self::cancel`].
    pub async fn cancel_in(
        &self,
        topic: &str,
        partition: Option<u32>,
        dedup_id: &[u8],
        key: Option<&[u8]>,
    ) -> Result<CancelOutcome, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.cancel_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_dedup_id(dedup_id);
            params
                .set_partition(partition.map_or(-1, |index| index.try_into().unwrap_or(i32::MAX)));
            if let Some(key) = key {
                params.set_key(key);
            }

            answer!(self, time, request, |r| Ok(match r.get_outcome()? {
                WireOutcome::NotFound => CancelOutcome::NotFound,
                WireOutcome::Waiting => CancelOutcome::Waiting,
                WireOutcome::Running => CancelOutcome::Running,
            }))
        })
        .await
    }

    /// Stops or resumes the deliveries of a topic. Produce and acks go on.
    ///
    /// # Errors
    /// [`WireError`]; doing it again is harmless.
    pub async fn pause_topic(&self, name: &str, paused: bool) -> Result<PauseView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.pause_topic_request();
            request.get().set_name(name);
            request.get().set_paused(paused);
            answer!(self, time, request, |r| Ok(PauseView {
                paused,
                ..read_fields!(r, PauseView; unreached[unreached])
            }))
        })
        .await
    }

    /// The consumers that hold records of a topic or have called lately.
    pub async fn consumers(&self, topic: &str) -> Result<ConsumersView, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.list_consumers_request();
            request.get().set_topic(topic);
            answer!(self, time, request, |r| Ok(
                read_fields!(r, ConsumersView; consumers[consumer], unreached[unreached])
            ))
        })
        .await
    }

    /// Lists unfinished records with their delivery counts, consumers, due times and the reasons of
    /// their last failures, without leasing them.
    pub async fn jobs(&self, topic: &str, query: JobsQuery) -> Result<JobsView<Record>, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.list_jobs_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_state(job_state_to_wire(query.state));
            params.set_from(query.offset);
            crate::write_fields!(params, query; partition, one_partition, max_records);

            answer!(self, time, request, |r| {
                Ok(JobsView {
                    jobs: r
                        .get_jobs()?
                        .iter()
                        .map(read_job)
                        .collect::<Result<_, _>>()?,
                    next: r
                        .get_more()
                        .then(|| (r.get_next_partition(), r.get_next_offset())),
                    ..read_fields!(r, JobsView<Record>; skipped, unreached[unreached])
                })
            })
        })
        .await
    }

    /// Returns one page of the unfinished jobs that have a text, or with the newest first. A call
    /// looks at a bounded number of jobs, so go on until there is no next page.
    pub async fn find_jobs(
        &self,
        topic: &str,
        search: &JobSearch,
    ) -> Result<FoundJobs<Record>, WireError> {
        self.call_idempotent(async |node, _, time| {
            let mut request = node.find_jobs_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_search(search.text.as_deref().unwrap_or_default());
            params.set_page_token(search.page_token.as_deref().unwrap_or_default());
            params.set_any_state(search.state.is_none());
            params.set_state(job_state_to_wire(search.state.unwrap_or(JobState::Waiting)));
            if let Some(index) = search.partition {
                params.set_partition(index.try_into().unwrap_or(i32::MAX));
            }
            crate::write_fields!(params, search; newest, max_records);

            answer!(self, time, request, |r| {
                let jobs = r.get_jobs()?.iter().map(read_job);
                let token = text(r.get_next_page_token()?)?;
                Ok(FoundJobs {
                    jobs: jobs.collect::<Result<_, _>>()?,
                    next_page_token: Some(token).filter(|token| !token.is_empty()),
                    ..read_fields!(r, FoundJobs<Record>; scanned, skipped, unreached[unreached])
                })
            })
        })
        .await
    }

    /// Requeues, dead-letters or discards one record for an operator, even if a consumer has leased
    /// it.
    ///
    /// # Errors
    /// [`WireError`]; `refused` if the record is done or cannot take that action.
    pub async fn settle_job(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
        action: JobAction,
    ) -> Result<(), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.settle_job_request();
            let mut params = request.get();
            params.set_topic(topic);
            params.set_partition(partition);
            params.set_offset(offset);
            params.set_action(job_action_to_wire(action));
            answer!(self, time, request, |r| Ok(()))
        })
        .await
    }

    /// Sends one record of a dead-letter topic back to the topic that it came from, and returns
    /// that topic's name.
    ///
    /// # Errors
    /// [`WireError`]; `refused` if the record is done, is in flight or has no source. After an
    /// unknown outcome it may be in both topics.
    pub async fn redrive_job(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<String, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.redrive_job_request();
            request.get().set_topic(topic);
            request.get().set_partition(partition);
            request.get().set_offset(offset);
            answer!(self, time, request, |r| text(r.get_to()?))
        })
        .await
    }
}
