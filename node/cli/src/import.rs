//! `narad import`: copies topics and records from a server of Narad's Go implementation (the "Go
//! Narad").
//!
//! Anything that cannot be imported is listed and skipped. Only a transient error, such as an
//! unreachable cluster, ends the run.

mod copy;
mod message;
mod owners;
mod report;
mod source;
mod state;
mod target;

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::ProgressDisplay;
use copy::PartitionImport;
use narad_core::fanout::DELAY_MIN_MS;
use narad_core::ids::TopicName;
use narad_core::plural::count_with_noun;
use narad_text::user_input::tilde_path_parser;
use narad_wire::build_view;
use narad_wire::error::ErrorCode;
use narad_wire::tls::rustls::pki_types::CertificateDer;
use narad_wire::tls::{CA_FILE, File};
use narad_wire::view::{PartitionView, Settings, TopicView};
use owners::ImportSourceOwners;
use report::ImportReport;
use source::{ImportSourceClient, ImportSourcePartition, ImportSourceTopic};
use state::{ImportCheckpointFile, PartitionImportCheckpoint, import_checkpoint_key};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use target::ImportPartitionWriter;

/// How long the partitions of a topic may take to open. Records for one that is not open could
/// overtake each other.
const OPENING: Duration = Duration::from_secs(5);
/// Polling interval while partitions open.
const OPENING_PAUSE: Duration = Duration::from_millis(20);

/// The arguments of `narad import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// The Go Narad's HTTP address
    #[arg(long, value_name = "URL")]
    from: String,
    /// The user at the source; the password comes from NARAD_FROM_PASSWORD. A login for
    /// http://localhost is not sent to other hosts
    #[arg(long, value_name = "NAME")]
    from_user: Option<String>,
    /// Authorities to trust at the source, beside the system's and ca.crt of --certs-dir.
    /// SSL_CERT_FILE, SSL_CERT_DIR and Mozilla's roots count too
    #[arg(long, value_name = "FILE", value_parser = tilde_path_parser())]
    from_ca: Option<PathBuf>,
    /// Where its nodes are reached, if not at the addresses that it lists; they get the login
    #[arg(long, value_name = "ID=URL,…", value_delimiter = ',', value_parser = parse_node)]
    from_node: Vec<(String, String)>,
    /// Where an owner cannot be reached, take JSON as other nodes pass it on: without white space,
    /// and with < > & escaped
    #[arg(long)]
    allow_rewritten_json: bool,
    /// Keep the quotes of payloads that may be text or JSON strings, which look the same at the
    /// source
    #[arg(long)]
    json_strings: bool,
    /// Where the positions are saved
    #[arg(long, value_name = "FILE", default_value = "narad-import.json", value_parser = tilde_path_parser())]
    state: PathBuf,
    /// Only create the topics
    #[arg(long)]
    no_records: bool,
    /// Only these topics; OLD=NEW gives one another name here
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    #[arg(from_global)]
    certs_dir: Option<PathBuf>,
}

fn parse_node(text: &str) -> Result<(String, String), &'static str> {
    text.trim()
        .split_once('=')
        .filter(|(id, url)| !id.is_empty() && source::parse_import_url(url).is_some())
        .map(|(id, url)| (id.into(), url.into()))
        .ok_or("it is ID=http://HOST:PORT or ID=https://…, without a login")
}

impl ImportArgs {
    fn authorities(&self) -> CliResult<Vec<CertificateDer<'static>>> {
        let read = |path: &PathBuf| File::read(path)?.certificates();
        // With --tls off, the certificate directory need not contain a CA certificate.
        let cluster = self.certs_dir.as_ref().map(|dir| dir.join(CA_FILE));
        let mut all = cluster
            .and_then(|path| read(&path).ok())
            .unwrap_or_default();
        all.extend(
            self.from_ca
                .as_ref()
                .map(read)
                .transpose()?
                .unwrap_or_default(),
        );
        Ok(all)
    }
}

struct Import<'a> {
    session: &'a CliSession,
    args: &'a ImportArgs,
    from: ImportSourceClient,
    owners: ImportSourceOwners,
    state: ImportCheckpointFile,
    /// The ids of the destination's topics when the run began. Saved positions for other ids are
    /// ignored.
    incarnations: BTreeSet<u64>,
    /// The source topics that this run imports, keyed by their names at the destination.
    filled: BTreeMap<String, String>,
    report: ImportReport,
    progress: ProgressDisplay,
}

pub(super) async fn run_import_command(session: &CliSession, args: ImportArgs) -> CliResult {
    let user = args.from_user.as_deref();
    let timeout = session.options().deadline;
    let source = ImportSourceClient::new(&args.from, user, args.authorities()?, timeout)?;
    let mut state = ImportCheckpointFile::open(&args.state, &source.url)?;

    // This request is made only for the cluster id in its response, so the node that it names does
    // not matter.
    let cluster = session.node_removal_status("import", None).await?;
    state.bind_to_cluster(cluster.cluster)?;

    let mut names = Vec::new();
    for topic in &args.topics {
        names.push(match topic.split_once('=') {
            Some((source_name, destination_name)) => {
                state.set_destination_name(
                    source_name,
                    narad_text::names::parse_topic_name(destination_name)?.as_str(),
                );
                source_name.into()
            }
            None => topic.clone(),
        });
    }
    if names.is_empty() {
        names = source.topic_names().await?;
    }
    state.save()?;

    let mut import = Import {
        session,
        args: &args,
        owners: ImportSourceOwners::new(source.clone(), &args.from_node),
        from: source,
        state,
        incarnations: cluster.topics.iter().map(|topic| topic.id).collect(),
        filled: BTreeMap::new(),
        report: ImportReport::default(),
        progress: ProgressDisplay::new(session.json),
    };

    for name in &names {
        if let Some(error) = lasting(import.topic(name).await)? {
            import.report.add_skipped_topic(name, error);
        }
    }
    // All of the source's topics were listed, so any other with a saved position has been deleted.
    if args.topics.is_empty() {
        import.abandon(|source_name, _| names.iter().all(|name| name != source_name));
    }

    let outcome = import
        .report
        .print_and_check_complete(import.progress, session.json);
    import.state.save().and(outcome)
}

/// Returns a permanent error for the report. Propagates a transient one, which would stop the other
/// topics too.
fn lasting(result: CliResult) -> CliResult<Option<CliError>> {
    match result {
        Err(error) if error.transient => Err(error),
        result => Ok(result.err()),
    }
}

impl Import<'_> {
    /// Imports one topic of the source, and creates its destination if that is missing.
    async fn topic(&mut self, source_name: &str) -> CliResult {
        let topic = self.fetch_topic(source_name).await?;
        if topic.remote.is_some() {
            self.progress.print_notice(&format!(
                "{source_name:?} is left out: it is a remote child, which holds no records. \
                 Nothing here sends those of {:?} to its cluster",
                topic.parent
            ));
            return Ok(());
        }

        let name = narad_text::names::parse_topic_name(&self.state.destination_name(source_name))
            .map_err(|fault| {
            fault.hint("import it under another name: narad import … -- OLD=NEW")
        })?;
        let parent = TopicName::parse(&self.state.destination_name(&topic.parent)).ok();
        if parent.as_ref() == Some(&name) {
            return Err(CliError::new(
                "refused",
                format!("its parent goes into {name} too, which would get their records twice"),
                format!("give it a name of its own: narad import … -- {source_name}=NEW"),
            ));
        }
        if let Some(other_source) = self.filled.insert(name.to_string(), source_name.into())
            && other_source != source_name
        {
            self.progress.print_notice(&format!(
                "{other_source:?} and {source_name:?} of the source are merged into {name}"
            ));
        }

        let destination = self.create(&topic, name.as_str()).await?;
        self.report.topics += 1;
        // A child topic attached now would get copies of its parent's records in addition to its
        // own imported ones.
        if let Some(parent) = parent.as_ref().filter(|_| !destination.attached) {
            self.advise_attach(&topic, &name, parent);
        }

        if self.args.no_records {
            return Ok(());
        }
        let destination = self.opened(&topic, destination).await?;
        if destination.attached
            && parent.is_some_and(|parent| parent.as_str() == destination.parent)
        {
            return self.leave_to_parent(&topic, &destination);
        }

        let has_no_checkpoint = |index| {
            self.state
                .partition_checkpoint(&import_checkpoint_key(source_name, destination.id, index))
                .is_none()
        };
        if (0..topic.partitions).all(has_no_checkpoint)
            && destination
                .partitions
                .iter()
                .any(|partition| partition.hwm > 0)
        {
            self.progress.print_notice(&format!(
                "{name} has records already, and {} has no position for it: all records of the source are added",
                self.args.state.display()
            ));
        }

        for partition in &topic.partition_stats {
            self.partition(&topic, partition, &destination).await?;
        }
        Ok(())
    }

    /// Describes a topic of the source, and notices if one of that name has been deleted.
    async fn fetch_topic(&mut self, source_name: &str) -> CliResult<ImportSourceTopic> {
        let Some(topic) = self.from.fetch_topic_if_exists(source_name).await? else {
            let names = self.from.topic_names().await?;
            self.abandon(|topic, _| topic == source_name);
            return Err(self.from.unknown_topic_error(source_name, &names));
        };

        // A position from an earlier topic of this name belongs to one that has been deleted.
        self.abandon(|name, position| {
            name == source_name && !position.is_for_topic_created_at(topic.created_at)
        });
        Ok(topic)
    }

    /// Lists the records that were left in the source's deleted topics.
    fn abandon(&mut self, is_deleted: impl Fn(&str, &PartitionImportCheckpoint) -> bool) {
        let abandoned = self
            .state
            .abandon_deleted_partitions(|there, incarnation, position| {
                self.incarnations.contains(&incarnation) && is_deleted(there, position)
            });
        self.report.add_deleted_partitions(abandoned);
    }

    fn advise_attach(&mut self, topic: &ImportSourceTopic, name: &TopicName, parent: &TopicName) {
        let delay = match topic.fanout_delay_ms {
            0 => String::new(),
            ms => format!(" --delay {}ms", ms.max(DELAY_MIN_MS)),
        };
        if (1..DELAY_MIN_MS).contains(&topic.fanout_delay_ms) {
            self.progress.print_notice(&format!(
                "{name} has a delay of {} ms at the source; the shortest here is {DELAY_MIN_MS} ms",
                topic.fanout_delay_ms
            ));
        }
        let command = format!("narad topic attach {name} --to {parent}{delay}");
        self.report.attach.push(command);
    }

    /// The partition's saved import checkpoint, or a new one at its start.
    fn position(
        &self,
        topic: &ImportSourceTopic,
        partition: &ImportSourcePartition,
        here: &TopicView,
    ) -> PartitionImportCheckpoint {
        let saved = self.state.partition_checkpoint(&import_checkpoint_key(
            &topic.name,
            here.id,
            partition.index,
        ));
        let saved = saved.filter(|saved| saved.is_for_topic_created_at(topic.created_at));
        saved.unwrap_or_else(|| PartitionImportCheckpoint {
            next: partition.oldest_offset,
            ..PartitionImportCheckpoint::default()
        })
    }

    /// Finds a destination partition that ends before the records which earlier runs have stored in
    /// it.
    fn shortened<'a>(
        &self,
        topic: &ImportSourceTopic,
        here: &'a TopicView,
    ) -> Option<&'a PartitionView> {
        let mut pairs = topic.partition_stats.iter().zip(&here.partitions);
        let short = pairs.find(|(there, partition)| {
            let saved = self.position(topic, there, here);
            let has_stored =
                saved.bare && there.check_available().is_ok() && saved.next > there.oldest_offset;
            partition.known && partition.hwm < saved.end_here.max(has_stored.into())
        });
        short.map(|(_, partition)| partition)
    }

    /// Waits until the destination partitions are open and hold the records of earlier imports,
    /// which may still be in transit.
    async fn opened(
        &self,
        topic: &ImportSourceTopic,
        mut destination: TopicView,
    ) -> CliResult<TopicView> {
        let deadline = Instant::now() + OPENING;
        while Instant::now() < deadline
            && (destination
                .partitions
                .iter()
                .any(|partition| !partition.known)
                || self.shortened(topic, &destination).is_some())
        {
            tokio::time::sleep(OPENING_PAUSE).await;
            destination = self.session.describe_topic(&destination.name).await?;
        }

        let Some(short_partition) = self.shortened(topic, &destination) else {
            return Ok(destination);
        };
        Err(CliError::new(
            "refused",
            format!(
                "{}/{} ends at {} here, so it lacks records that {} counts as imported",
                destination.name,
                short_partition.index,
                short_partition.hwm,
                self.args.state.display()
            ),
            "if a node is away, import again when it is back; after a restore or a loss, \
             delete the topic here, or import it with another --state, to get all its records again",
        ))
    }

    /// A child topic's records are not imported, since the destination copies them from the parent
    /// again. Records produced directly to the child look the same as those copies, so the report
    /// lists the omission.
    fn leave_to_parent(&self, topic: &ImportSourceTopic, here: &TopicView) -> CliResult {
        for partition in &topic.partition_stats {
            partition.check_available()?;
        }

        let left = topic.partition_stats.iter().map(|partition| {
            let mut position = self.position(topic, partition, here);
            position.next = position.next.max(partition.oldest_offset);
            position.end_there = partition.high_watermark;
            position.remaining_records()
        });
        match left.fold(0, u64::saturating_add) {
            0 => Ok(()),
            left => Err(CliError::new(
                "refused",
                format!(
                    "{} feeds it here, so {} left out that it could get twice",
                    here.parent,
                    count_with_noun(left, "record is", "records are")
                ),
                format!(
                    "if all are copies of the parent's, nothing is missing: name only the other topics; \
                     otherwise detach {}, import again, and attach it",
                    here.name
                ),
            )),
        }
    }

    /// Describes the destination topic, after creating it with the source's settings if it is
    /// missing.
    async fn create(&self, topic: &ImportSourceTopic, name: &str) -> CliResult<TopicView> {
        let destination = match self.session.describe_topic(name).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => {
                let saturate = |value: u64| value.try_into().unwrap_or(u32::MAX);
                let settings = build_view!(Settings {
                    visibility_ms: topic.visibility_timeout_ms,
                    retention_ms: topic.retention_ms,
                    max_leases: saturate(topic.max_in_flight_per_partition),
                    max_acked_ahead: saturate(topic.max_acked_ahead_per_partition),
                });
                let partition_count = topic.partitions;
                let created = self
                    .session
                    .create_topic(name, partition_count, None, &settings)
                    .await;
                created.map_err(|error| match error {
                    error if error.code() == Some(ErrorCode::Invalid) => CliError {
                        hint: format!(
                            "narad topic create {name} --partitions {partition_count}, with settings that fit; then import again"
                        ),
                        ..error.into()
                    },
                    error => error.into(),
                })?
            }
            response => response?,
        };

        if destination.partitions.len() < topic.partitions as usize {
            return Err(CliError::new(
                "refused",
                format!("{name} has fewer partitions here"),
                format!("narad topic alter {name} --partitions {}", topic.partitions),
            ));
        }
        Ok(destination)
    }

    /// Imports one partition from its saved position on, and adds the outcome to the report.
    async fn partition(
        &mut self,
        topic: &ImportSourceTopic,
        partition: &ImportSourcePartition,
        destination: &TopicView,
    ) -> CliResult {
        let index = partition.index;
        let key = import_checkpoint_key(&topic.name, destination.id, partition.index);
        let mut position = self.position(topic, partition, destination);
        position.abandoned = false;
        position.created_at = topic.created_at;

        let destination_partition = destination
            .partitions
            .get(index as usize)
            .filter(|partition| partition.known);
        // Unconfirmed records are searched for from `end_here` on, so it stays while there are any.
        if let Some(destination_partition) = destination_partition
            && position.sent.is_empty()
        {
            position.end_here = destination_partition.hwm;
        }

        let mut copy = PartitionImport {
            args: self.args,
            from: &self.from,
            owners: &mut self.owners,
            topic,
            partition,
            target: ImportPartitionWriter {
                session: self.session,
                topic: destination,
                index,
                state: &mut self.state,
                key,
                position,
                stored: 0,
            },
            report: &mut self.report,
            progress: &self.progress,
        };

        let permanent_error = lasting(copy.copy_records().await)?;
        let ImportPartitionWriter {
            position, stored, ..
        } = copy.target;
        self.report.records += stored;
        self.report
            .add_skipped_records(&topic.name, index, &position, permanent_error);
        Ok(())
    }
}
