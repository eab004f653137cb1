//! Partitions with dedup ids and ordered keys are moved again and again, under a ledger.
//!
//! A new owner that has a wrong id drops a job, and one that misses a key reorders it. So three
//! topics move together, one for each kind of table, while producers repeat ids and workers hold
//! jobs back. A *round* is one such move, with a purge or a kill at one of its steps. It ends when
//! every job is finished, and the [`ledger`] is then compared with the logs.
//!
//! The seed chooses the rounds and the repeats, but not how the processes interleave.

mod ledger;
mod load;

use crate::client::{eventually, only_if, replay_from, with_client};
use crate::stage::{Steps, seeded_rng};
use crate::support::{Cluster, quick, wait_for, wait_settled};
use ledger::{Entry, Kind, Ledger, Purge, Trouble};
use load::{Load, Topic};
use narad_core::defaults::DEDUP_WINDOW_MAX_MS;
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, PartitionView, Settings};
use narad_wire::error::ErrorCode;
use rand::prelude::{IndexedRandom, Rng, SliceRandom, StdRng};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// The steps of a target that every move takes, in order.
const STEPS: [&str; 7] = [
    "pass", "begin", "freeze", "finish", "install", "flip", "serve",
];
/// The position of the step at which the copy has caught up, and the source still serves.
const CAUGHT_UP: usize = 1;
/// A round waits for such a lease if its response was lost in a kill.
const VISIBILITY_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
enum Purging {
    No,
    Jobs,
    JobsAndIds,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kill {
    Nobody,
    /// It is started again at once.
    Source,
    Target,
    /// It stays dead until the target has been promoted.
    SourceUntilPromotion,
}

/// Every five rounds have each of these once, so that a short run leaves none out.
const ROUNDS: [(Purging, Kill); 5] = [
    (Purging::No, Kill::Nobody),
    (Purging::JobsAndIds, Kill::Nobody),
    (Purging::No, Kill::Source),
    (Purging::No, Kill::Target),
    (Purging::No, Kill::SourceUntilPromotion),
];

struct Run {
    cluster: Cluster,
    /// The socket at which the nodes announce their steps, while the test listens on it.
    socket: PathBuf,
    topics: [Topic; 3],
    owner: String,
    rng: StdRng,
}

impl Run {
    fn start(name: &str, rng: StdRng) -> Self {
        // A socket's path must be short.
        let socket = std::env::temp_dir().join(format!("narad-{name}-{}", std::process::id()));
        let mut cluster = quick::founders(name, 3, &["--shards=2"]);
        for node in &mut cluster.nodes {
            let path = socket.display().to_string();
            node.env.push(("NARAD_STEP_SOCKET".into(), path));
        }
        cluster.start_ready();

        with_client(cluster.addrs(), async |client| {
            for kind in Kind::ALL {
                create(&client, kind).await;
            }
        });
        let run = Self {
            cluster,
            socket,
            topics: Kind::ALL.map(|kind| Topic::new(Ledger::new(kind))),
            owner: "n1".into(),
            rng,
        };
        run.move_all(&run.owner, true);
        run
    }

    fn round(&mut self, purging: Purging, kill: Kill) {
        let mut others = self.cluster.ids();
        others.retain(|id| *id != self.owner);
        let target = others.choose(&mut self.rng).unwrap().clone();
        let promotions_before = self.promotions();

        let load = Load::start(self.cluster.addrs(), &self.topics, self.rng.random());
        load.wait_for_dropped_repeats();
        self.disturbed_move(&load, &target, purging, kill);
        for topic in &self.topics {
            topic.ledger().note_moved();
        }
        load.wait_for_dropped_repeats();

        load.stop_producing();
        let source = std::mem::replace(&mut self.owner, target);
        let ends = self.wait_until_finished(&source);
        load.stop();

        // On a slow machine, a source that is restarted at once may be replaced too.
        let promotions = self.promotions() - promotions_before;
        assert!(kill != Kill::SourceUntilPromotion || promotions >= self.topics.len());
        let trouble = match (promotions, kill) {
            (1.., _) => Trouble::Promotion,
            (0, Kill::Nobody) => Trouble::None,
            (0, _) => Trouble::Crash,
        };
        self.check(ends, trouble);
    }

    fn disturbed_move(&mut self, load: &Load, target: &str, purging: Purging, kill: Kill) {
        let is_purged = !matches!(purging, Purging::No);
        let first_step = if is_purged { CAUGHT_UP + 1 } else { 0 };
        let step = STEPS[self.rng.random_range(first_step..STEPS.len())];
        let source = self.owner.clone();
        println!("{source} to {target}, purging {purging:?}, killing {kill:?}");

        // A move that nothing disturbs runs at its own pace.
        let steps = (is_purged || kill != Kill::Nobody).then(|| Steps::at(self.socket.clone()));
        self.move_all(target, false);
        let Some(steps) = steps else {
            return self.move_all(target, true);
        };

        // The target has copied the ids by now, so the purge outdates what it knows.
        let hold_all = || -> [UnixStream; 3] { Kind::ALL.map(|_| steps.hold(STEPS[CAUGHT_UP])) };
        if is_purged {
            let _held = hold_all();
            self.purge(matches!(purging, Purging::JobsAndIds));
        }

        match kill {
            Kill::Nobody => drop(steps),
            Kill::Source | Kill::Target => {
                println!("  before the step {step}");
                let held = steps.hold(step);
                let victim = if kill == Kill::Source {
                    &source
                } else {
                    target
                };
                self.cluster.node(victim).kill();
                drop((steps, held));
                self.cluster.node(victim).start_ready();
            }
            Kill::SourceUntilPromotion => {
                let held = hold_all();
                self.cluster.node(&source).kill();
                drop((steps, held));
                self.move_all(target, true);
                // These are judged without the records that only the source has.
                load.wait_for_dropped_repeats();
                self.cluster.node(&source).start_ready();
            }
        }
        self.move_all(target, true);
    }

    /// Orders the moves that are not running yet, and waits for their ends if that is wanted.
    fn move_all(&self, target: &str, should_wait: bool) {
        let target = target.to_owned();
        with_client(self.cluster.addrs(), async move |client| {
            for topic in Kind::ALL.map(Kind::topic) {
                eventually(async || {
                    let view = client.describe_topic(topic).await;
                    let now = view
                        .map_err(|error| error.to_string())?
                        .partitions
                        .remove(0);
                    if now.owner == target || (now.target == target && !should_wait) {
                        return Ok(());
                    }
                    let ordered = client.move_to(topic, PartitionIndex(0), &target).await;
                    match ordered {
                        Ok(_) if !should_wait => Ok(()),
                        _ => Err(format!("{now:?}, {ordered:?}")),
                    }
                })
                .await;
            }
        });
    }

    fn purge(&self, forgets_ids: bool) {
        for topic in &self.topics {
            let name = topic.ledger().kind.topic();
            let purge = with_client(self.cluster.addrs(), async move |client| {
                let before = partition(&client, name, |_| true).await;
                eventually(async || {
                    let purged = match forgets_ids {
                        true => client.purge_topic_and_ids(name, false).await,
                        false => client.purge_topic(name, false).await,
                    };
                    only_if(purged, |purged| {
                        purged.as_ref().is_ok_and(|view| view.unreached.is_empty())
                    })
                    .map(drop)
                })
                .await;

                let after = partition(&client, name, |_| true).await;
                Purge::new(before.frontier, before.hwm..after.hwm, forgets_ids)
            });
            topic.ledger().purges.push(purge);
        }
    }

    /// Waits until no record is on its way and every job is finished. Returns the logs' ends.
    fn wait_until_finished(&mut self, source: &str) -> Vec<u64> {
        let copies = self.cluster.node(source).dir.join("partitions");
        wait_for("the old copies are salvaged and reclaimed", || {
            copies.read_dir().ok()?.next().is_none().then_some(())
        });
        wait_settled(&self.cluster.nodes[0].addr());

        with_client(self.cluster.addrs(), async |client| {
            let mut ends = Vec::new();
            for topic in Kind::ALL.map(Kind::topic) {
                let finished = partition(&client, topic, |now| now.frontier == now.hwm);
                ends.push(finished.await.hwm);
            }
            ends
        })
    }

    fn promotions(&self) -> usize {
        let logs = self.cluster.nodes.iter().map(|node| node.log());
        logs.map(|log| log.matches("promoting the staged copy").count())
            .sum()
    }

    fn check(&self, ends: Vec<u64>, trouble: Trouble) {
        for (topic, end) in self.topics.iter().zip(ends) {
            let mut ledger = topic.ledger();
            let name = ledger.kind.topic();
            let from = ledger.log_end();
            let stored = with_client(self.cluster.addrs(), async move |client| {
                read_log(&client, name, from, end).await
            });

            let count = stored.len();
            let faults = ledger.end_round(stored, trouble);
            assert!(faults.is_empty(), "{name}, {trouble:?}: {faults:#?}");
            println!("  {name}: {count} stored; {}", ledger.summary());
        }
    }
}

async fn create(client: &Client, kind: Kind) {
    let mut settings = Settings::default();
    settings.visibility_ms = VISIBILITY_MS;
    settings.dedup_window_ms = DEDUP_WINDOW_MAX_MS;
    settings.dedup_until_done = kind == Kind::UntilDone;
    settings.ordered = kind == Kind::Ordered;

    eventually(async || {
        let created = client.create_topic(kind.topic(), 1, None, &settings);
        match created.await {
            Err(error) if error.code() != Some(ErrorCode::TopicExists) => Err(error),
            _ => Ok(()),
        }
    })
    .await;
}

/// Waits until the owner describes a topic's only partition as wanted.
async fn partition(
    client: &Client,
    topic: &str,
    is_so: fn(&PartitionView) -> bool,
) -> PartitionView {
    eventually(async || {
        let mut view = eventually(async || client.describe_topic(topic).await).await;
        only_if(view.partitions.remove(0), |now| now.known && is_so(now))
    })
    .await
}

async fn read_log(client: &Client, topic: &str, from: u64, end: u64) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut next = from;
    while next < end {
        let ask = replay_from(0, next, (end - next).min(2_000) as u32);
        let batch = eventually(async || client.replay_once(topic, ask).await).await;
        assert!(!batch.records.is_empty(), "{topic} ends at {next}");

        for stored in batch.records {
            assert_eq!(stored.offset.0, next, "{topic} has a hole");
            entries.push(load::entry_of(next, &stored.record));
            next += 1;
        }
    }
    entries
}

fn move_under_a_ledger(name: &str, moves: usize, rng: StdRng) {
    let mut run = Run::start(name, rng);
    for _ in 0..moves.div_ceil(ROUNDS.len()) {
        let mut rounds = ROUNDS;
        // Either of the two short deaths follows a purge.
        let purgings = [Purging::Jobs, Purging::JobsAndIds];
        let purging = match run.topics[0].ledger().purges.is_empty() {
            true => Purging::Jobs,
            false => *purgings.choose(&mut run.rng).unwrap(),
        };
        rounds[run.rng.random_range(2..=3)].0 = purging;
        rounds.shuffle(&mut run.rng);

        for (purging, kill) in rounds {
            run.round(purging, kill);
        }
    }
}

#[test]
fn ids_and_order_outlive_five_disturbed_moves() {
    move_under_a_ledger("takeover-ledger", 5, seeded_rng());
}

mod long {
    use super::{move_under_a_ledger, seeded_rng};
    use rand::prelude::{SeedableRng, StdRng};

    /// The logs only grow, and a longer move takes more jobs. So no cluster makes all the moves.
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn ids_and_order_outlive_a_hundred_disturbed_moves() {
        let mut seeds = seeded_rng();
        for cluster in 0..5 {
            let name = format!("takeover-ledger-{cluster}");
            move_under_a_ledger(&name, 20, StdRng::from_rng(&mut seeds));
        }
    }
}
