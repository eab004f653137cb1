//! `narad replay --follow`: reads all partitions side by side, and waits at their ends.
//!
//! Invariants: each partition has one call at a time. An outage is waited out; a gap ends the
//! command, since a follower's notices may go unread for weeks.

use super::printer::Printer;
use super::{ReplayArgs, ReplayedTopic, Stop};
use crate::error::{CliError, CliResult};
use crate::terminal::pipe::reader_is_gone;
use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_wire::client::{Replay, ReplayBatch};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::Tokio;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

/// Between two looks for added partitions, and for a reader that has gone.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// After a failed call, which the client has repeated for its whole timeout or not at all.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A partition's replay, with the result of its latest read.
struct Read {
    partition: u32,
    replay: Replay<Tokio>,
    result: Result<Option<ReplayBatch>, WireError>,
}

async fn read(partition: u32, mut replay: Replay<Tokio>, pause: Duration) -> Read {
    if !pause.is_zero() {
        tokio::time::sleep(pause).await;
    }
    let result = replay.next().await;
    Read {
        partition,
        replay,
        result,
    }
}

/// Ends only with an error, or at `--to`.
pub(super) async fn follow(
    topic: &ReplayedTopic<'_>,
    args: &ReplayArgs,
    printer: &mut Printer,
) -> Result<(), Stop> {
    let begin = |partition| {
        read(
            partition,
            topic.replay(args, partition).follow(),
            Duration::ZERO,
        )
    };
    let mut known_count = topic.partition_count;
    let mut reads = FuturesUnordered::from_iter(topic.partitions(args).map(begin));
    let mut growth = Box::pin(until_grown(topic, known_count));
    let mut failing = BTreeSet::new();

    loop {
        let event = match select(growth.as_mut(), pin!(reads.next())).await {
            Either::Left((count, _)) => Either::Left(count?),
            Either::Right((Some(done), _)) => Either::Right(done),
            Either::Right((None, _)) => return Ok(()),
        };

        match event {
            Either::Left(count) => {
                if args.partition.is_none() {
                    reads.extend((known_count..count).map(begin));
                }
                known_count = count;
                growth = Box::pin(until_grown(topic, known_count));
            }
            Either::Right(done) => {
                if let Some(pause) = take(&done, printer, &mut failing)? {
                    reads.push(read(done.partition, done.replay, pause));
                }
            }
        }
    }
}

/// Prints what was read. Returns the pause before the partition's next read, if it has one.
fn take(
    done: &Read,
    printer: &mut Printer,
    failing: &mut BTreeSet<u32>,
) -> Result<Option<Duration>, Stop> {
    let partition = done.partition;
    let position = done.replay.position().0;

    match &done.result {
        Ok(None) => Ok(None),
        Ok(Some(batch)) => {
            failing.remove(&partition);
            printer.print(partition, batch)?;
            Ok(Some(Duration::ZERO))
        }
        Err(error) if error.is_transient() || error.code() == Some(ErrorCode::Dead) => {
            if failing.insert(partition) {
                let notice = format!("waiting for partition {partition}: {error}");
                printer.progress.print_notice(&notice);
            }
            Ok(Some(RETRY_PAUSE))
        }
        Err(error) => {
            printer.next_offsets.insert(partition, position);
            printer.skipped += done.replay.skipped();
            Err(error.clone().into())
        }
    }
}

/// Returns the number of partitions once it is above `count`. Fails if the topic was replaced, or
/// nobody reads the output.
async fn until_grown(topic: &ReplayedTopic<'_>, count: u32) -> CliResult<u32> {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if reader_is_gone() {
            return Err(CliError::broken_pipe());
        }
        if let Some(now) = topic.count_partitions_again().await?
            && now > count
        {
            return Ok(now);
        }
    }
}
