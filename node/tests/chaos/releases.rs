//! A cluster with a node of the last release, and that node's upgrade.

use crate::history::say;
use crate::plan::{self, ANY_TIME, Episode, Fault, ROLES};
use crate::world::World;
use nix::sys::signal::Signal;
use rand::prelude::*;

pub(crate) const OLD_PROGRAM: &str = "NARAD_CHAOS_OLD_PROGRAM";
/// They need no failpoint, which a release build lacks.
const OLD_FAULTS: [Fault; 4] = [Fault::Kill, Fault::Cut, Fault::Pause, Fault::CutPair];

impl World {
    /// Moves to and from the first node and faults while it is old, then its upgrade under load.
    pub(crate) fn upgrade(&mut self) -> Result<(), String> {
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
}
