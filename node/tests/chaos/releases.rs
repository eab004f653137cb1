//! A cluster with a node of an earlier release, and that node's upgrade.
//! `scripts/releases.sh --all` runs the test.

use crate::cases::survives;
use crate::extras::Extras;
use crate::history::{Excuse, OLD_MEMBER, Span, now, say};
use crate::plan::{self, ANY_TIME, Episode, Fault, ROLES, Role};
use crate::setup::Options;
use crate::world::World;
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::process::Command;

/// It knows neither extras nor handovers.
const V0_3: &str = "e1ba752";
pub(crate) const OLD_PROGRAM: &str = "NARAD_CHAOS_OLD_PROGRAM";
/// They need no failpoint, which a release build lacks.
const OLD_FAULTS: [Fault; 4] = [Fault::Kill, Fault::Cut, Fault::Pause, Fault::CutPair];

pub(crate) fn refuses_extras(program: &str) -> bool {
    let version = Command::new(program).arg("--version").output().unwrap();
    version.stdout.starts_with(b"narad 0.3.")
}

impl World {
    /// Moves to and from the first node and faults while it is old, then its upgrade under load.
    pub(crate) fn upgrade(&mut self) -> Result<(), String> {
        if refuses_extras(&self.machines[0].program) {
            return self.upgrade_from_0_3();
        }
        self.play_with_old_node(&OLD_FAULTS.repeat(3))?;
        self.replace_old_program()
    }

    fn play_with_old_node(&mut self, faults: &[Fault]) -> Result<(), String> {
        self.party = Some(0);
        for &fault in faults {
            let episode = Episode {
                step: ANY_TIME,
                after_ms: 0,
                faults: vec![(fault, *ROLES.choose(&mut self.rng).unwrap())],
                for_ms: 1_000,
            };
            let spell = plan::spell(&mut self.rng);
            let is_played = self.in_spell(spell, |world| world.play(&episode))?;
            let counter = "episodes with a move to or from an old node";
            self.load.recorder.get().count(counter, is_played.into());
        }
        self.party = None;
        Ok(())
    }

    fn replace_old_program(&mut self) -> Result<(), String> {
        say("upgrading");
        self.machines[0].program = crate::support::program().into();
        self.machines[0].signal(Signal::SIGTERM);
        self.heal()?;
        self.load.recorder.get().count("nodes: upgraded", 1);
        Ok(())
    }

    fn upgrade_from_0_3(&mut self) -> Result<(), String> {
        self.offer_extras(false)?;
        self.play_with_old_node(&OLD_FAULTS[..2])?;
        self.offer_extras(false)?;

        let began = now();
        self.replace_old_program()?;
        self.offer_extras(true)?;
        let upgrade = Span(began, now());

        // A move that began before the upgrade may end without a handover.
        self.until(|world| {
            let moves = world.ask(async |client| client.moves().await)?.moves;
            moves
                .is_empty()
                .then_some(())
                .ok_or(format!("stuck: {moves:?}"))
        })?;

        let mut history = self.load.recorder.get();
        history.upgrade = Some(upgrade);
        history
            .excuses
            .extend(self.keys().into_iter().map(|key| Excuse {
                reason: OLD_MEMBER,
                key,
                node: String::new(),
                acks: Span(0, now()),
                event: 0,
            }));
        Ok(())
    }

    /// Until every node has taken records with a header, a delay and a dedup id, or has called each
    /// `unsupported`.
    fn offer_extras(&mut self, is_taken: bool) -> Result<(), String> {
        let key = self.keys()[0];
        for host in 0..self.load.hosts {
            for (headers, delay_ms, has_id) in [(1, 0, false), (0, 500, false), (0, 0, true)] {
                let extras = Extras {
                    headers,
                    delay_ms,
                    at: None,
                    has_id,
                };
                self.until(|world| {
                    let id = world.offer(host, key, 0, extras);
                    let sent = &world.load.recorder.get().sent[id];
                    match (is_taken, sent.acknowledged, sent.unsupported) {
                        (true, Some(_), _) | (false, _, Some(_)) => Ok(()),
                        (true, ..) => Err(format!("not taken after the upgrade: {sent:?}")),
                        (false, ..) => Err(format!("not refused as unsupported: {sent:?}")),
                    }
                })?;
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn extras_wait_for_the_upgrade_of_the_last_old_node_as_root() {
    let old_program = std::env::var(OLD_PROGRAM).unwrap_or_else(|_| {
        let script = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../scripts/build-old-release.sh"
        );
        let built = Command::new(script).arg(V0_3).output().unwrap();
        assert!(built.status.success(), "{built:?}");
        String::from_utf8(built.stdout).unwrap().trim().to_owned()
    });
    let options = Options {
        child: true,
        old_program: Some(old_program),
        ..Options::default()
    };
    survives(&options, &[("flip", 0, &[(Fault::Kill, Role::Target)])]);
}
