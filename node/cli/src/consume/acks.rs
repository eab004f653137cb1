//! The acks of `narad consume`. With --follow, one that waits for a sick owner does not hold up the
//! records of the others.

use super::ConsumeArgs;
use crate::error::CliResult;
use narad_wire::client::calls::Settle;
use narad_wire::client::{Client, Lease};
use narad_wire::error::{ErrorCode, WireError, WireFault, code_is_transient};
use narad_wire::runtime::Tokio;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long --follow waits for an ack: as long as the client takes to leave a sick node.
const PATIENCE: Duration = Duration::from_secs(1);
/// The most acks that go on in the background: several times those of one batch for a pipe.
const OPEN_MAX: usize = 16;

type Answer = Result<Vec<Result<(), WireFault>>, WireError>;

#[derive(Default)]
pub(super) struct Acks {
    pub(super) acked: u64,
    /// The records whose ack has failed, and that will be delivered again.
    pub(super) again: u64,
    open: JoinSet<Answer>,
}

impl Acks {
    pub(super) async fn send(
        &mut self,
        client: &Client<Tokio>,
        args: &ConsumeArgs,
        leases: Vec<Lease>,
    ) -> CliResult {
        while let Some(answer) = self.open.try_join_next() {
            self.count(answer.expect("an ack does not panic"))?;
        }

        let client = client.clone();
        let topic = args.topic.clone();
        self.open
            .spawn_local(async move { client.settle_once(&topic, &leases, Settle::Ack).await });

        if !args.follow || self.open.len() > OPEN_MAX {
            return self.take_answer().await;
        }
        tokio::time::timeout(PATIENCE, self.take_answer())
            .await
            .unwrap_or(Ok(()))
    }

    /// Waits for the acks that are still open.
    pub(super) async fn finish(&mut self) -> CliResult {
        while !self.open.is_empty() {
            self.take_answer().await?;
        }
        Ok(())
    }

    async fn take_answer(&mut self) -> CliResult {
        let answer = self.open.join_next().await.expect("an ack is open");
        self.count(answer.expect("an ack does not panic"))
    }

    fn count(&mut self, answer: Answer) -> CliResult {
        let mut outcome = Ok(());
        for result in answer? {
            let Err(fault) = result else {
                self.acked += 1;
                continue;
            };

            // An expired lease is normal, and so is an owner that is away.
            self.again += 1;
            if fault.code != ErrorCode::StaleLease && !code_is_transient(fault.code) {
                outcome = Err(fault.into());
            }
        }
        outcome
    }
}
