//! `narad replay --follow`: reads all partitions side by side, and waits at their ends.
//!
//! Invariants: each partition has one call at a time. An outage is waited out; a gap ends the
//! command, since a follower's notices may go unread for weeks.

use super::printer::Printer;
use super::{ReplayArgs, ReplayedTopic, Stop, note_deleted};
use crate::error::{CliError, CliResult};
use crate::terminal::pipe::reader_is_gone;
use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_core::ids::Offset;
use narad_wire::client::{Replay, ReplayBatch};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::Tokio;
use std::pin::pin;
use std::time::Duration;

/// Between two looks for added partitions, and for a reader that has gone.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// After a failed call, which the client has repeated for its whole timeout or not at all.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The replay of one partition.
struct Follower {
    partition: u32,
    replay: Replay<Tokio>,
    has_begun: bool,
    /// Its latest call has failed, and the user was told.
    is_failing: bool,
}

/// What a follower's call has brought.
enum Step {
    Begun { oldest: Offset },
    Records(ReplayBatch),
    End,
}

impl Follower {
    async fn step(mut self) -> (Self, Result<Step, WireError>) {
        if self.is_failing {
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        let result = if self.has_begun {
            let batch = self.replay.next().await;
            batch.map(|batch| batch.map_or(Step::End, Step::Records))
        } else {
            let oldest = self.replay.begin().await;
            oldest.map(|oldest| Step::Begun { oldest })
        };
        (self, result)
    }

    /// Prints what a step has brought. Returns whether another is due.
    fn take(
        &mut self,
        result: Result<Step, WireError>,
        args: &ReplayArgs,
        printer: &mut Printer,
    ) -> Result<bool, Stop> {
        let partition = self.partition;
        let position = self.replay.position().0;
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());

        match result {
            Ok(Step::End) => return Ok(false),
            Ok(Step::Begun { oldest }) => {
                self.has_begun = true;
                printer.bookmark.set(partition, position);
                note_deleted(args, partition, oldest, printer);
            }
            Ok(Step::Records(batch)) => printer.print(partition, &batch)?,
            Err(error) if error.is_transient() || error.code() == Some(ErrorCode::Dead) => {
                if !was_failing {
                    let notice = format!("waiting for partition {partition}: {error}");
                    printer.progress.print_notice(&notice);
                }
            }
            Err(error) => {
                printer.bookmark.set(partition, position);
                printer.skipped += self.replay.skipped();
                return Err(error.into());
            }
        }
        Ok(true)
    }
}

/// Ends only with an error, or at `--to`.
pub(super) async fn follow(
    topic: &ReplayedTopic<'_>,
    args: &ReplayArgs,
    printer: &mut Printer,
) -> Result<(), Stop> {
    let start = |partition, named_offset| {
        Follower::step(Follower {
            partition,
            replay: topic.replay(args, partition, named_offset).follow(),
            has_begun: false,
            is_failing: false,
        })
    };
    let partitions = topic.partitions(args);
    let mut steps =
        FuturesUnordered::from_iter(partitions.map(|at| start(at, args.named_offset(at))));
    let mut known_count = topic.partition_count;
    let mut growth = Box::pin(until_grown(topic, known_count));

    loop {
        let event = match select(growth.as_mut(), pin!(steps.next())).await {
            Either::Left((count, _)) => Either::Left(count?),
            Either::Right((Some(done), _)) => Either::Right(done),
            Either::Right((None, _)) => return Ok(()),
        };

        match event {
            Either::Left(count) => {
                if args.partition.is_none() {
                    steps.extend((known_count..count).map(|added| start(added, Some(0))));
                }
                known_count = count;
                growth = Box::pin(until_grown(topic, known_count));
            }
            Either::Right((mut follower, result)) => {
                if follower.take(result, args, printer)? {
                    steps.push(follower.step());
                }
            }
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
