//! Each rule of the ledger finds its fault, and each excuse has its bounds.

use super::{Answer, Entry, Job, Kind, Ledger, Purge, Trouble};

fn answer(ledger: &mut Ledger, job: Job, answer: Answer) -> usize {
    let send = ledger.begin_send(job);
    ledger.confirm(send, answer);
    send
}

fn store(ledger: &mut Ledger, job: Job, offset: u64) -> Entry {
    Entry {
        offset,
        send: answer(ledger, job, Answer::Stored(offset)),
        is_salvaged: false,
    }
}

fn run(ledger: &mut Ledger, entries: &[Entry]) {
    for entry in entries {
        let asked = ledger.tick();
        ledger.deliver(*entry, asked);
        ledger.begin_ack(*entry);
        ledger.confirm_ack(*entry);
    }
}

/// A ledger with one job, which is stored and has not run.
fn begin(kind: Kind) -> (Ledger, Job, Entry) {
    let mut ledger = Ledger::new(kind);
    let job = ledger.fresh_job(0);
    let entry = store(&mut ledger, job, 0);
    (ledger, job, entry)
}

fn faults(mut ledger: Ledger, log: &[Entry], trouble: Trouble) -> String {
    let faults = ledger.end_round(log.to_vec(), trouble);
    let names = faults.iter().filter_map(|fault| fault.split(':').next());
    Vec::from_iter(names).join(", ")
}

#[test]
fn a_job_must_be_stored_and_run_unless_a_purge_has_met_it() {
    for (purged_end, found) in [(0, "never delivered"), (1, "")] {
        let (mut ledger, _, entry) = begin(Kind::Window);
        ledger.purges.push(Purge::new(0, 0..purged_end, false));
        assert_eq!(faults(ledger, &[entry], Trouble::Crash), found);
    }

    let (ledger, ..) = begin(Kind::Window);
    assert_eq!(faults(ledger, &[], Trouble::Promotion), "lost");

    for wrong in [Answer::Accepted, Answer::Dropped(0)] {
        let (mut ledger, _, entry) = begin(Kind::Window);
        run(&mut ledger, &[entry]);
        let fresh = ledger.fresh_job(0);
        answer(&mut ledger, fresh, wrong);
        assert_eq!(faults(ledger, &[entry], Trouble::Promotion), "lost");
    }
}

#[test]
fn a_repeat_is_stored_only_if_its_id_may_be_free() {
    for (kind, is_done, forgets_ids, found) in [
        (Kind::Window, true, None, "stored twice"),
        (Kind::Window, true, Some(false), "stored twice"),
        (Kind::Window, true, Some(true), ""),
        (Kind::UntilDone, false, None, "stored twice"),
        (Kind::UntilDone, true, None, ""),
    ] {
        let (mut ledger, job, first) = begin(kind);
        if is_done {
            run(&mut ledger, &[first]);
        }
        let purge = forgets_ids.map(|forgets_ids| Purge::new(0, 1..1, forgets_ids));
        ledger.purges.extend(purge);

        let next = store(&mut ledger, job, 1);
        run(&mut ledger, &[first, next]);
        assert_eq!(faults(ledger, &[first, next], Trouble::Promotion), found);
    }
}

#[test]
fn a_free_id_drops_nothing() {
    for kind in [Kind::Window, Kind::UntilDone] {
        let (mut ledger, job, entry) = begin(kind);
        run(&mut ledger, &[entry]);
        if kind == Kind::Window {
            ledger.purges.push(Purge::new(0, 1..1, true));
            ledger.note_moved();
        }

        answer(&mut ledger, job, Answer::Dropped(0));
        let found = faults(ledger, &[entry], Trouble::None);
        assert_eq!(found, "dropped although its id was free");
    }
}

#[test]
fn a_key_runs_in_order_also_when_it_runs_again() {
    for (order, found) in [
        (&[0, 1][..], ""),
        (&[0, 1, 0, 1], ""),
        (&[1, 0, 1], "out of order"),
        (&[0, 1, 0], "out of order"),
    ] {
        let (mut ledger, _, first) = begin(Kind::Ordered);
        let job = ledger.fresh_job(0);
        let log = [first, store(&mut ledger, job, 1)];
        for offset in order {
            run(&mut ledger, &[log[*offset]]);
        }
        assert_eq!(faults(ledger, &log, Trouble::Crash), found, "{order:?}");
    }
}
