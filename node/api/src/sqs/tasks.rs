//! The SQS actions that start, list and cancel message move tasks (redrives).

use super::{Done, SqsCall, SqsCallError};
use narad_core::access::Operation;
use narad_core::meta::{REDRIVE_HISTORY_MAX, Redrive, RedriveStatus};
use narad_sqs::answer::Answer;
use narad_sqs::error::Kind;
use narad_sqs::handles::{read_task_handle, task_handle};
use narad_sqs::limits::MOVES_PER_S;
use narad_sqs::names;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::HIDDEN_TOPIC;

const SOURCE: &str = "SourceArn";
const DESTINATION: &str = "DestinationArn";
const RATE: &str = "MaxNumberOfMessagesPerSecond";
const MOVED: &str = "ApproximateNumberOfMessagesMoved";

/// Maps a missing queue to `ResourceNotFoundException`, as SQS does for message move tasks.
fn found<T>(parameter: &str, outcome: Result<T, WireFault>) -> Done<T> {
    outcome.map_err(|fault| match fault.code {
        ErrorCode::UnknownTopic => SqsCallError(
            Kind::ResourceNotFoundException
                .says(format!("The queue of the {parameter} does not exist.")),
        ),
        _ => fault.into(),
    })
}

impl SqsCall<'_> {
    fn source(&self) -> Done<&str> {
        Ok(names::in_arn(SOURCE, self.params().required(SOURCE)?)?)
    }

    pub(super) async fn start_message_move_task(&self, answer: &mut Answer) -> Done {
        let source = self.source()?;
        let rate = self.params().number(RATE, MOVES_PER_S)?;
        let to = self
            .params()
            .text(DESTINATION)?
            .filter(|arn| !arn.is_empty());
        let to = to.map(|arn| names::in_arn(DESTINATION, arn)).transpose()?;
        found(
            SOURCE,
            self.api
                .authorize_and_get_topic(Operation::Consume, source)
                .await,
        )?;
        let id = found(
            DESTINATION,
            self.api.start_sqs_redrive_task(source, to, rate).await,
        )?;
        answer.text("TaskHandle", &task_handle(id, &self.site.arn(source)));
        Ok(())
    }

    pub(super) async fn list_message_move_tasks(&self, answer: &mut Answer) -> Done {
        let source = self.source()?;
        let max = self
            .params()
            .number("MaxResults", 1..=REDRIVE_HISTORY_MAX as u32)?;
        let all = found(SOURCE, self.api.list_redrives(source).await)?;
        let latest = all.iter().take(max.unwrap_or(1) as usize);
        let names = ["Results", "ListMessageMoveTasksResultEntry"];
        let source = self.site.arn(source);
        answer.list(names, latest, |fields, task| {
            self.write_task(fields, task, &source)
        });
        Ok(())
    }

    fn write_task(&self, fields: &mut Answer, task: &Redrive, source: &str) {
        let status = match &task.status {
            RedriveStatus::Running => {
                fields.text("TaskHandle", &task_handle(task.id, source));
                "RUNNING"
            }
            RedriveStatus::Cancelling => "CANCELLING",
            RedriveStatus::Cancelled => "CANCELLED",
            RedriveStatus::Completed => "COMPLETED",
            RedriveStatus::Failed(reason) => {
                fields.text("FailureReason", &self.api.redact_text(reason));
                "FAILED"
            }
        };

        let to = task.to.as_ref().map(|to| {
            if self.api.may_see_topic(to.as_str()) {
                to.as_str()
            } else {
                HIDDEN_TOPIC
            }
        });

        fields.text("Status", status);
        fields.text(SOURCE, source);
        fields.optional(DESTINATION, to.map(|to| self.site.arn(to)));
        if let Some(rate) = task.records_per_s {
            fields.number(RATE, rate.into());
        }
        fields.number(MOVED, task.moved);
        fields.number("ApproximateNumberOfMessagesToMove", task.wanted);
        fields.number("StartedTimestamp", task.started.0);
    }

    pub(super) async fn cancel_message_move_task(&self, answer: &mut Answer) -> Done {
        let (id, source) = read_task_handle(self.params().required("TaskHandle")?)?;
        let task = found(SOURCE, self.api.cancel_redrive(&source, Some(id)).await)?;
        let task = task.ok_or_else(|| {
            Kind::ResourceNotFoundException.says("No task with this handle runs.")
        })?;
        answer.number(MOVED, task.moved);
        Ok(())
    }
}
