//! What a redrive will do, worked out without taking a lease. A dry run prints this plan, and a
//! real run follows it.

use super::withheld::{count_blocked_records, explain_blocked_records, ignore_limits_of_consumers};
use super::{BATCH, RedriveArgs};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use narad_core::defaults::LEASES_MAX;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::record::{Record, header};
use narad_core::redrive::source_topic;
use narad_core::routing;
use narad_wire::client::calls::ReplayRequest;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::view::{Count, HIDDEN_TOPIC, PartitionView, Relation, TopicView, TouchView};
use std::collections::HashSet;

/// Most topics listed in one message.
const NAMED_MAX: usize = 10;

/// What becomes of one leased record of the dead-letter topic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RedriveRecordAction {
    /// The record goes to the destination with this index.
    Move(usize),
    /// The record goes to the end of the dead-letter topic, which makes room for further leases.
    Requeue,
    /// The record stays leased until the redrive ends, and is then given back unread.
    Hold,
}

/// Record counts for a prefix of a dead-letter partition that ends with a record to redrive.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Reach {
    /// The records that go to a destination.
    moves: u64,
    /// The records that are leased on the way, and remain in the dead-letter topic.
    stays: u64,
    end: Offset,
}

/// The result of scanning one partition's waiting records.
#[derive(Default)]
struct Scan {
    waiting: u64,
    /// The record counts up to the partition's last record to redrive.
    all: Reach,
    /// The records reachable within the topic's lease limits while skipped records stay leased.
    held: Reach,
    /// The records that stay, and must not be requeued because they would lose their dedup ids.
    with_live_ids: u64,
}

/// Counts of the dead letters that match the redrive's filters and go to one destination topic.
#[derive(Clone, Copy, Default)]
pub(super) struct RedriveDestinationCounts {
    pub(super) moves: u64,
    pub(super) too_large: u64,
    /// Records that are skipped because this destination refuses records while others accept them.
    stays: u64,
}

/// A partition's offset limits for a redrive: below them, matching records are moved and other
/// records are requeued.
#[derive(Clone, Copy, Default)]
struct Bounds {
    move_below: Offset,
    requeue_below: Offset,
}

pub(super) struct RedrivePlan<'a> {
    args: &'a RedriveArgs,
    /// The dead-letter topic.
    pub(super) from: TopicView,
    pub(super) to: Vec<TopicView>,
    shares: Vec<RedriveDestinationCounts>,
    /// Each destination's refusal, if at least one other destination accepts records.
    closed: Vec<Option<CliError>>,
    /// Records that pass the filters, and whose destination is not known.
    pub(super) without_destination: u64,
    bounds: Vec<Bounds>,
    pub(super) waiting: u64,
    /// The number of dead letters that match the filters and fit the destination's size limit.
    pub(super) wanted: u64,
    /// How many of the matching dead letters (`wanted`) the redrive can expect to lease.
    pub(super) expected: Count,
    /// The number of dead letters that match the filters but are too large for the destination.
    pub(super) too_large: u64,
    /// The number of matching dead letters that an ordered topic blocks behind an unmoved record
    /// with the same key.
    pub(super) behind_key: u64,
    /// The number of records requeued in the dead-letter topic, which its child topics then get
    /// again.
    requeued: u64,
    /// The error with which the destination topic refuses all records from this user.
    pub(super) refused: Option<CliError>,
    /// Why some matching dead letters cannot be leased: the records in front of them cannot be
    /// requeued.
    pub(super) stuck: Option<CliError>,
    /// The records that stay leased for their dedup ids can use up a partition's leases.
    pub(super) may_stop_at_ids: bool,
}

fn fits(record: &Record, topic: &TopicView) -> bool {
    record.as_ref().content_bytes() <= topic.settings.max_record_bytes as usize
}

/// Whether a copy of the record could be neither cancelled nor told from a repeat. Within a window,
/// the id of the original goes on counting.
fn has_live_id(record: &Record, topic: &TopicView) -> bool {
    topic.settings.dedup_until_done && record.extras.dedup_id().is_some()
}

fn listed(names: &[&str]) -> String {
    match names.len() {
        ..=NAMED_MAX => names.join(", "),
        count => format!("{count} topics"),
    }
}

/// The error for `records` whose destination is not known.
pub(super) fn no_destination_error(from: &TopicView, records: u64) -> CliError {
    let all: Vec<&str> = from
        .dead_letter_sources
        .iter()
        .map(String::as_str)
        .collect();
    let mut message = format!(
        "{} gets the dead letters of {}",
        from.name,
        Count::Exactly(all.len() as u64).of("topic")
    );
    if (1..=NAMED_MAX).contains(&all.len()) {
        message += &format!(": {}", listed(&all));
    }

    if all.contains(&HIDDEN_TOPIC) {
        let hint = "a record goes back only to a topic that you may produce to; ask for that grant, or name another with --to TOPIC";
        return CliError::usage(message + "; you may not see all of them", hint);
    }

    if records > 0 {
        let count = Count::Exactly(records).of("record");
        message += &format!("; no dead-letter header names one of them in {count} there");
    }
    let hint = "say where they go with --to TOPIC; peek --json shows their headers, and --header narad.topic=NAME chooses those of one topic";
    CliError::usage(message, hint)
}

/// Extracts the error from producing an empty probe batch, which passes the same checks as a real
/// one.
fn refusal<T>(produced: Result<T, WireError>) -> Option<CliError> {
    let error = produced.err()?;
    (error.code() == Some(ErrorCode::Refused)).then(|| error.into())
}

impl<'a> RedrivePlan<'a> {
    /// Scans the dead-letter topic, and finds out by empty produces which topics would refuse its
    /// records.
    pub(super) async fn build(
        session: &CliSession,
        args: &'a RedriveArgs,
        mut from: TopicView,
        to: Vec<TopicView>,
    ) -> CliResult<Self> {
        ignore_limits_of_consumers(&mut from);
        let mut plan = Self {
            args,
            from,
            shares: Vec::new(),
            closed: vec![None; to.len()],
            to,
            without_destination: 0,
            bounds: Vec::new(),
            waiting: 0,
            wanted: 0,
            expected: Count::Exactly(0),
            too_large: 0,
            behind_key: 0,
            requeued: 0,
            refused: None,
            stuck: None,
            may_stop_at_ids: false,
        };

        let mut scans = plan.scan_all(session).await?;
        let mut refusals = plan.closed.clone();
        let mut is_any_open = false;
        for (index, destination) in plan.to.iter().enumerate() {
            if plan.shares[index].moves == 0 {
                continue;
            }
            let probe_outcome = if plan.skips_child_topic_delay(destination) {
                session.produce_salvaged(&destination.name, &[], None).await
            } else {
                session.produce_once(&destination.name, &[], None).await
            };
            refusals[index] = refusal(probe_outcome);
            is_any_open |= refusals[index].is_none();
        }
        if !is_any_open {
            plan.refused = refusals.into_iter().flatten().next();
        } else if refusals.iter().any(Option::is_some) {
            // The first scan has counted the records of the refusing destinations as moves.
            plan.closed = refusals;
            scans = plan.scan_all(session).await?;
        }

        // Records that stay cannot be requeued if the topic is ordered or refuses the caller's
        // produce.
        let mut requeue_refusal = None;
        if plan.from.settings.ordered {
            let why =
                "the order of their keys keeps more than --max-leases records in front of them";
            requeue_refusal = Some(CliError::new(
                "incomplete",
                why,
                "raise --max-leases, or redrive all",
            ));
        } else if scans.iter().any(|scan| scan.all.moves > 0)
            && scans.iter().any(|scan| scan.waiting > scan.all.moves)
        {
            requeue_refusal = refusal(session.produce_once(&plan.from.name, &[], None).await);
        }

        plan.decide(&scans, requeue_refusal);
        Ok(plan)
    }

    async fn scan_all(&mut self, session: &CliSession) -> CliResult<Vec<Scan>> {
        self.shares = vec![RedriveDestinationCounts::default(); self.to.len()];
        self.without_destination = 0;
        self.too_large = 0;
        self.behind_key = 0;
        let mut scans = Vec::new();
        for partition in self.from.partitions.clone() {
            scans.push(self.scan(session, &partition).await?);
        }
        Ok(scans)
    }

    /// The error of each destination topic that refuses records, with the number of dead letters
    /// left unmoved by it.
    pub(super) fn destination_refusals(&self) -> impl Iterator<Item = (&CliError, u64)> {
        let all = self.closed.iter().zip(&self.shares);
        all.filter_map(|(refusal, share)| Some((refusal.as_ref()?, share.stays)))
    }

    /// Whether the dead letters come from a child topic with a delivery delay, which they need not
    /// wait for again.
    pub(super) fn skips_child_topic_delay(&self, to: &TopicView) -> bool {
        to.delay_ms > 0 && to.settings.dead_letter == self.from.name
    }

    /// The index of a record's destination.
    fn destination(&self, record: &Record) -> Option<usize> {
        let chosen = self.args.to.as_deref();
        let name = chosen.or_else(|| source_topic(record, &self.from.dead_letter_sources))?;
        self.to.iter().position(|to| to.name == name)
    }

    /// The names of the destination topics that have records in this redrive, or of all
    /// destinations if none has.
    pub(super) fn destination_names(
        &self,
        records: fn(&RedriveDestinationCounts) -> u64,
    ) -> String {
        let has_none = self.shares.iter().all(|share| records(share) == 0);
        let all = self.to.iter().zip(&self.shares);
        let named = all.filter(|(_, share)| has_none || records(share) > 0);
        listed(&named.map(|(to, _)| to.name.as_str()).collect::<Vec<_>>())
    }

    /// The part of [`Self::expected`] that goes to one destination.
    pub(super) fn expected_for_destination(&self, index: usize) -> Count {
        match self.shares[index].moves {
            all if all == self.wanted => self.expected,
            some if self.expected == Count::Exactly(self.wanted) => Count::Exactly(some),
            some => Count::AtMost(some.min(self.expected.records())),
        }
    }

    pub(super) fn action_for_record(
        &self,
        partition: PartitionIndex,
        offset: Offset,
        record: &Record,
    ) -> RedriveRecordAction {
        // A partition added since the plan was made holds only records newer than the plan.
        let bounds = self.bounds.get(partition.0 as usize).copied();
        let bounds = bounds.unwrap_or_default();
        let to = self
            .destination(record)
            .filter(|to| self.closed[*to].is_none() && fits(record, &self.to[*to]));
        if let Some(to) = to.filter(|_| offset < bounds.move_below && self.args.wants(record)) {
            RedriveRecordAction::Move(to)
        } else if offset < bounds.requeue_below
            && fits(record, &self.from)
            && !has_live_id(record, &self.from)
        {
            RedriveRecordAction::Requeue
        } else {
            RedriveRecordAction::Hold
        }
    }

    /// Reads a partition's waiting records without leases, and counts what would become of them.
    async fn scan(&mut self, session: &CliSession, partition: &PartitionView) -> CliResult<Scan> {
        let name = &self.from.name;
        let settings = &self.from.settings;
        if !partition.known {
            return Err(CliError::new(
                "unavailable",
                narad_text::names::explain_missing_partition_stats(name, partition),
                "see narad cluster members",
            ));
        }

        let free_leases =
            u64::from(settings.max_leases).saturating_sub(partition.backlog.in_flight);
        let mut request = ReplayRequest {
            partition: PartitionIndex(partition.index),
            from: Offset(partition.frontier),
            from_time: WallMs(0),
            to: Offset(partition.hwm),
            max_records: BATCH.max_records,
            max_bytes: BATCH.max_bytes,
        };
        let mut scan = Scan::default();
        // For an ordered topic: the keys of the records that are not redriven, and how many records
        // they block.
        let mut held_keys = HashSet::new();
        let mut blocked_count = 0;

        while request.from < request.to {
            let batch = session.peek_once(name, request).await?;
            for replayed in &batch.records {
                let staying_before = scan.waiting - scan.all.moves - blocked_count;
                scan.waiting += 1;
                let live_id_count = u64::from(has_live_id(&replayed.record, &self.from));
                scan.with_live_ids += live_id_count;
                let key = replayed
                    .record
                    .key
                    .as_deref()
                    .filter(|_| self.from.settings.ordered);
                let key = key.map(routing::stable_hash);
                // Every key is held at first, and is released below if its record moves.
                if key.is_some_and(|key| !held_keys.insert(key)) {
                    blocked_count += 1;
                    self.behind_key += u64::from(self.args.wants(&replayed.record));
                    continue;
                }

                if !self.args.wants(&replayed.record) {
                    continue;
                }
                let Some(destination) = self.destination(&replayed.record) else {
                    self.without_destination += 1;
                    continue;
                };
                if self.closed[destination].is_some() {
                    self.shares[destination].stays += 1;
                    continue;
                } else if !fits(&replayed.record, &self.to[destination]) {
                    self.shares[destination].too_large += 1;
                    self.too_large += 1;
                    continue;
                }

                if let Some(key) = key {
                    held_keys.remove(&key);
                }
                scan.with_live_ids -= live_id_count;
                self.shares[destination].moves += 1;
                scan.all = Reach {
                    moves: scan.all.moves + 1,
                    stays: staying_before,
                    end: replayed.offset.plus(1),
                };
                // The record can be reached if those that stay in front of it leave a lease for it.
                if staying_before == 0 || staying_before < free_leases {
                    scan.held = scan.all;
                }
            }

            // A batch that does not advance ends the scan, so that the loop cannot spin.
            request.from = if batch.next > request.from {
                batch.next
            } else {
                request.to
            };
        }
        Ok(scan)
    }

    /// Sets each partition's bounds, and the number of records that the redrive expects to move.
    fn decide(&mut self, scans: &[Scan], requeue_refusal: Option<CliError>) {
        let can_requeue = requeue_refusal.is_none();
        let mut expected_records = 0;
        let mut is_exact = true;
        for (scan, partition) in scans.iter().zip(&self.from.partitions) {
            let hwm = Offset(partition.hwm);
            let is_holding_enough = scan.held == scan.all;
            let mut reachable_records = scan.all.moves;
            let mut bounds = Bounds {
                move_below: hwm,
                requeue_below: Offset(0),
            };

            if can_requeue && self.from.children.is_empty() {
                // No child would get them again, so the records that are not redriven are requeued.
                bounds.requeue_below = hwm;
            } else if is_holding_enough {
                // They all stay leased until the end, so nothing is requeued.
            } else if can_requeue {
                // The children get requeued records again, so that ends at the last one to redrive.
                bounds.requeue_below = scan.all.end;
                self.requeued += scan.all.stays;
            } else {
                // Without requeuing, the redrive gets only as far as the leases last.
                bounds.move_below = scan.held.end;
                reachable_records = scan.held.moves;
                self.stuck.clone_from(&requeue_refusal);
            }
            self.bounds.push(bounds);

            let leases = u64::from(self.from.settings.max_leases).max(LEASES_MAX as u64);
            let has_leases = scan.with_live_ids + partition.backlog.in_flight < leases;
            self.may_stop_at_ids |= scan.with_live_ids > 0 && !has_leases && !is_holding_enough;

            let withheld = count_blocked_records(partition)
                + partition.backlog.delayed
                + partition.backlog.spent;
            // Partition owners report how many records they withhold from delivery, but not which
            // ones.
            is_exact &=
                withheld == 0 || reachable_records == 0 || reachable_records == scan.waiting;
            expected_records += reachable_records.min(scan.waiting.saturating_sub(withheld));
            self.waiting += scan.waiting;
            self.wanted += scan.all.moves;
        }

        self.expected = match self.refused {
            Some(_) => Count::Exactly(0),
            None if is_exact && !self.may_stop_at_ids => Count::Exactly(expected_records),
            None => Count::AtMost(expected_records),
        };
    }

    /// The redrive's side effects on other topics, and the records that it skips.
    pub(super) fn describe_side_effects(&self) -> Vec<TouchView> {
        let mut touches = self.left_out();
        if self.expected.records() == 0 {
            return touches;
        }
        for index in (0..self.to.len()).filter(|index| self.shares[*index].moves > 0) {
            touches.extend(self.touches_of(&self.to[index], self.expected_for_destination(index)));
        }
        let from = &self.from.name;
        let requeued = Count::Exactly(self.requeued);
        for child in self.from.children.iter().filter(|_| self.requeued > 0) {
            let note = format!(
                "{}, a child of {from}, gets {} again: too many stay to be held, so they go to the end of {from}",
                child.name,
                requeued.of("record"),
            );
            touches.push(TouchView::new(&child.name, Relation::Child, requeued, note));
        }
        touches
    }

    /// The side effects of sending `count` records to one destination.
    fn touches_of(&self, topic: &TopicView, count: Count) -> Vec<TouchView> {
        let from = &self.from.name;
        let to = &topic.name;
        let mut touches = Vec::new();
        if topic.settings.replace_waiting {
            let note = format!(
                "in {to}, redriven records replace nothing: each runs after its key's newer jobs, also after a delayed one"
            );
            touches.push(TouchView::new(to, Relation::Itself, count, note));
        }

        for child in &topic.children {
            let delay_note = if child.delay_ms > 0 {
                " after its delay"
            } else {
                ""
            };
            let note = format!(
                "{}, a child of {to}, gets {} too{delay_note}, even if it has had them before",
                child.name,
                count.of("record"),
            );
            touches.push(TouchView::new(&child.name, Relation::Child, count, note));
        }

        let upper_bound = Count::AtMost(count.records());
        let filters_by_source = self
            .args
            .header
            .iter()
            .any(|(name, _)| name == header::TOPIC);
        let other_sources = self
            .from
            .dead_letter_sources
            .iter()
            .filter(|source| *source != to);
        // With --to, the dead letters of other sources go there too, unless a filter names one
        // source.
        if self.args.to.is_some() && !filters_by_source {
            for source in other_sources {
                let note =
                    format!("{source} sends its dead letters to {from}; those go to {to} too");
                touches.push(TouchView::new(
                    source,
                    Relation::DeadLetterSource,
                    upper_bound,
                    note,
                ));
            }
        }

        if topic.dead_letter_missing {
            let dead_letter_topic = &topic.settings.dead_letter;
            let note = format!(
                "{dead_letter_topic}, the dead-letter topic of {to}, does not exist; records that fail again wait in {to}"
            );
            touches.push(TouchView::new(
                dead_letter_topic,
                Relation::DeadLetter,
                upper_bound,
                note,
            ));
        }
        touches
    }

    /// Describes the dead letters that the redrive leaves in place, grouped by reason.
    fn left_out(&self) -> Vec<TouchView> {
        let from = &self.from.name;
        let to = self.destination_names(|share| share.too_large);
        let sum = |field: fn(&PartitionView) -> u64| Count::sum(&self.from, field).records();
        let unreachable_records = self.wanted - self.expected.records();
        let mut reasons = vec![
            (
                sum(|partition| partition.backlog.in_flight),
                "they are in flight".to_owned(),
            ),
            (
                sum(|partition| partition.backlog.delayed),
                "they are delayed".to_owned(),
            ),
            (
                sum(count_blocked_records),
                explain_blocked_records(&self.from).to_owned(),
            ),
            (
                self.too_large,
                format!("they are larger than the --max-record-bytes of {to}"),
            ),
            (
                self.behind_key,
                "it is ordered, and an earlier record of their key stays".to_owned(),
            ),
            (
                self.without_destination,
                "they need --to, since none of its sources is noted as their origin".to_owned(),
            ),
        ];

        let refusal = self.refused.as_ref().or(self.stuck.as_ref());
        reasons.extend(refusal.map(|error| (unreachable_records, error.message.clone())));
        reasons.extend(
            self.destination_refusals()
                .map(|(error, records)| (records, error.message.clone())),
        );
        reasons.retain(|(records, _)| *records > 0);

        let to_touch = |(records, why): (u64, String)| {
            let count = Count::Exactly(records);
            let note = format!("{from} keeps {}: {why}", count.of("record"));
            TouchView::new(from, Relation::Itself, count, note)
        };
        let mut touches: Vec<TouchView> = reasons.into_iter().map(to_touch).collect();

        if let spent @ 1.. = sum(|partition| partition.backlog.spent) {
            let count = Count::Exactly(spent);
            let dead_letter_topic = &self.from.settings.dead_letter;
            let note = format!(
                "{from} has {} for its own dead-letter topic {dead_letter_topic}; redrive them from there",
                count.of("spent record")
            );
            touches.push(TouchView::new(
                dead_letter_topic,
                Relation::DeadLetter,
                count,
                note,
            ));
        }
        touches
    }
}
