//! When a peer becomes a suspect, and when it does not.

use super::ProbeOutcome::{Failed, Ready, Reported};
use super::Suspicion::*;
use super::*;

fn wait(peer: &mut PeerHealth, ms: u64) -> Option<Suspicion> {
    (0..ms / PEER_LOOK_MS).for_each(|_| peer.look());
    peer.suspicion()
}

fn probe(peer: &mut PeerHealth, outcome: ProbeOutcome, ms: u64) -> Option<Suspicion> {
    peer.begin_probe();
    wait(peer, ms);
    peer.end_probe(outcome, ms, false);
    peer.suspicion()
}

#[test]
fn a_silent_peer_is_overdue_and_then_a_suspect_until_it_answers() {
    let mut peer = PeerHealth::new(1_000, Lateness::REAL);
    peer.begin_probe();
    assert_eq!(wait(&mut peer, 0), None);
    assert_eq!(wait(&mut peer, 100), Some(Overdue));
    assert_eq!(wait(&mut peer, 600), Some(Overdue));
    assert_eq!(wait(&mut peer, 100), Some(Silent));

    peer.end_probe(Failed, 800, false);
    peer.begin_probe();
    assert_eq!(peer.suspicion(), Some(Silent));

    peer.end_probe(Ready, 3_000, false);
    assert!(peer.suspicion().is_none() && !peer.has_trouble());

    // The probe that waited out the silence is not taken for a round trip.
    peer.begin_probe();
    assert_eq!(wait(&mut peer, 800), Some(Silent));
}

#[test]
fn a_restart_makes_a_suspect_only_if_all_its_steps_take_the_limit() {
    for (limit_ms, expected) in [(1_000, Some(NotServing)), (1_300, None)] {
        let mut peer = PeerHealth::new(limit_ms, Lateness::REAL);
        for outcome in [Reported(NotServing), Failed, Reported(NotServing)] {
            assert_eq!(probe(&mut peer, outcome, 0), None);
            wait(&mut peer, 400);
        }

        assert_eq!(peer.suspicion(), expected);
        assert_eq!(probe(&mut peer, Ready, 0), None);
    }
}

#[test]
fn stretched_lateness_lets_a_peer_be_silent_for_longer() {
    let mut peer = PeerHealth::new(1_000, Lateness::stretched(10));
    peer.begin_probe();

    assert_eq!(wait(&mut peer, 900), None);
    assert_eq!(wait(&mut peer, 100), Some(Overdue));
    assert_eq!(wait(&mut peer, 6_900), Some(Overdue));
    assert_eq!(wait(&mut peer, 100), Some(Silent));
}

#[test]
fn stretched_lateness_excuses_no_failed_probe() {
    let mut peer = PeerHealth::new(1_000, Lateness::stretched(10));
    probe(&mut peer, Failed, 0);

    assert_eq!(wait(&mut peer, 1_000), Some(Unreachable));
}

#[test]
fn a_busy_or_distant_peer_is_no_suspect() {
    let mut busy = PeerHealth::new(1_000, Lateness::REAL);
    busy.begin_probe();
    for _ in 0..20 {
        assert_eq!(wait(&mut busy, 700), Some(Overdue));
        busy.note_answer();
    }

    let mut distant = PeerHealth::new(1_000, Lateness::REAL);
    probe(&mut distant, Ready, 300);
    probe(&mut distant, Ready, 300);
    distant.begin_probe();
    assert_eq!(wait(&mut distant, 600), None);
    assert_eq!(wait(&mut distant, 1_300), Some(Overdue));
    assert_eq!(wait(&mut distant, 100), Some(Silent));
}

#[test]
fn a_stalled_disk_counts_at_once_unless_this_one_has_stalled_too() {
    let mut peer = PeerHealth::new(1_000, Lateness::REAL);
    assert_eq!(
        probe(&mut peer, Reported(DiskStalled), 0),
        Some(DiskStalled)
    );

    peer.begin_probe();
    peer.end_probe(Reported(DiskStalled), 0, true);
    assert_eq!(peer.suspicion(), None);
}

#[test]
fn a_refusal_for_lack_of_space_outweighs_good_answers_for_a_while() {
    let mut peer = PeerHealth::new(1_000, Lateness::REAL);
    peer.note_disk_full();
    assert_eq!(probe(&mut peer, Ready, 0), None);

    wait(&mut peer, FULL_REFUSAL_MS - 100);
    assert_eq!(probe(&mut peer, Ready, 0), Some(DiskFull));
    assert_eq!(probe(&mut peer, Ready, 100), None);
}

#[test]
fn the_worst_opinion_counts_and_an_overdue_peer_is_not_listed() {
    let opinions = [("a", Silent), ("a", Overdue), ("b", Overdue)];
    let suspects = Suspects::from_iter(opinions.map(|(id, cause)| (NodeId(id.into()), cause)));

    assert!(suspects.iter().eq([(&NodeId("a".into()), Silent)]));
}
