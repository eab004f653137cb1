//! A round of `scripts/chaos.sh`, the suite's selection, and the proof that the harness notices
//! what it looks for.

use crate::check::TRIMMED;
use crate::damage::{self, Part};
use crate::dedup::DUPLICATE;
use crate::disk::{Health, list};
use crate::history::{ANSWERED, ORDERLY, Recorder};
use crate::load::Job;
use crate::order::{IN_ORDER, IN_TURN};
use crate::plan::Fault::{self, *};
use crate::plan::Role::{self, *};
use crate::plan::{self, ANY_TIME, Episode};
use crate::releases::OLD_PROGRAM;
use crate::report;
use crate::sandbox::sandboxed;
use crate::setup::{ORDERED, Options, PURGED, SQS_QUEUE};
use crate::sqs;
use crate::support::wait_for;
use crate::upkeep::{Action, ENDED, WAITED};
use crate::world::World;
use narad_core::ids::PartitionIndex;
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::fs;

#[test]
#[ignore = "takes minutes: scripts/chaos.sh runs it"]
fn round() {
    sandboxed(|dir| {
        let number = |name| std::env::var(name).expect(name).parse::<u64>().expect(name);
        let seed = number("NARAD_CHAOS_SEED");
        let is_always_old = std::env::var_os("NARAD_CHAOS_ALWAYS_OLD").is_some();
        let options = plan::options(seed, std::env::var(OLD_PROGRAM).ok(), is_always_old);
        let mut world = World::with(dir, number("NARAD_CHAOS_NODES") as usize, seed, &options);

        let played = begin(&mut world, &options).and_then(|()| {
            world.add_waiting_jobs()?;
            world.add_schedule()?;
            world.add_keyed_jobs()?;
            world.add_key_purges()?;
            world.start(&[Job::Operate]);
            if options.upkeep {
                world.start(&[Job::PurgeOrPause]);
            }
            // The world's own numbers depend on the timing.
            let rng = &mut StdRng::seed_from_u64(seed.rotate_left(32));
            plan::round(seed)
                .chunks(plan::SPELL_EPISODES)
                .try_for_each(|episodes| {
                    world.in_spell(plan::spell(rng), |world| {
                        episodes
                            .iter()
                            .try_for_each(|episode| insist(world, episode))
                    })
                })
        });
        world.load.recorder.get().violations.extend(played.err());

        let mut verdict = world.finish();
        verdict.counts.extend([
            ("rounds".into(), 1),
            ("violations".into(), verdict.violations.len() as u64),
        ]);
        report::add(dir.parent().unwrap(), &verdict.counts);
        verdict.assert_clean();
    });
}

/// The operator or the planner may take the move away.
fn insist(world: &mut World, episode: &Episode) -> Result<(), String> {
    for _ in 0..3 {
        if world.play(episode)? {
            break;
        }
    }
    Ok(())
}

/// Starts the producers and consumers, and upgrades the old node if there is one.
fn begin(world: &mut World, options: &Options) -> Result<(), String> {
    world.start(&[Job::Produce, Job::Consume, Job::Hold]);
    match options.old_program {
        Some(_) => world.upgrade(),
        None => Ok(()),
    }
}

/// The step, how many ms its faults last, and the faults.
pub(crate) type Line<'a> = (&'static str, u64, &'a [(Fault, Role)]);

pub(crate) fn play_all(world: &mut World, lines: &[Line]) {
    for &(step, for_ms, faults) in lines {
        let episode = Episode {
            step,
            after_ms: 0,
            faults: faults.to_vec(),
            for_ms,
        };
        assert!(
            (0..10).any(|_| world.play(&episode).unwrap()),
            "never reached: {episode:?}"
        );
    }
}

/// Only the moves that the test orders.
pub(crate) fn without_planner(dir: &std::path::Path, hosts: usize) -> World {
    pause_planner(World::new(dir, hosts, 1))
}

fn pause_planner(mut world: World) -> World {
    world
        .until(|world| world.ask(async |client| client.pause_rebalance(Some(true)).await))
        .unwrap();
    world
}

/// The load draws its records at random, and a busy machine takes few of them.
fn has_every_kind(world: &World) -> Result<(), String> {
    let history = world.load.recorder.get();
    let taken = || {
        history
            .sent
            .iter()
            .filter(|sent| sent.acknowledged.is_some())
    };
    let counts = [
        taken().filter(|sent| sent.extras.headers > 0).count(),
        taken().filter(|sent| sent.extras.delay_ms > 0).count(),
        history
            .answers
            .iter()
            .filter(|answer| answer.is_duplicate)
            .count(),
    ];
    // Several, since a fault may destroy some.
    let is_enough = counts.iter().all(|count| *count >= 5);
    is_enough
        .then_some(())
        .ok_or(format!("too few with headers, delays, repeats: {counts:?}"))
}

pub(crate) fn survives(options: &Options, lines: &[Line]) {
    sandboxed(|dir| {
        let mut world = pause_planner(World::with(dir, 3, 1, options));
        begin(&mut world, options).unwrap();
        play_all(&mut world, lines);
        world.until(|world| has_every_kind(world)).unwrap();

        let verdict = world.finish();
        eprint!("{}", report::figures(&verdict.counts));
        verdict.assert_clean();

        for (is_expected, counter) in [
            (true, "moves: completed"),
            (true, "records: deliveries with headers"),
            (true, "records: deliveries after a delay"),
            (true, "records: deliveries with a dedup id"),
            (true, DUPLICATE),
            (true, IN_ORDER),
            (true, IN_TURN),
            (options.child, "records: consumed at the child"),
            (options.retention, "records: expired"),
            (options.users, "users: deleted"),
        ] {
            let mut counts = verdict.counts.iter();
            let is_counted = counts.any(|(name, count)| name.starts_with(counter) && *count > 0);
            assert_eq!(is_counted, is_expected, "{counter}");
        }
    });
}

#[test]
fn processes_die_stand_still_and_fail() {
    let options = Options {
        child: true,
        ..Options::light()
    };
    survives(
        &options,
        &[
            ("source_freeze", 200, &[(Kill, Source)]),
            ("flip", 2_500, &[(Pause, Target), (Clock, Source)]),
            ("install", 0, &[(Error, Target)]),
            ("source_delete", 500, &[(Delay, Source), (Stop, Target)]),
            ("barrier", 0, &[(Storm, Leader)]),
        ],
    );
}

#[test]
fn links_are_cut_and_slow() {
    let options = Options {
        retention: true,
        ..Options::light()
    };
    survives(
        &options,
        &[
            ("pass", 1_000, &[(CutPair, Target), (CutClients, Source)]),
            ("flip", 3_000, &[(CutIn, Target)]),
            ("drain", 2_000, &[(CutOut, Leader), (SlowLinks, Target)]),
            ("refresh", 14_000, &[(Cut, Source)]),
        ],
    );
}

#[test]
fn disks_fill_fail_decay_and_lose_power() {
    let options = Options {
        users: true,
        ..Options::light()
    };
    survives(
        &options,
        &[
            ("pass", 1_500, &[(FullDisk, Target), (SlowDisk, Source)]),
            (
                "drain",
                1_500,
                &[(WriteErrors, Target), (WriteErrors, Source)],
            ),
            ("install", 1_000, &[(DeadDisk, Target)]),
            ("pass", 0, &[(Flip(Part::Sealed), Source)]),
            (
                "prepare",
                0,
                &[(Flip(Part::Active), Source), (Flip(Part::Vote), Target)],
            ),
            (ANY_TIME, 0, &[(Flip(Part::Wal), Other)]),
            ("flip", 0, &[(Power, Target)]),
        ],
    );
}

#[test]
fn nodes_are_wiped_renamed_swapped_restored_and_of_another_cluster() {
    survives(
        &Options::light(),
        &[
            ("pass", 1_500, &[(Stranger, Leader)]),
            ("pass", 1_500, &[(Wiped, Other)]),
            ("flip", 2_500, &[(Renamed, Source)]),
            ("freeze", 2_500, &[(Swapped, Source)]),
            ("install", 0, &[(Restored, Target)]),
        ],
    );
}

#[test]
fn a_node_whose_wals_go_back_in_time_loses_no_new_record() {
    survives(&Options::light(), &[("pass", 2_000, &[(Rewound, Other)])]);
}

#[test]
fn purge_pause_deletion_and_sqs_hold_through_moves_and_a_blackout() {
    sandboxed(|dir| {
        let options = Options {
            upkeep: true,
            sqs: true,
            ..Options::light()
        };
        let mut world = pause_planner(World::with(dir, 3, 1, &options));
        let append_to_all = |world: &mut World| {
            for key in world.keys() {
                world.until(|world| world.append(0, key, 0)).unwrap();
            }
        };

        world.start(&[Job::Produce, Job::Consume, Job::Hold]);
        world.order(Action::Pause).unwrap();

        // Nobody can consume these, so the purge has something to end, and the next ones have to
        // outlast it.
        append_to_all(&mut world);
        world.order(Action::Purge).unwrap();
        append_to_all(&mut world);

        world.aim = Some(PURGED);
        play_all(&mut world, &[("source_report", 0, &[(Blackout, Source)])]);
        world.aim = Some(SQS_QUEUE);
        play_all(&mut world, &[("install", 500, &[(Delay, Target)])]);

        world.order(Action::Resume).unwrap();
        for counter in [sqs::SENT, sqs::DELETED] {
            wait_for(counter, || {
                world
                    .load
                    .recorder
                    .get()
                    .counts
                    .get(counter)
                    .copied()
                    .filter(|count| *count >= 20)
            });
        }

        let verdict = world.finish();
        eprint!("{}", report::figures(&verdict.counts));
        verdict.assert_clean();
        for counter in [ENDED, WAITED, TRIMMED] {
            assert!(verdict.counts.contains_key(counter), "{counter}");
        }
    });
}

/// An order whose answer was lost may be carried out before it is repeated.
fn unless_done<T>(ordered: Result<T, String>, done: &str) -> Result<(), String> {
    match ordered {
        Err(why) if !why.contains(done) => Err(why),
        _ => Ok(()),
    }
}

/// Moves every partition to the next host, and waits until the old copies are gone.
fn move_all(world: &mut World) {
    let ids: Vec<_> = world.machines.iter().map(|machine| machine.id()).collect();
    for topic in world
        .until(|world| world.ask(async |client| client.describe_topics().await))
        .unwrap()
    {
        for partition in &topic.partitions {
            let owner = ids.iter().position(|id| *id == partition.owner).unwrap();
            let index = PartitionIndex(partition.index);
            let next = &ids[(owner + 1) % ids.len()];
            world
                .until(|world| {
                    let ordered =
                        world.ask(async |client| client.move_to(&topic.name, index, next).await);
                    unless_done(ordered, "owns the partition already")
                })
                .unwrap();
        }
    }
    world
        .until(
            |world| match world.ask(async |client| client.moves().await)?.moves.len() {
                0 => world.files(),
                left => Err(format!("stuck: {left} moves")),
            },
        )
        .unwrap();
}

#[test]
fn moves_and_an_orderly_restart_run_no_job_twice() {
    runs_no_job_twice(&Options::light(), 1);
}

fn runs_no_job_twice(options: &Options, restarts: usize) {
    sandboxed(|dir| {
        let mut world = pause_planner(World::with(dir, 3, 1, options));
        world.start(&[Job::Hold, Job::Produce, Job::Consume]);

        let mut answered = 0;
        for host in 0..restarts {
            world.load.clone().hold_across(|| move_all(&mut world));
            let [yes, no] = world.machines[host].handovers();
            assert_eq!(no, 0, "unanswered handovers");
            answered += yes;
            world.load.clone().hold_across(|| {
                world.machines[host].signal(Signal::SIGTERM);
                world.heal().unwrap();
            });
        }

        for [yes, no] in world.machines.iter().map(|machine| machine.handovers()) {
            assert_eq!(no, 0, "unanswered handovers");
            answered += yes;
        }

        let verdict = world.finish();
        eprint!("{}", report::figures(&verdict.counts));
        verdict.assert_clean();
        assert_eq!(answered, verdict.counts["moves: completed"]);
        for event in [ANSWERED, ORDERLY] {
            assert!(
                verdict
                    .counts
                    .contains_key(&format!("held across: {event}")),
                "{event}"
            );
        }
    });
}

#[test]
fn a_drive_that_ignores_flushes_is_found_out() {
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        world.machines[0].disk.set(Health::Lying);
        let id = world
            .until(|world| world.append(0, world.keys()[0], 10))
            .unwrap();
        world.machines[0].kill();
        assert!(world.machines[0].disk.cut_power(0.0, &mut world.rng) > 0);
        let found = world.finish().violations;
        assert!(
            found
                .iter()
                .any(|violation| violation.starts_with(&format!("lost: {id} "))),
            "{found:?}"
        );
    });
}

#[test]
fn leftovers_damage_and_deaths_are_found_out() {
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        let data = world.machines[0].data();
        for (left, kind) in [
            ("staging/left", "file left over"),
            ("raft/core", "file left over"),
            ("partitions/left", "copy left over"),
        ] {
            world.until(|world| world.files()).unwrap();
            fs::create_dir_all(data.join(left)).unwrap();
            world
                .until(|world| match world.files() {
                    Err(why) if why.starts_with(kind) && why.ends_with(left) => Ok(()),
                    other => Err(format!("{other:?}")),
                })
                .unwrap();
            fs::remove_dir(data.join(left)).unwrap();
        }

        world.machines[0].signal(Signal::SIGKILL);
        let sealed = &damage::segments(&list(&data.join("partitions"))[0])[0];
        // The world's recorder is not told.
        damage::flip_at(sealed, 100_000, 0, &Recorder::default()).unwrap();

        let found = world.finish().violations;
        for kind in ["node ended", "damage", "lost", "frontier ahead of acks"] {
            assert!(
                found.iter().any(|violation| violation.starts_with(kind)),
                "{kind}: {found:?}"
            );
        }
    });
}

/// Faults that the cases above have too, at further steps and under the full load.
mod long {
    use super::*;
    use crate::job_control::{CANCELLED, REJECTED, TOLD};
    use crate::setup::WAITING;

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn waiting_jobs_outlast_a_compaction_moves_and_a_blackout() {
        sandboxed(|dir| {
            let mut world = without_planner(dir, 3);
            world.start(&[Job::Produce, Job::Consume]);
            world.add_waiting_jobs().unwrap();
            world.aim = Some(WAITING);
            play_all(&mut world, &[("serve", 500, &[(Kill, Source)])]);
            world.await_compaction().unwrap();
            play_all(&mut world, &[("source_report", 0, &[(Blackout, Source)])]);
            for counter in [TOLD, CANCELLED, REJECTED] {
                wait_for(counter, || {
                    (world.load.recorder.get().counts.get(counter) > Some(&0)).then_some(())
                });
            }
            let verdict = world.finish();
            eprint!("{}", report::figures(&verdict.counts));
            verdict.assert_clean();
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn a_schedule_outlasts_moves_a_stalled_leader_and_a_blackout() {
        sandboxed(|dir| {
            let mut world = without_planner(dir, 3);
            world.add_schedule().unwrap();
            world.aim = Some(crate::setup::SCHEDULED);
            play_all(
                &mut world,
                &[
                    ("serve", 500, &[(Kill, Source)]),
                    ("install", 3_000, &[(Pause, Leader)]),
                    ("source_report", 0, &[(Blackout, Source)]),
                ],
            );
            world.finish().assert_clean();
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn replacing_and_a_bound_outlast_moves_a_crash_and_a_blackout() {
        sandboxed(|dir| {
            let mut world = without_planner(dir, 3);
            world.add_keyed_jobs().unwrap();
            for topic in [crate::setup::REPLACING, crate::setup::FAIR] {
                world.aim = Some(topic);
                play_all(
                    &mut world,
                    &[
                        ("serve", 500, &[(Kill, Source)]),
                        ("source_report", 0, &[(Blackout, Source)]),
                    ],
                );
            }
            world.finish().assert_clean();
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn purges_of_keys_hold_through_moves_kills_and_restarts() {
        let lines: [Line; 5] = [
            ("pass", 2_000, &[(Delay, Target)]),
            ("source_freeze", 500, &[(Kill, Source)]),
            ("serve", 500, &[(Kill, Target)]),
            ("install", 500, &[(Stop, Source)]),
            ("source_report", 0, &[(Blackout, Source)]),
        ];

        sandboxed(|dir| {
            let mut world = without_planner(dir, 3);
            world.add_key_purges().unwrap();
            world.aim = Some(crate::setup::PURGED_KEYS);
            for line in lines {
                world.await_key_purges(2).unwrap();
                play_all(&mut world, &[line]);
            }

            let verdict = world.finish();
            eprint!("{}", report::figures(&verdict.counts));
            verdict.assert_clean();
            for counter in [crate::key_purges::ENDED, crate::key_purges::SPARED] {
                assert!(verdict.counts.contains_key(counter), "{counter}");
            }
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn moves_and_orderly_restarts_run_no_job_twice() {
        runs_no_job_twice(&Options::default(), 3);
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn power_is_lost() {
        let options = Options {
            users: true,
            ..Options::default()
        };
        survives(
            &options,
            &[
                ("flip", 0, &[(Power, Target)]),
                ("source_report", 0, &[(Blackout, Source)]),
                ("serve", 0, &[(Power, Leader)]),
                (ANY_TIME, 0, &[(Blackout, Source)]),
            ],
        );
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn ids_and_keys_hold_through_moves_and_a_kill() {
        sandboxed(|dir| {
            let mut world = pause_planner(World::with(dir, 3, 1, &Options::default()));
            world.start(&[Job::Produce, Job::Consume, Job::Hold]);
            world.aim = Some(ORDERED);
            play_all(
                &mut world,
                &[
                    ("install", 1_000, &[(Delay, Target)]),
                    ("serve", 1_000, &[(Kill, Source)]),
                ],
            );
            move_all(&mut world);
            let verdict = world.finish();
            eprint!("{}", report::figures(&verdict.counts));
            verdict.assert_clean();
            for counter in [DUPLICATE, IN_ORDER, IN_TURN] {
                assert!(verdict.counts.contains_key(counter), "{counter}");
            }
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn a_node_leaves_and_another_joins_among_orders() {
        sandboxed(|dir| {
            let mut world = World::with(dir, 4, 1, &Options::default());
            let id = world.machines[3].id();
            world.load.recorder.get().dismissed.insert(id.clone());
            world.start(&[Job::Produce, Job::Consume, Job::Hold]);
            world
                .until(|world| {
                    let ordered =
                        world.ask(async |client| client.decommission(&id, false, false).await);
                    unless_done(ordered, "has left the cluster already")
                })
                .unwrap();
            play_all(&mut world, &[(ANY_TIME, 0, &[(Kill, Leader)])]);
            world
                .until(|world| {
                    if world.machines[3].id() == id {
                        Err("it has not left".into())
                    } else {
                        Ok(())
                    }
                })
                .unwrap();
            world.start(&[Job::Operate]);
            play_all(&mut world, &[(ANY_TIME, 4_000, &[(SlowDisk, Target)])]);
            world.finish().assert_clean();
        });
    }
}
