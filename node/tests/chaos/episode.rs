//! Carries out an episode: orders a move, holds it at a step, injects the faults, and heals them.

use crate::damage::{self, Part};
use crate::disk::Health;
use crate::history::{Key, Span, Time, now, say};
use crate::plan::{ANY_TIME, Episode, Fault, Nudge, ROLES, Role, detour, side};
use crate::report::cell;
use crate::sandbox::sleep_ms;
use crate::setup::{FAIR, PURGED_KEYS, REPLACING, SCHEDULED, WAITING};
use crate::steps::PauseGuard;
use crate::world::World;
use narad_core::ids::PartitionIndex;
use narad_launch::network::{Link, Shape};
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::time::{Duration, Instant};

/// A move, and the host in each of [`ROLES`].
struct Cast {
    topic: String,
    key: Key,
    hosts: [usize; 4],
}

impl Cast {
    fn host(&self, role: Role) -> usize {
        self.hosts[role as usize]
    }

    fn roles(&self, host: usize) -> Vec<Role> {
        let roles: Vec<_> = ROLES[..3]
            .iter()
            .copied()
            .filter(|role| self.host(*role) == host)
            .collect();
        if roles.is_empty() {
            vec![Role::Other]
        } else {
            roles
        }
    }
}

impl World {
    /// Says whether the step was reached and every fault took place. An error: the cluster has not
    /// recovered.
    pub(crate) fn play(&mut self, episode: &Episode) -> Result<bool, String> {
        let cast = self.until(|world| {
            world
                .cast(episode.step)
                .ok_or("stuck: no partition can be moved".into())
        })?;
        say(format_args!(
            "{episode:?} on {:?}, {ROLES:?} = {:?}",
            cast.key,
            cast.hosts.map(|host| host + 1)
        ));

        let began = now();
        let held = self.reach(episode.step, &cast);
        // The way to some steps has faults of its own.
        let struck = if detour(episode.step).is_empty() {
            now()
        } else {
            began
        };

        let done =
            (held.is_some() || episode.step == ANY_TIME) && self.strike(episode, &cast, held);
        say(if done { "  healing" } else { "  missed" });
        let healed = self.heal();

        let mut history = self.load.recorder.get();
        let faults = || episode.faults.iter().map(|(fault, _)| *fault);
        if struck == began || faults().any(Fault::breaks_connections) {
            history.breaks.push(Span(struck, now()));
        }

        if faults().any(|fault| fault == Fault::Clock) {
            history.leaps.push(Span(struck, now()));
            for (span, _) in &mut history.clocks {
                span.1 = span.1.min(now());
            }
        }
        healed.map(|()| done)
    }

    /// Runs `work` while all links between nodes have this delay and loss.
    pub(crate) fn in_spell<T>(
        &mut self,
        spell: Option<Shape>,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let Some(shape) = spell else {
            return work(self);
        };
        say(format_args!("a spell of {shape:?}"));
        self.network.shape(shape);
        let began = now();
        let result = work(self);
        self.network.shape(Shape::default());
        say("the spell is over");
        let mut history = self.load.recorder.get();
        history.count("spells of delay and loss", 1);
        history.count(
            "spells of delay and loss: seconds",
            (now() - began) / 1_000_000,
        );
        result
    }

    fn cast(&mut self, step: &str) -> Option<Cast> {
        let mut names = Vec::from_iter(self.load.topics.iter().map(|topic| topic.name.as_str()));
        // A detour may append, which only the load's topics allow.
        if detour(step).is_empty() && !self.load.recorder.get().waiting.is_empty() {
            names.push(WAITING);
        }
        if detour(step).is_empty() && self.load.recorder.get().has_schedule {
            names.push(SCHEDULED);
        }
        if detour(step).is_empty() && self.load.recorder.get().keyed.is_some() {
            names.extend([REPLACING, FAIR]);
        }
        if detour(step).is_empty() && self.load.recorder.get().key_purges.is_some() {
            names.push(PURGED_KEYS);
        }
        let any = names.choose(&mut self.rng)?;
        let name = self.aim.unwrap_or(any).to_owned();
        let (topic, view) = self
            .ask(async |client| Ok((client.describe_topic(&name).await?, client.members().await?)))
            .ok()?;
        let host = |id: &str| self.machines.iter().position(|machine| machine.id() == id);

        // The party gives as often as it takes.
        let party = self
            .party
            .map(|host| (self.machines[host].id(), self.rng.random::<bool>()));
        let may_give = |id: &str| {
            party
                .as_ref()
                .is_none_or(|(party, gives)| (id == party) == *gives)
        };
        let may_take = |id: &str| {
            party
                .as_ref()
                .is_none_or(|(party, gives)| (id == party) != *gives)
        };

        let partition = topic
            .partitions
            .iter()
            .filter(|partition| partition.target.is_empty() && may_give(&partition.owner))
            .choose(&mut self.rng)?;
        let targets = view
            .members
            .iter()
            .filter(|member| {
                member.id != partition.owner && !member.draining && member.status == "alive"
            })
            .filter(|member| may_take(&member.id));

        let source = host(&partition.owner)?;
        let target = host(&targets.choose(&mut self.rng)?.id)?;
        let leader = host(&view.leader)?;
        let other = (0..self.machines.len())
            .filter(|host| ![source, target, leader].contains(host))
            .choose(&mut self.rng);

        Some(Cast {
            topic: name,
            key: (topic.id, partition.index),
            hosts: [source, target, leader, other.unwrap_or(leader)],
        })
    }

    fn reach(&mut self, step: &str, cast: &Cast) -> Option<PauseGuard> {
        let steps = self.steps.watch(cast.key);
        let ids = cast.hosts.map(|host| self.machines[host].id());
        self.ask(async |client| {
            let index = PartitionIndex(cast.key.1);
            let target = &ids[Role::Target as usize];
            match client.move_to(&cast.topic, index, target).await {
                // A busy machine may carry the order out after the client has given up.
                Err(error) if error.outcome_unknown() && step != ANY_TIME => Ok(()),
                other => other.map(drop),
            }
        })
        .ok()?;

        if step == ANY_TIME {
            drop(steps);
            sleep_ms(self.rng.random_range(0..1_000));
            return None;
        }

        let next = |step: &str| {
            // Enough for a forced promotion.
            let until = Instant::now() + Duration::from_secs(20);
            loop {
                let held = steps
                    .recv_timeout(until.checked_duration_since(Instant::now())?)
                    .ok()?;
                let is = |step: &str| held.step == step && held.node == ids[side(step) as usize];
                if is(step) {
                    return Some(held);
                }
                if side(step) == Role::Target && is("close")
                    || step != "source_close" && side(step) == Role::Source && is("source_report")
                {
                    return None;
                }
            }
        };

        for &(earlier, nudge) in detour(step) {
            let held = next(earlier)?;
            match nudge {
                Nudge::Fail => held.fail(),
                Nudge::WaitMs(ms) => sleep_ms(ms),
                Nudge::Append => {
                    let _ = self.append(cast.host(Role::Source), cast.key, 200_000);
                }
                Nudge::Inject(fault, role) => self.inject(fault, cast.host(role), cast)?,
                Nudge::Restart(role) => {
                    self.machines[cast.host(role)].kill();
                    self.machines[cast.host(role)].start();
                }
            }
        }
        next(step)
    }

    fn strike(&mut self, episode: &Episode, cast: &Cast, mut held: Option<PauseGuard>) -> bool {
        if episode.after_ms > 0 {
            held = None;
            sleep_ms(episode.after_ms);
        }

        let mut all = true;
        for &(fault, role) in &episode.faults {
            if self.inject(fault, cast.host(role), cast).is_none() {
                all = false;
                continue;
            }

            let mut history = self.load.recorder.get();
            history.count(format!("faults: {fault:?}"), 1);
            let roles = if fault == Fault::Blackout {
                ROLES.to_vec()
            } else {
                cast.roles(cast.host(role))
            };
            for role in roles {
                history.count(cell(episode.step, fault, role), 1);
            }
        }

        let has = |wanted| episode.faults.iter().any(|(fault, _)| *fault == wanted);
        if let Some(held) = held.take_if(|_| !has(Fault::Delay))
            && has(Fault::Error)
        {
            held.fail();
        }
        sleep_ms(episode.for_ms);
        all
    }

    fn inject(&mut self, fault: Fault, host: usize, cast: &Cast) -> Option<()> {
        let hosts = self.machines.len();
        let rng = &mut self.rng;
        let machine = &mut self.machines[host];
        machine.trouble_begins();
        machine.trouble.disk |= matches!(
            fault,
            Fault::FullDisk | Fault::WriteErrors | Fault::DeadDisk
        );
        machine.trouble.raft |= fault.damages_raft();

        match fault {
            Fault::Error | Fault::Delay => {}
            Fault::Kill => machine.kill(),
            Fault::Pause => machine.signal(Signal::SIGSTOP),
            Fault::Stop => machine.signal(Signal::SIGTERM),
            Fault::Storm => {
                for _ in 0..5 {
                    machine.kill();
                    machine.start();
                    sleep_ms(rng.random_range(10..500));
                }
            }
            Fault::Power => self.cut_power(host..host + 1),
            Fault::Blackout => self.cut_power(0..hosts),
            Fault::Cut => self.network.set_both(host, 0..hosts, Link::Cut),
            Fault::CutIn => (0..hosts).for_each(|other| self.network.set(other, host, Link::Cut)),
            Fault::CutOut => (0..hosts).for_each(|other| self.network.set(host, other, Link::Cut)),
            Fault::CutPair => {
                let other = [Role::Source, Role::Target]
                    .map(|role| cast.host(role))
                    .into_iter()
                    .find(|other| *other != host);
                self.network.set_both(host, other, Link::Cut);
            }
            // Their calls arrive, and the answers do not.
            Fault::CutClients => self.network.set(host, hosts, Link::Cut),
            Fault::SlowLinks => self.network.set_both(
                host,
                0..=hosts,
                Link::Slow(Duration::from_millis(rng.random_range(50..700))),
            ),
            Fault::SlowDisk => machine.disk.set(Health::Slow(rng.random_range(20..500))),
            // No room for anything, for appends, or for copies.
            Fault::FullDisk => machine
                .disk
                .fill(*[0, 0, 100 << 20, 600 << 20].choose(rng)?)
                .ok()?,
            Fault::WriteErrors => machine.disk.set(Health::RefusesData),
            Fault::DeadDisk => machine.disk.set(Health::Dead),
            Fault::Clock => {
                let leap_ms =
                    *[-400 * 86_400, -3_600, -5, 5, 3_600, 400 * 86_400].choose(rng)? * 1_000;
                let clock = (Span(now(), Time::MAX), leap_ms);
                self.load.recorder.get().clocks.push(clock);
                machine.set_clock(leap_ms);
            }
            Fault::Wiped | Fault::Renamed | Fault::Stranger => self.start_stand_in(fault, host)?,
            Fault::Swapped => self.swap_addresses(host),
            Fault::Rewound => self.rewind(host)?,
            Fault::Restored => {
                machine.kill();
                machine.restore = true;
                machine.is_held = true;
            }
            Fault::Flip(part) => {
                // The test's write must not race with the node's.
                if part != Part::Sealed {
                    machine.kill();
                }
                damage::flip(
                    &machine.data(),
                    part,
                    Some(cast.key),
                    &self.load.recorder,
                    rng,
                )?;
            }
        }
        Some(())
    }
}
