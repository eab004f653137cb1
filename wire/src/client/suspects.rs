//! What a client knows about the health of each address.
//!
//! A *suspect* is a node that has failed a probe. The client leaves it only for a *stand-in*:
//! another node that has answered since. Without one, the trouble may be the client's own network,
//! or the suspect may be the only way into the cluster.

use crate::limits::{PROBE_AFTER_MS, PROBE_TIMEOUT_MS};
use crate::pool::ProbeAnswer;
use narad_core::lateness::Lateness;
use narad_core::suspicion::{PeerHealth, ProbeOutcome, Suspicion};
use std::rc::Rc;
use std::time::Instant;

/// What is known about one address.
pub(super) struct Health {
    pub(super) addr: Rc<str>,
    /// Why its node is a suspect, and since when.
    suspicion: Option<(Suspicion, Instant)>,
    /// Times the silence of the open probe, as nodes do for each other.
    pub(super) silence: PeerHealth,
    pub(super) is_probing: bool,
    /// When the latest probe began.
    pub(super) probed: Option<Instant>,
    /// When a probe or a dial was last answered.
    pub(super) answered: Option<Instant>,
    /// Whether that answer said that the node is cut off from its peers.
    pub(super) is_cut_off: bool,
}

impl Health {
    pub(super) fn cause(&self) -> Option<Suspicion> {
        self.suspicion.map(|(cause, _)| cause)
    }

    /// Whether a probe is late, and the verdict is still to come.
    pub(super) fn is_overdue(&self) -> bool {
        self.cause().is_none() && self.silence.suspicion() == Some(Suspicion::Overdue)
    }

    pub(super) fn suspect(&mut self, cause: Suspicion, now: Instant) {
        let since = self.suspicion.map_or(now, |(_, since)| since);
        self.suspicion = Some((cause, since));
    }

    pub(super) fn note_answer(&mut self, answer: ProbeAnswer, now: Instant) {
        // The shorter of two round trips counts, so the very first is entered twice.
        let entries = if self.answered.is_none() { 2 } else { 1 };
        for _ in 0..entries {
            self.end_silence(answer.round_trip.as_millis() as u64);
        }

        self.answered = Some(now);
        self.is_cut_off = answer.is_cut_off;
        if answer.trouble.is_none() {
            self.suspicion = None;
        }
    }

    /// A node gives a failing peer a second, to keep keys in place. A client's detour moves no key,
    /// so it takes nothing but the timing of silences from [`PeerHealth`].
    pub(super) fn end_silence(&mut self, round_trip_ms: u64) {
        self.silence
            .end_probe(ProbeOutcome::Ready, round_trip_ms, false);
    }
}

/// The health of the addresses that a client has dialled. The list of members bounds it.
#[derive(Default)]
pub(super) struct Suspects(Vec<Health>);

impl Suspects {
    pub(super) fn get(&self, addr: &str) -> Option<&Health> {
        self.0.iter().find(|health| *health.addr == *addr)
    }

    pub(super) fn entry(&mut self, addr: &Rc<str>) -> &mut Health {
        if let Some(index) = self.0.iter().position(|health| health.addr == *addr) {
            return &mut self.0[index];
        }

        self.0.push(Health {
            addr: addr.clone(),
            suspicion: None,
            silence: PeerHealth::new(PROBE_AFTER_MS + PROBE_TIMEOUT_MS, Lateness::REAL),
            is_probing: false,
            probed: None,
            answered: None,
            is_cut_off: false,
        });
        self.0.last_mut().expect("it was just pushed")
    }

    /// Forgets the addresses of former members.
    pub(super) fn retain(&mut self, known: &[Rc<str>]) {
        self.0
            .retain(|health| health.is_probing || known.contains(&health.addr));
    }

    pub(super) fn has_stand_in(&self, addr: &str) -> bool {
        let Some((_, since)) = self.get(addr).and_then(|health| health.suspicion) else {
            return false;
        };
        self.0
            .iter()
            .any(|other| other.suspicion.is_none() && other.answered >= Some(since))
    }

    /// The round trip to the nearest node that has answered, or 0.
    pub(super) fn round_trip_ms(&self) -> u64 {
        let answered = self.0.iter().filter(|health| health.answered.is_some());
        answered
            .map(|health| health.silence.round_trip_ms())
            .min()
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_stand_in_is_well_and_has_answered_since_the_suspicion_began() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let ready = ProbeAnswer {
            trouble: None,
            is_cut_off: false,
            round_trip: Duration::ZERO,
        };
        let [sick, other] = ["sick", "other"].map(Rc::from);
        let mut suspects = Suspects::default();

        suspects.entry(&other).note_answer(ready, at(0));
        suspects.entry(&sick).suspect(Suspicion::Silent, at(1));
        assert!(!suspects.has_stand_in(&sick));

        suspects.entry(&other).note_answer(ready, at(2));
        suspects.entry(&sick).suspect(Suspicion::Unreachable, at(3));
        assert!(suspects.has_stand_in(&sick));

        suspects.entry(&other).suspect(Suspicion::DiskFull, at(4));
        assert!(!suspects.has_stand_in(&sick));

        suspects.entry(&sick).note_answer(ready, at(5));
        assert!(suspects.has_stand_in(&other));
    }
}
