//! What the dispatcher does with the records of a peer that is overdue or a suspect.

use super::*;
use crate::suspicion::Suspicion::{Overdue, Silent};

impl Shell {
    /// From partition 0 to the one on the dispatcher's node.
    fn reroute(&self, seqs: &[u64]) -> DispatchEffect {
        DispatchEffect::Reroute {
            key: key(self.topic, 0),
            to: vec![PartitionIndex(2); seqs.len()],
            seqs: list(seqs),
        }
    }

    fn rerouted(&mut self, durable: bool) -> Vec<DispatchEffect> {
        let key = key(self.topic, 0);
        self.step(DispatchInput::Rerouted { key, durable })
    }

    fn fail_partitions(&mut self, partitions: &[u32]) -> Vec<DispatchEffect> {
        let mut suspects = Suspects::default();
        for partition in partitions {
            let key = key(self.topic, *partition);
            let epoch = self.world.at(key).epoch;
            suspects.set_failed(crate::ids::CopyId { key, epoch }, true);
        }
        self.step(DispatchInput::Suspected(suspects))
    }
}

#[test]
fn records_for_an_overdue_peer_stay_unsent_and_in_their_partition() {
    let mut s = Shell::new();
    s.suspect(&[1], Overdue);

    assert_eq!(s.found(&[(1, 0, false), (2, 1, false)]), [s.send(1, &[2])]);
    assert_eq!(s.suspect(&[], Overdue), [s.send(0, &[1])]);
}

#[test]
fn unsent_records_pass_an_open_send_and_no_send_passes_an_open_reroute() {
    let mut s = Shell::new();
    s.found(&[(1, 0, false)]);
    s.found(&[(2, 0, false), (3, 0, true)]);
    assert_eq!(s.suspect(&[1], Silent), [s.reroute(&[2])]);

    assert_eq!(s.suspect(&[], Silent), []);
    assert_eq!(s.sent(0, SendOutcome::Appended), [done(&[1])]);
    assert_eq!(s.rerouted(false), [s.send(0, &[2, 3])]);
}

#[test]
fn a_record_in_doubt_is_repeated_alone_and_rerouted_only_from_a_dead_owner() {
    let mut s = Shell::new();
    s.found(&[(1, 0, false)]);
    s.found(&[(2, 0, false)]);
    s.sent(0, UNANSWERED);
    s.now += RETRY_MAX_MS;
    assert_eq!(s.step(DispatchInput::Tick), [s.send(0, &[1])]);
    s.sent(0, AGAIN);

    assert_eq!(s.suspect(&[1], Silent), [s.reroute(&[2])]);
    assert_eq!(s.rerouted(true), [done(&[2])]);
    assert_eq!(s.d.next_wake(), None);

    s.world.kill(1);
    assert_eq!(s.applied(), [s.reroute(&[1])]);
}

#[test]
fn a_refused_record_is_unsent_and_does_not_wait_for_a_suspects_advice() {
    let mut s = Shell::new();
    s.found(&[(1, 0, false)]);
    s.suspect(&[1], Silent);

    assert_eq!(s.sent(0, refused(1_000)), [s.reroute(&[1])]);
}

#[test]
fn a_node_that_owes_an_answer_for_too_long_gets_no_batch_of_another_partition() {
    let mut s = wide(3);
    s.found(&[(1, 0, false)]);
    s.now += SEND_OVERDUE_MS - 1;
    assert_eq!(s.found(&[(2, 1, false)]), [s.send(1, &[2])]);

    s.now += 1;
    assert_eq!(s.found(&[(3, 2, false)]), []);
    assert_eq!(
        s.sent(1, SendOutcome::Appended),
        [done(&[2]), s.send(2, &[3])]
    );
}

#[test]
fn a_failed_partition_keeps_only_its_pinned_records_until_it_works() {
    let mut s = Shell::new();
    s.found(&[(1, 0, false), (2, 0, true)]);
    s.sent(0, AGAIN);

    assert_eq!(s.fail_partitions(&[0]), [s.reroute(&[1])]);
    assert_eq!(s.rerouted(true), [done(&[1])]);
    assert_eq!(s.fail_partitions(&[]), [s.send(0, &[2])]);
}

#[test]
fn records_wait_while_all_partitions_have_failed_and_go_to_the_first_that_works() {
    let mut s = Shell::new();
    s.fail_partitions(&[0, 1, 2]);

    assert_eq!(s.found(&[(1, 0, false)]), []);
    assert_eq!(s.fail_partitions(&[0, 1]), [s.reroute(&[1])]);
}
