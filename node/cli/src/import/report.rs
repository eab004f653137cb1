//! What an import has done, and what it has left out.

use super::state::{AbandonedPartitionImport, ImportSkipReason, PartitionImportCheckpoint};
use crate::error::{CliError, CliResult};
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use narad_core::plural::count_with_noun;
use serde::Serialize;

/// Something that was not imported: a topic, the rest of a partition, or a record.
#[derive(Serialize)]
struct Skipped {
    topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<u32>,
    /// The offset, if a single record was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    /// The first skipped offset, if the rest of a partition was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    from_offset: Option<u64>,
    reason: String,
    hint: String,
}

impl Skipped {
    fn new(topic: &str, reason: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            topic: topic.into(),
            partition: None,
            offset: None,
            from_offset: None,
            reason: reason.into(),
            hint: hint.into(),
        }
    }
}

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.topic.escape_debug())?;
        if let Some(partition) = self.partition {
            write!(f, "/{partition}")?;
        }
        if let Some(offset) = self.offset {
            write!(f, " offset {offset}")?;
        }
        if let Some(offset) = self.from_offset {
            write!(f, " from offset {offset}")?;
        }
        write!(f, ": {}", self.reason)
    }
}

#[derive(Default, Serialize)]
pub(super) struct ImportReport {
    pub(super) topics: usize,
    pub(super) records: u64,
    pub(super) gone: u64,
    pub(super) attach: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<Skipped>,
    /// How many of the records that the source no longer has (`gone`) were skipped by an earlier
    /// import.
    #[serde(skip)]
    pub(super) skipped_and_gone: usize,
    /// The number of ambiguous payloads that were imported as plain text rather than as JSON
    /// strings.
    #[serde(skip)]
    pub(super) ambiguous: usize,
    /// The number of JSON payloads that may have been reformatted, because they were not read from
    /// their partition's owner.
    #[serde(skip)]
    pub(super) rewritten: usize,
}

impl ImportReport {
    pub(super) fn add_skipped_topic(&mut self, topic: &str, error: CliError) {
        let skipped = Skipped::new(topic, error.message, error.hint);
        self.skipped.push(skipped);
    }

    pub(super) fn add_deleted_partitions(&mut self, partitions: Vec<AbandonedPartitionImport>) {
        self.skipped
            .extend(partitions.into_iter().map(|partition| Skipped {
                partition: Some(partition.index),
                ..Skipped::new(
                    &partition.topic,
                    format!(
                        "the source has deleted the topic, with {} that had not come over",
                        count_with_noun(partition.records, "record", "records")
                    ),
                    "they cannot be imported any more, and later runs do not list them",
                )
            }));
    }

    /// Adds to the report the records of a partition that this import and earlier ones have
    /// skipped.
    pub(super) fn add_skipped_records(
        &mut self,
        topic: &str,
        index: u32,
        checkpoint: &PartitionImportCheckpoint,
        stop: Option<CliError>,
    ) {
        // The rest of the partition begins at the first record that is unread, unconfirmed or not
        // stored.
        let mut resume_offset = checkpoint.next;
        if let Some(&first_unconfirmed) = checkpoint.sent.keys().next() {
            resume_offset = resume_offset.min(first_unconfirmed);
        }

        for (&offset, why) in &checkpoint.missing {
            let (reason, hint) = match why {
                ImportSkipReason::NotStored => {
                    resume_offset = resume_offset.min(offset);
                    continue;
                }
                ImportSkipReason::Unreadable => (
                    "the source fails to answer with it",
                    "check the logs of the source and of any proxy; a record with a binary key \
                     needs --from-node; every run tries it again",
                ),
                ImportSkipReason::TooLarge => (
                    "key and payload together are larger than the topic's max_record_bytes",
                    "narad topic alter --max-record-bytes raises that up to 1MiB; every run tries it again",
                ),
                ImportSkipReason::Key => (
                    "its key, which looks generated; with the payload it is larger than 1 MiB",
                    "the payload is here, without a key",
                ),
            };
            self.skipped.push(Skipped {
                partition: Some(index),
                offset: Some(offset),
                ..Skipped::new(topic, reason, hint)
            });
        }

        self.skipped.extend(stop.map(|error| Skipped {
            partition: Some(index),
            from_offset: Some(resume_offset),
            ..Skipped::new(topic, error.message, error.hint)
        }));
    }

    /// Tells the user in what the imported topics may differ from those of the source.
    fn notes(&self, progress: &ProgressDisplay) {
        if self.topics > 0 {
            progress.print_notice(
                "keys hash to other partitions here: a new record may go to another partition \
                 than the imported records with its key",
            );
            // An older source does not tell whether a topic has a JSON Schema.
            progress.print_notice(
                "JSON Schemas do not come over: if a topic has one at the source, its payloads are not checked here",
            );
        }
        if self.skipped_and_gone > 0 {
            progress.print_notice(&format!(
                "{} aged out at the source, and will not come over",
                count_with_noun(
                    self.skipped_and_gone,
                    "record that an earlier run skipped has",
                    "records that earlier runs skipped have"
                )
            ));
        }
        if self.ambiguous > 0 {
            progress.print_notice(&format!(
                "{} ambiguous: the source answers the text tea and the JSON string \"tea\" alike. \
                 Such payloads are stored as text; --json-strings keeps the quotes",
                count_with_noun(self.ambiguous, "payload is", "payloads are")
            ));
        }
        if self.rewritten > 0 {
            progress.print_notice(&format!(
                "{} owner, and may differ in white space and escapes",
                count_with_noun(
                    self.rewritten,
                    "JSON payload was not read at its",
                    "JSON payloads were not read at their"
                )
            ));
        }
    }

    /// Prints the report, and fails if anything was left out.
    pub(super) fn print_and_check_complete(
        &self,
        progress: ProgressDisplay,
        as_json: bool,
    ) -> CliResult {
        self.notes(&progress);
        drop(progress);
        let printed = self.print(as_json);
        let Some(first) = self.skipped.first() else {
            return printed;
        };
        let message = match self.skipped.len() - 1 {
            0 => format!("the import is incomplete; skipped {first}"),
            more => format!("the import is incomplete; skipped {first}; and {more} more"),
        };
        Err(CliError::new("incomplete", message, &first.hint))
    }

    fn print(&self, as_json: bool) -> CliResult {
        let mut out = BufferedStdout::new();
        if as_json {
            out.write_json_line(self)?;
            return out.flush();
        }

        out.write_line(format_args!(
            "{} of {} imported; {} aged out or unreadable there",
            count_with_noun(self.records, "record", "records"),
            count_with_noun(self.topics, "topic", "topics"),
            self.gone
        ))?;

        // Neighbours with the same hint share one line for it.
        for group in self
            .skipped
            .chunk_by(|previous, next| previous.hint == next.hint)
        {
            for skipped in group {
                out.write_line(format_args!("skipped {skipped}"))?;
            }
            out.write_line(format_args!("  hint: {}", group[0].hint))?;
        }
        for command in &self.attach {
            out.write_line(format_args!("after the last import: {command}"))?;
        }
        out.flush()
    }
}
