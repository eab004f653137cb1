//! One key of many is purged again and again on three nodes, while producers, workers, moves and
//! kills go on. A ledger of what was confirmed and delivered then shows what has been lost.

use crate::support::{quick, wait_for};
use crate::{described, narad, run};
use narad_launch::http;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const PURGED_KEY: &str = "flood";
const ROUNDS: usize = 4;

/// A job's key, and its number among all jobs.
type Job = (String, u64);

#[derive(Default)]
struct Ledger {
    nodes: Vec<String>,
    confirmed: Mutex<BTreeSet<Job>>,
    delivered: Mutex<BTreeSet<Job>>,
    is_over: AtomicBool,
}

impl Ledger {
    /// The lines of a successful answer. A node that is down gives none.
    fn post(&self, turn: u64, path: &str, body: &str) -> Vec<Value> {
        let node = &self.nodes[turn as usize % self.nodes.len()];
        let call = format!("POST /v1/topics/t/{path}");
        let answer = http::request(node, None, &call, "", body).ok();

        let (_, body) = answer
            .filter(|(status, _)| *status == 200)
            .unwrap_or_default();
        body.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }

    /// Half of the jobs have the purged key, and every tenth is delayed.
    fn produce(&self, batch: u64) {
        let jobs = Vec::from_iter(
            (20 * batch..20 * (batch + 1)).map(|number| match number % 2 {
                0 => (PURGED_KEY.to_owned(), number),
                _ => (format!("{PURGED_KEY}{}", number % 40), number),
            }),
        );
        let line = |(key, number): &Job| {
            let delay_ms = if number % 20 < 2 { 300 } else { 0 };
            format!("{{\"key\":\"{key}\",\"payload\":\"{number}\",\"delay_ms\":{delay_ms}}}\n")
        };

        let outcomes = self.post(batch, "records", &String::from_iter(jobs.iter().map(line)));
        let answered = jobs.into_iter().zip(outcomes);
        let stored = answered.filter(|(_, outcome)| outcome.get("error").is_none());
        self.confirmed
            .lock()
            .unwrap()
            .extend(stored.map(|(job, _)| job));
    }

    fn work(&self, turn: u64, max: usize) {
        let leases = self.post(turn, &format!("leases?max={max}&wait=50ms"), "");
        let mut acks = String::new();

        for lease in leases {
            let key = lease["key"].as_str().unwrap().to_owned();
            let number = lease["payload"].as_str().unwrap().parse().unwrap();
            self.delivered.lock().unwrap().insert((key, number));
            acks += &format!("{{\"receipt_handle\":{}}}\n", lease["receipt_handle"]);
        }
        if !acks.is_empty() {
            self.post(turn, "acks", &acks);
        }
    }

    fn until_over(&self, step: impl Fn(u64)) {
        (0..)
            .take_while(|_| !self.is_over.load(SeqCst))
            .for_each(step);
    }

    fn last_confirmed(&self) -> u64 {
        let confirmed = self.confirmed.lock().unwrap();
        confirmed
            .iter()
            .map(|(_, number)| *number)
            .max()
            .unwrap_or(0)
    }

    fn wait_for_more_jobs(&self) {
        let before = self.last_confirmed();
        wait_for("more are confirmed", || {
            (self.last_confirmed() > before + 200).then_some(())
        });
    }

    /// Returns how many jobs the purge has ended, once it has reached every node.
    fn purge(&self) -> u64 {
        let mut turn = 0;
        wait_for("the purge reaches all", || {
            turn += 1;
            let answer = self.post(turn, &format!("purge-key?key={PURGED_KEY}"), "");
            answer.first()?["records"].as_u64()
        })
    }
}

/// Ends the threads even if the test fails.
struct Over<'a>(&'a Ledger);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

#[test]
fn no_other_keys_job_and_no_newer_job_is_missing() {
    let mut cluster = quick::started("keys-ledger", 3, &["--shards=2"]);
    let servers = cluster.addrs().join(",");
    run(&servers, "topic create t --fair --visibility-ms 1000");
    let ledger = Ledger {
        nodes: cluster.nodes.iter().map(|node| node.http_addr()).collect(),
        ..Ledger::default()
    };

    let mut purged_count = 0;
    let newer_from = std::thread::scope(|scope| {
        let _over = Over(&ledger);
        scope.spawn(|| ledger.until_over(|batch| ledger.produce(batch)));
        scope.spawn(|| ledger.until_over(|turn| ledger.work(turn, 3)));

        for round in 0..ROUNDS {
            ledger.wait_for_more_jobs();
            for (partition, to) in (0..3).zip(cluster.ids().iter().cycle().skip(round)) {
                // A move is refused where the partition is already, or has left an old copy.
                let order = ["cluster", "move", &format!("t/{partition}"), "--to", to];
                let _ = narad(&servers, &order).output();
            }

            let purging = scope.spawn(|| ledger.purge());
            if round % 2 == 1 {
                cluster.nodes[round % 3].kill();
                cluster.nodes[round % 3].start_ready();
            }
            purged_count += purging.join().unwrap();
        }

        // The batch that is under way may still have been purged.
        ledger.wait_for_more_jobs();
        let newer_from = ledger.last_confirmed();
        ledger.wait_for_more_jobs();
        newer_from
    });

    let mut turn = 0;
    wait_for("all that is owed is delivered", || {
        turn += 1;
        ledger.work(turn, 1_000);

        let confirmed = ledger.confirmed.lock().unwrap();
        let delivered = ledger.delivered.lock().unwrap();
        let mut missing = confirmed.difference(&delivered);
        missing
            .all(|(key, number)| key == PURGED_KEY && *number <= newer_from)
            .then_some(())
    });

    assert!(purged_count > 0);
    let partitions = described(&servers, "t")["partitions"].take();
    assert!(
        partitions
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["epoch"].as_u64() > Some(1))
    );
}
