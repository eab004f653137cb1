//! Decides how many records a worker fetches beyond its slots. Python's `Window` is the same.
//!
//! Invariants: it reads no clock. The window is what the worker has lately finished in 10 ms.

/// The work that a window holds, in seconds.
const WORK_S: f64 = 0.01;
/// The rate is measured over so much busy time, in seconds.
const MEMORY_S: f64 = 0.1;
/// The jobs that must succeed before a window opens, since a few quick ones prove little.
const PROOF_JOBS: i64 = 32;
/// The polls without a window after retries have queued up. Only free slots take retries, and a
/// node asks another owner in every eighth poll.
const RETRY_POLLS: i64 = 64;

pub(super) struct Window {
    slots: u32,
    most: u32,
    /// It bounds the window and grows with each job, so the window doubles with each poll.
    credit: i64,
    jobs: f64,
    /// The time in which at least one of those jobs ran.
    busy_s: f64,
    last_end_s: f64,
}

impl Window {
    pub(super) const fn new(slots: u32, most: u32) -> Self {
        Self {
            slots,
            most,
            credit: -PROOF_JOBS,
            jobs: 0.0,
            busy_s: 0.0,
            last_end_s: 0.0,
        }
    }

    /// The records to ask for beyond the free slots.
    pub(super) fn size(&self) -> u32 {
        let finished = self.jobs * WORK_S / self.busy_s.max(f64::MIN_POSITIVE);

        // Below that a job takes over 20 ms, beside which a round trip hardly counts.
        if finished < f64::from(self.slots) / 2.0 {
            return 0;
        }

        let allowed = self.credit.clamp(0, self.most.into());
        (finished as i64).min(allowed) as u32
    }

    pub(super) fn note_success(&mut self, began_s: f64, ended_s: f64) {
        self.credit = (self.credit + 1).min(self.most.into());
        self.jobs += 1.0;
        self.busy_s += (ended_s - began_s.max(self.last_end_s)).max(0.0);
        self.last_end_s = ended_s;

        if self.busy_s > MEMORY_S {
            self.jobs *= MEMORY_S / self.busy_s;
            self.busy_s = MEMORY_S;
        }
    }

    /// Records have gone back, since no slot came free in time.
    pub(super) fn note_overdue(&mut self) {
        self.credit = self.credit.min(-PROOF_JOBS);
        self.jobs = 0.0;
        self.busy_s = 0.0;
    }

    /// An answer has ended with a retry, so more may wait.
    pub(super) fn note_retries(&mut self) {
        self.credit = -RETRY_POLLS * i64::from(self.slots);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest and the last window while all slots run jobs in lockstep.
    fn sizes(window: &mut Window, job_s: f64, rounds: u32) -> (u32, u32) {
        let mut largest = 0;
        for _ in 0..rounds {
            let began_s = window.last_end_s + 0.001;
            for _ in 0..window.slots {
                window.note_success(began_s, began_s + job_s);
                largest = largest.max(window.size());
            }
        }
        (largest, window.size())
    }

    #[test]
    fn it_holds_ten_ms_of_work_and_nothing_of_slow_jobs() {
        for (slots, job_s, wanted) in [
            (1, 0.0, 256..=256),
            (1, 0.0009, 11..=11),
            (10, 0.005, 19..=21),
            (2_000, 0.001, 256..=256),
            (1, 0.011, 0..=0),
            (10, 0.03, 0..=0),
            (100, 0.1, 0..=0),
            (300, 60.0, 0..=0),
        ] {
            let (largest, last) = sizes(&mut Window::new(slots, 256), job_s, 500);
            let is_wanted = wanted.contains(&last) && wanted.contains(&largest);
            assert!(is_wanted, "{slots} slots, {job_s} s: {last}, {largest}");
        }
        assert_eq!(sizes(&mut Window::new(1, 0), 0.0, 500), (0, 0));
    }

    #[test]
    fn it_closes_for_a_slow_job_and_for_retries_and_opens_again() {
        let mut window = Window::new(1, 256);
        assert_eq!(sizes(&mut window, 0.0, 32).0, 0);
        assert_eq!(sizes(&mut window, 0.0, 10).1, 10);

        window.note_overdue();
        assert_eq!(sizes(&mut window, 0.0, 32).0, 0);
        window.note_retries();
        assert_eq!(sizes(&mut window, 0.0, 64).0, 0);
        assert_eq!(sizes(&mut window, 0.0, 256).1, 256);

        assert_eq!(sizes(&mut window, 30.0, 1).1, 0);
        assert_eq!(sizes(&mut window, 0.000_01, 10_000).1, 256);
    }
}
