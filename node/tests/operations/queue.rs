//! What topics do with jobs: delays, order, repeats, failures, children, retention and purges.

mod children;
mod compaction;
mod costs;
mod dedup_and_order;
mod delete_acked;
mod dependent_topics;
mod failed_jobs;
mod fair_keys;
mod headers_and_delays;
pub(crate) mod job_control;
mod job_search;
pub(crate) mod key_commands;
mod key_memory;
mod key_purge_ledger;
mod long_key_purges;
mod purge_and_pause;
mod rate_setting;
mod replacing;
pub(crate) mod replays;
mod retention;
mod retention_clocks;
mod scattered_jobs;
mod schedules;
mod settings_guard;
mod shared_turns;
mod trim_reasons;
