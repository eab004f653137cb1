//! `narad peek`: the records that wait in a topic, partition by partition.
//!
//! What this file keeps true: nothing is leased and no delivery is counted; it ends at what was there when it began.

use super::args::PeekArgs;
use super::connect::Session;
use super::error::CliResult;
use super::output::Out;
use super::remaining::{self, Remaining};
use super::replay::{all_readable, record_json};
use super::topic::check_partition;
use super::totals::Totals;
use super::units;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_wire::client::calls::ReplayRequest;
use std::time::Instant;

/// Records and bytes asked for at a time.
const BATCH: (u64, u32) = (1_000, 1 << 20);

/// Runs the command.
pub(super) async fn run(session: &Session, args: PeekArgs) -> CliResult {
    let began = Instant::now();
    let mut topic = remaining::describe(session, &args.topic).await?;
    check_partition(&topic, args.partition)?;
    topic
        .partitions
        .retain(|one| args.partition.is_none_or(|index| index == one.index));
    let most = args.count.unwrap_or(u64::MAX);
    let (mut records, mut bytes, mut skipped) = (0, 0, 0);
    let mut out = Out::new();
    for partition in topic
        .partitions
        .iter()
        .filter(|one| one.known && one.failure.is_empty())
    {
        let (mut from, to) = (Offset(partition.frontier), Offset(partition.hwm));
        while from < to && records < most {
            let ask = ReplayRequest {
                partition: PartitionIndex(partition.index),
                from,
                from_time: WallMs(0),
                to,
                max_records: (most - records).min(BATCH.0) as u32,
                max_bytes: BATCH.1,
            };
            let batch = session.peek_once_full(&args.topic, ask).await?;
            for one in &batch.records {
                if session.json {
                    let mut line = record_json(one.offset.0, &one.record);
                    line["partition"] = partition.index.into();
                    out.json(&line)?;
                } else {
                    out.raw_line(&one.record.value)?;
                }
                records += 1;
                bytes += one.record.bytes() as u64;
            }
            skipped += batch.skipped;
            from = if batch.next > from { batch.next } else { to };
        }
    }
    out.flush()?;
    let remaining = Remaining::of(&topic.partitions);
    if session.json {
        let mut totals = Totals {
            records,
            bytes,
            took: began.elapsed(),
        }
        .json(&[("skipped", skipped)]);
        totals["remaining"] = serde_json::json!(remaining);
        eprintln!("{totals}");
    } else {
        eprintln!("narad: {} records shown, none taken", units::count(records));
        remaining.tell();
    }
    all_readable(skipped)
}
