//! The admission in front of model disks.

mod saturated;

use super::*;
use crate::testing::Rng;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Calls that come at random, whatever becomes of earlier ones. Each size has its own topic.
#[derive(Clone, Copy)]
struct Load {
    bytes_per_s: u64,
    call_bytes: u64,
    timeout_ms: u64,
    /// Otherwise the caller just hangs up.
    tells_timeout: bool,
    /// Confirmed records skip the admission.
    kind: WriteKind,
}

fn load(bytes_per_s: u64, call_bytes: u64, timeout_ms: u64) -> Load {
    let kind = WriteKind::New;
    Load {
        bytes_per_s,
        call_bytes,
        timeout_ms,
        tells_timeout: true,
        kind,
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    confirmed_bytes: u64,
    confirmed: u64,
    refused: u64,
    /// Stored after the caller had given up.
    late: u64,
    slowest_ms: u64,
}

#[derive(Clone, Copy)]
struct Call {
    index: usize,
    load: Load,
    arrived: MonoMs,
}

/// A disk that serves its writes in turn, and ends each after one to two times its latency.
struct Model {
    admission: DiskAdmission<Call>,
    rng: Rng,
    now: MonoMs,
    bytes_per_s: u64,
    latency_ms: u64,
    free_at_us: u64,
    writes: BTreeMap<MonoMs, Vec<(OpenWrite, Option<Grant>, Call)>>,
    expiries: BTreeMap<MonoMs, Vec<Place>>,
    copies: saturated::Copies,
    off: Option<saturated::Mutation>,
}

impl Model {
    fn new(bytes_per_s: u64, latency_ms: u64) -> Self {
        Self {
            admission: DiskAdmission::default(),
            rng: Rng::new(bytes_per_s + latency_ms),
            now: MonoMs(1_000_000),
            bytes_per_s,
            latency_ms,
            free_at_us: 0,
            writes: BTreeMap::new(),
            expiries: BTreeMap::new(),
            copies: saturated::Copies::default(),
            off: None,
        }
    }

    /// Queues a request, and returns when it ends.
    fn submit(&mut self, bytes: u64) -> MonoMs {
        self.free_at_us = self.free_at_us.max(self.now.0 * 1_000);
        self.free_at_us += bytes * 1_000_000 / self.bytes_per_s;
        let latency_ms = self.latency_ms + self.rng.next() % self.latency_ms;
        MonoMs(self.free_at_us / 1_000 + latency_ms)
    }

    fn write(&mut self, call: Call, mut grant: Option<Grant>) {
        let bytes = call.load.call_bytes;
        let write = self.admission.begin_write(call.load.kind, bytes, self.now);
        if let Some(grant) = grant.take_if(|grant| matches!(grant, Grant::Window(_))) {
            self.admission.release(grant, self.now);
        }

        let end = self.submit(bytes);
        self.writes
            .entry(end)
            .or_default()
            .push((write, grant, call));
    }

    fn arrive(&mut self, index: usize, load: Load) {
        let arrived = self.now;
        let call = Call {
            index,
            load,
            arrived,
        };
        let timeout = match load.tells_timeout {
            true => CallTimeout::Stated(load.timeout_ms),
            false => CallTimeout::Unlimited,
        };
        let applicant = Applicant {
            flow: Flow::new(TopicId(load.call_bytes), timeout),
            bytes: load.call_bytes,
            deadline: timeout.ms().map(|ms| arrived.plus_ms(ms)),
        };

        if load.kind == WriteKind::Confirmed {
            self.write(call, None);
        } else if let Some(grant) = self.admission.try_admit(applicant, arrived) {
            self.write(call, Some(grant));
        } else {
            let wait_ms = self.admission.longest_wait_ms(timeout);
            let until = arrived.plus_ms(wait_ms.min(load.timeout_ms));
            let place = self.admission.join(applicant, call, arrived);
            self.expiries.entry(until).or_default().push(place);
        }
    }

    fn run<const N: usize>(&mut self, seconds: u64, loads: [Load; N]) -> [Tally; N] {
        let mut tallies = [Tally::default(); N];
        for _ in 0..seconds * 1_000 {
            self.now = self.now.plus_ms(1);
            self.run_copies();
            if self.off == Some(saturated::Mutation::ExpressHistoryIsIgnored) {
                self.admission.express_history = ExpressHistory::default();
            }

            for (index, load) in loads.iter().enumerate() {
                let bytes = load.bytes_per_s / 1_000 + self.rng.next() % load.call_bytes;
                (0..bytes / load.call_bytes).for_each(|_| self.arrive(index, *load));
            }

            for (write, grant, call) in self.writes.remove(&self.now).unwrap_or_default() {
                self.admission.end_write(write, Some(self.now));
                if let Some(grant) = grant {
                    self.admission.release(grant, self.now);
                }

                let tally = &mut tallies[call.index];
                let took_ms = self.now.since(call.arrived);
                tally.slowest_ms = tally.slowest_ms.max(took_ms);
                match took_ms <= call.load.timeout_ms {
                    true => {
                        tally.confirmed += 1;
                        tally.confirmed_bytes += call.load.call_bytes;
                    }
                    false => tally.late += 1,
                }
            }

            for place in self.expiries.remove(&self.now).unwrap_or_default() {
                if let Some((_, call)) = self.admission.line.leave(place, self.now) {
                    tallies[call.index].refused += 1;
                }
            }
            while let Some((call, grant)) = self.admission.admit_next(self.now) {
                self.write(call, Some(grant));
            }
            assert!(!self.admission.has_line() || !self.writes.is_empty());
        }
        tallies
    }
}

#[test]
fn a_flood_gets_the_disks_speed_and_nothing_is_stored_late() {
    for (speed, call_bytes, timeout_ms) in [
        (4 * MIB, 4 * KIB, 10_000),
        (4 * MIB, 4 * MIB, 10_000),
        (4 * MIB, 256 * KIB, 1_000),
        (16 * MIB, 4 * MIB, 1_000),
        (125 * MIB, 256 * KIB, 1_000),
        (3_000 * MIB, 4 * MIB, 10_000),
    ] {
        let mut model = Model::new(speed, 2);
        let [flood] = model.run(40, [load(5 * speed, call_bytes, timeout_ms)]);
        let is_good = flood.late == 0 && flood.confirmed_bytes > 36 * speed;
        assert!(is_good, "{speed} {call_bytes}: {flood:?}");

        let calm = [load(speed / 10, 64 * KIB, timeout_ms)];
        model.run(12, calm);
        let [after] = model.run(5, calm);
        assert!(after.refused == 0 && after.slowest_ms < 100, "{after:?}");
    }
}

#[test]
fn without_admission_the_same_flood_is_stored_late() {
    let mut flood = load(20 * MIB, 256 * KIB, 1_000);
    flood.kind = WriteKind::Confirmed;
    let [flood] = Model::new(4 * MIB, 2).run(40, [flood]);
    assert!(flood.late > 500 && flood.confirmed_bytes < 8 * MIB);
}

#[test]
fn slow_syncs_refuse_nothing_even_if_they_begin_under_load() {
    for (latency_ms, rate, call_bytes) in [
        (800, 100 * KIB, KIB),
        (800, 2 * MIB, 64 * KIB),
        (800, 4 * MIB, MIB),
        (1_000, 3 * MIB, 50 * KIB),
        (200, 50 * MIB, 256 * KIB),
    ] {
        let loads = [load(rate, call_bytes, 10_000)];
        let mut model = Model::new(500 * MIB, 1);
        model.run(5, loads);

        model.latency_ms = latency_ms;
        let [slow] = model.run(150, loads);
        assert_eq!((slow.refused, slow.late), (0, 0), "{rate}: {slow:?}");
    }
}

#[test]
fn a_stall_refuses_nothing_and_leaves_no_trace() {
    let loads = [load(250 * MIB, 256 * KIB, 10_000)];
    let mut model = Model::new(500 * MIB, 1);
    assert!(model.run(3, loads)[0].slowest_ms < 20);

    model.free_at_us += 3_000_000;
    let [stalled] = model.run(8, loads);
    assert_eq!((stalled.refused, stalled.late), (0, 0));
    assert!(model.run(3, loads)[0].slowest_ms < 20);
}

#[test]
fn the_speed_of_an_earlier_burst_is_not_trusted() {
    let mut model = Model::new(500 * MIB, 1);
    model.run(2, [load(600 * MIB, MIB, 1_000)]);
    model.run(5, [load(10 * KIB, KIB, 1_000)]);

    model.bytes_per_s = 4 * MIB;
    assert_eq!(model.run(10, [load(600 * MIB, MIB, 1_000)])[0].late, 0);
}

#[test]
fn floods_share_the_disk_whatever_their_calls_and_quiet_topics_get_in() {
    let [small, large, quiet, rare] = Model::new(16 * MIB, 2).run(
        30,
        [
            load(80 * MIB, 8 * KIB, 10_000),
            load(20 * MIB, 2 * MIB, 10_000),
            load(100 * KIB, KIB, 10_000),
            load(200 * KIB, 100 * KIB, 10_000),
        ],
    );

    for flood in [small, large] {
        assert!(flood.confirmed_bytes > 30 * 7 * MIB, "{flood:?}");
    }
    for other in [quiet, rare] {
        assert!(other.refused == 0 && other.slowest_ms < 1_500, "{other:?}");
    }
}

#[test]
fn patient_callers_starve_no_others_of_their_topic() {
    let mut plain = load(20 * MIB, 64 * KIB, 600_000);
    plain.tells_timeout = false;
    let loads = [
        plain,
        load(20 * MIB, 64 * KIB, 10_000),
        load(20 * MIB, 64 * KIB, 1_000),
    ];

    for tally in Model::new(6 * MIB, 2).run(40, loads) {
        assert!(tally.confirmed_bytes > 70 * MIB, "{tally:?}");
    }
}

#[test]
fn callers_that_are_about_to_hang_up_are_passed_over_and_more_patient_ones_are_not() {
    let mut loads = [
        load(12 * MIB, 200 * KIB, 4_000),
        load(MIB / 2, 200 * KIB, 600_000),
    ];
    loads.iter_mut().for_each(|load| load.tells_timeout = false);
    let mut model = Model::new(4 * MIB, 2);
    model.run(10, loads);

    let [hasty, patient] = model.run(30, loads);
    assert!(
        hasty.late == 0 && hasty.confirmed_bytes > 90 * MIB,
        "{hasty:?}"
    );
    assert!(
        patient.confirmed_bytes > 10 * MIB && patient.slowest_ms < 7_000,
        "{patient:?}"
    );
}

#[test]
fn confirmed_records_go_first_but_shut_no_producer_out() {
    let mut admission = DiskAdmission::<()>::default();
    let now = MonoMs(1);
    let call = Applicant {
        flow: Flow::new(TopicId(1), CallTimeout::Unlimited),
        bytes: 300 * KIB,
        deadline: None,
    };
    let dispatch = admission.begin_write(WriteKind::Confirmed, 8 * MIB, now);

    assert!(admission.try_admit(call, now).is_some());
    assert!(admission.try_admit(call, now).is_none());

    admission.end_write(dispatch, None);
    assert!(admission.try_admit(call, now).is_some());
}

#[test]
fn a_refusal_stops_only_the_waiting_calls_that_depend_on_it() {
    let calls: [&[u64]; 5] = [&[1], &[1], &[1, 2], &[2], &[3]];
    let mut order = KeyOrder::default();
    for keys in calls {
        order.add(keys);
    }

    order.remove(1, calls[1], false);
    let admitted = [0, 2, 3, 4].map(|number| {
        let keys = calls[number as usize];
        let is_admitted = !order.would_overtake(number, keys);
        order.remove(number, keys, is_admitted);
        is_admitted
    });
    assert_eq!(admitted, [true, false, false, true]);

    let retry = order.add(&[1, 2]);
    assert!(!order.would_overtake(retry, &[1, 2]));
}
