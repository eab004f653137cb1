//! A producer: sends one batch until all of it is acknowledged, and only then the next.

use crate::extras::Extras;
use crate::history::{Answer, History, Id, Recorder, Sent, Time, now};
use crate::load::noted;
use crate::setup::{Client, SQS_QUEUE};
use crate::sqs;
use narad_core::ids::PartitionIndex;
use narad_core::routing::partition_for_key;
use narad_wire::client::{Produced, TopicView};
use rand::prelude::*;

/// Records are repeated for so long: across an episode, and well within the window.
const REPEAT_US: Time = 30_000_000;
/// A key gets about so many records. They are consumed one by one, so more would make the end of a
/// test long.
const KEY_RECORDS: u64 = 6;
/// The keys that a producer uses at a time.
const KEYS: u64 = 4;

pub(crate) struct Producer {
    unanswered: Vec<Id>,
    /// Counts its records, from a number so far from the others' that no two producers share a key.
    made: u64,
    delay_max_ms: u64,
}

impl Producer {
    pub(crate) fn new(delay_max_ms: u64, rng: &mut StdRng) -> Self {
        Self {
            unanswered: Vec::new(),
            delay_max_ms,
            made: rng.random_range(1 << 32..1 << 62),
        }
    }

    /// One call. Says whether nothing is left to send again.
    pub(crate) async fn send(
        &mut self,
        client: &Client,
        recorder: &Recorder,
        topic: &TopicView,
        rng: &mut StdRng,
    ) -> bool {
        if self.unanswered.is_empty() {
            self.make_batch(&mut recorder.get(), topic, rng);
        }
        let partition = topic
            .partitions
            .choose(rng)
            .map(|partition| partition.index)
            .filter(|_| !topic.settings.ordered && rng.random_ratio(1, 2));
        produce(client, recorder, topic, partition, &mut self.unanswered).await;
        self.unanswered.is_empty()
    }

    fn make_batch(&mut self, history: &mut History, topic: &TopicView, rng: &mut StdRng) {
        let has_retention = topic.settings.retention_ms > 0;
        // Segments with ids stay for the window, so nothing would be deleted.
        let has_ids = !has_retention && !topic.settings.delete_acked && rng.random_ratio(1, 3);
        for _ in 0..rng.random_range(1..8) {
            // Batches of 64 KiB take another way to the disk, and retention needs segments to fill.
            let is_large = rng.random_ratio(1, if has_retention { 15 } else { 100 });
            let most_bytes = if is_large { 150_000 } else { 300 };
            let id = history.new_record(topic.id, rng.random_range(0..most_bytes));
            let sent = &mut history.sent[id];
            sent.extras = Extras::draw(has_ids && rng.random_ratio(3, 4), self.delay_max_ms, rng);
            if topic.name == SQS_QUEUE {
                sent.extras.headers = 0;
                sent.extras.at = None;
            }
            let key = self.made / KEY_RECORDS + rng.random_range(0..KEYS);
            sent.order_key = topic.settings.ordered.then_some(key);
            self.made += 1;
            self.unanswered.push(id);
        }
        if has_ids {
            // One of the latest may be in this batch, or on its way through another node.
            for among in [4, usize::MAX, usize::MAX] {
                let repeat = repeatable(history, topic).take(among).choose(rng);
                history.count("repeats: sent on purpose", repeat.is_some().into());
                self.unanswered.extend(repeat);
            }
        }
    }
}

/// Any producer's recent records with an id, the latest first.
fn repeatable(history: &History, topic: &TopicView) -> impl Iterator<Item = Id> {
    let since = now().saturating_sub(REPEAT_US);
    let all = history.sent.iter().enumerate().rev();
    // A repeat that overtakes its first copy would break the order of its key.
    let is_free = |sent: &Sent| sent.order_key.is_none() || sent.acknowledged.is_some();
    all.take_while(move |(_, sent)| sent.at >= since)
        .filter(|(_, sent)| sent.topic == topic.id && sent.extras.has_id)
        .filter(move |(_, sent)| is_free(sent))
        .map(|(id, _)| id)
}

/// In an ordered topic, a key of this partition that no [`Producer`] uses.
pub(crate) fn order_key_in(topic: &TopicView, partition: u32) -> Option<u64> {
    let home = |key: &u64| partition_for_key(&key.to_le_bytes(), topic.partitions.len() as u32);
    let key = (0..).find(|key| home(key).0 == partition);
    key.filter(|_| topic.settings.ordered)
}

/// One attempt; leaves in `ids` what is to be sent again. A batch with a dedup id names no
/// partition: the id chooses.
pub(crate) async fn produce(
    client: &Client,
    recorder: &Recorder,
    topic: &TopicView,
    partition: Option<u32>,
    ids: &mut Vec<Id>,
) {
    let records: Vec<_> = ids.iter().map(|id| recorder.get().record(*id)).collect();
    ids.iter()
        .for_each(|id| recorder.get().sent[*id].attempts += 1);
    let has_ids = records
        .iter()
        .any(|record| record.extras.dedup_id().is_some());
    let partition = partition.filter(|_| !has_ids);

    // SQS names no partition, and tells no place.
    let results: Vec<_> = if topic.name == SQS_QUEUE && partition.is_none() {
        let taken = sqs::send(client, &records).await;
        recorder.get().count(
            sqs::SENT,
            taken.iter().filter(|is_taken| **is_taken).count() as u64,
        );
        let outcome = |is_taken: bool| is_taken.then_some((Produced::Accepted, false));
        taken.into_iter().map(outcome).collect()
    } else {
        let sending = client.produce_once(&topic.name, &records, partition.map(PartitionIndex));
        let results: Vec<_> = match sending.await {
            Ok(results) => results.into_iter().map(|result| Ok(result?)).collect(),
            Err(error) => vec![Err(error); ids.len()],
        };
        results
            .into_iter()
            .map(|result| noted(recorder, result).ok())
            .map(|result| result.map(|stored| (stored.place, stored.is_duplicate)))
            .collect()
    };

    let mut results = results.into_iter();
    ids.retain(|&id| {
        let history = &mut *recorder.get();
        let at = now();
        let sent = &mut history.sent[id];
        sent.last_call = at;
        let Some((place, is_duplicate)) = results.next().unwrap() else {
            return true;
        };

        let place = match place {
            Produced::Committed { partition, offset } => Some(((topic.id, partition.0), offset.0)),
            Produced::Accepted => None,
        };
        if sent.acknowledged.is_none() {
            sent.acknowledged = Some(at);
            sent.committed = place;
            sent.is_taken_at_once = sent.attempts == 1;
        }

        history.answers.push(Answer {
            id,
            place,
            is_duplicate,
            at,
        });
        false
    });
}
