//! What the backlog of an outage costs, and whom it may delay.

use super::model::Model;
use super::*;

const BACKLOG_RECORDS: u32 = 100_000;
/// The partitions before this one have a backlog. All but [`HEALTHY`] belong to node 1.
const UNUSED: u32 = 16;
const HEALTHY: u32 = 17;

/// Node 1 is a suspect, and half of its backlog is for one partition.
fn outage(record_max_bytes: usize) -> Model {
    let mut model = Model::new(1);
    model.record_max_bytes = record_max_bytes;
    model.s = wide(HEALTHY + 1);

    let topic = model.s.world.state.topics.get_mut(&model.s.topic).unwrap();
    Arc::make_mut(topic).partitions[HEALTHY as usize].owner = node(2);
    model.s.d = WalDispatchMachine::new(node(3), Arc::new(model.s.world.state.clone()), WalSeq(1));

    for number in 0..BACKLOG_RECORDS {
        model.produce(number % 2 * (number / 2 % UNUSED), true);
    }
    model.suspect(&[1]);
    model.settle();
    model
}

#[test]
fn a_backlog_takes_little_memory_and_is_read_again_only_once() {
    for record_max_bytes in [10, 8_000] {
        let mut model = outage(record_max_bytes);
        assert_eq!(model.read_count, BACKLOG_RECORDS as usize);
        assert!(model.s.d.queued.is_below(types::CROWDED));

        model.read_count = 0;
        model.suspect(&[]);
        model.settle();
        assert!(
            model.read_count <= BACKLOG_RECORDS as usize * 11 / 10,
            "{}",
            model.read_count
        );
        model.finish();
    }
}

#[test]
fn a_detour_behind_a_backlog_does_not_read_it() {
    let mut model = outage(200);
    let number = model.produce(0, false);
    model.feed(DispatchInput::Arrived);
    model.settle();

    assert_eq!(model.delivered, [number].into());
    assert_eq!(model.read_count, BACKLOG_RECORDS as usize + 2);
}

#[test]
fn new_records_overtake_a_draining_backlog() {
    let burst = PARTITION_QUEUED_RECORDS_MAX + 1;

    for (partition, count) in [(HEALTHY, 1), (UNUSED, 1), (HEALTHY, burst), (UNUSED, burst)] {
        let mut model = outage(2_000);
        model.suspect(&[]);
        while model.delivered.len() < 1_000 {
            model.advance();
        }

        let numbers = Vec::from_iter((0..count).map(|_| model.produce(partition, true)));
        model.feed(DispatchInput::Arrived);
        while !model.delivered.contains(&numbers[count - 1]) {
            assert!(model.advance());
        }

        let passed = model.delivered.len() - count;
        assert!(
            passed < 10 * DISPATCH_BATCH_RECORDS_MAX + 6 * count,
            "{passed} before {count}"
        );
    }
}

#[test]
fn a_stuck_partition_does_not_hold_up_its_owners_backlog() {
    let mut model = outage(2_000);
    model.stuck.insert(0);
    model.suspect(&[]);
    for _ in 0..10_000 {
        model.advance();
    }

    assert_eq!(model.s.d.queues.len(), 1);
    model.finish();
}

#[test]
fn the_backlog_of_a_deleted_topic_is_discarded_although_none_of_it_is_queued() {
    let mut s = Shell::new();
    s.suspect(&[1], Suspicion::Silent);
    let large = WalRecordSummary {
        bytes: QUEUED_MAX.bytes,
        ..s.entry(1, 0, true)
    };
    let read = || DispatchInput::Read {
        entries: vec![large],
        exhausted: true,
    };
    assert_eq!(s.step(read()), [DispatchEffect::Evict { seqs: list(&[1]) }]);

    let topic = s.topic;
    s.world.done(Command::DeleteTopic { topic });
    assert_eq!(s.applied(), [DispatchEffect::Barrier]);

    s.step(DispatchInput::Barrier { confirmed: true });
    assert_eq!(
        s.step(read()),
        [DispatchEffect::Discard {
            topic,
            seqs: list(&[1])
        }]
    );
    assert!(s.d.queues.is_empty() && s.d.next_wake().is_none());
}

#[test]
fn only_the_owner_with_the_backlog_runs_out_of_room() {
    let mut model = outage(200);
    model.stuck.insert(HEALTHY);
    model.produce(HEALTHY, true);
    model.feed(DispatchInput::Arrived);
    model.advance();

    let waiting_bytes = model.s.d.owners_without_room(0)[&node(1)];
    assert!(
        model
            .s
            .d
            .owners_without_room(waiting_bytes / 3 + 1)
            .is_empty()
    );
    assert!(
        model
            .s
            .d
            .owners_without_room(waiting_bytes / 4)
            .into_keys()
            .eq([node(1)])
    );
}

#[test]
fn a_stopping_dispatcher_ends_its_batches_and_begins_none() {
    let mut s = Shell::new();
    s.found(&[(1, 0, false)]);
    s.found(&[(2, 0, false)]);
    s.step(DispatchInput::Stop);
    assert!(s.d.has_open_batches());

    assert_eq!(s.sent(0, SendOutcome::Appended), [done(&[1])]);
    assert!(!s.d.has_open_batches());
}
