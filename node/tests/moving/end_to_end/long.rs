//! Kills and standstills at random moments of moves.

use super::{wait, with_topic};
use crate::client::{content, text, with_client};
use crate::stage::{TOPIC, seeded_rng};
use crate::support::quick;
use narad_core::ids::PartitionIndex;
use narad_wire::convert::Record;
use nix::sys::signal::Signal;
use rand::Rng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Rounds of a run; more of them for a long one.
fn rounds() -> u32 {
    let given = std::env::var("NARAD_TEST_ROUNDS").ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(6)
}

/// Produces to partition 0 until told to stop; what was acked. A call whose outcome is not known
/// acks nothing.
fn load(addrs: Vec<String>, halt: Arc<AtomicBool>) -> std::thread::JoinHandle<BTreeSet<String>> {
    std::thread::spawn(move || {
        with_client(addrs, async move |client| {
            let mut acked = BTreeSet::new();
            let mut n = 0;
            while !halt.load(Ordering::SeqCst) {
                let values: Vec<String> =
                    (0..20).map(|i| format!("c{n}-{i}-{:0<100}", "")).collect();
                let records: Vec<Record> = values.iter().map(|value| text(value)).collect();
                n += 1;
                let named = Some(PartitionIndex(0));
                match client.produce_once(TOPIC, &records, named).await {
                    Ok(results) => acked.extend(
                        values
                            .into_iter()
                            .zip(results)
                            .filter_map(|(value, result)| result.ok().map(|_| value)),
                    ),
                    Err(error) => {
                        assert!(error.is_transient() || error.outcome_unknown(), "{error}");
                    }
                }
                glommio::timer::sleep(Duration::from_millis(3)).await;
            }
            acked
        })
    })
}

#[test]
#[ignore = "takes long: scripts/long.sh runs it"]
fn nothing_is_lost_when_nodes_die_or_stand_still_at_any_moment_of_a_move() {
    let (mut cluster, addrs) = with_topic(quick::started("moves-chaos", 3, &[]));
    let stop = Arc::new(AtomicBool::new(false));
    let load = load(addrs.clone(), stop.clone());

    let mut rng = seeded_rng();
    let ids = ["n1", "n2", "n3"];
    for round in 0..rounds() {
        let target = ids[rng.random_range(0..3)];
        let victim = ids[rng.random_range(0..3)];
        let ask = addrs.clone();
        let ms = rng.random_range(0..500);
        with_client(ask, async move |client| {
            // Refused when it is there already, or an old copy is in the way: then without a move.
            let _ = client.move_to(TOPIC, PartitionIndex(0), target).await;
            glommio::timer::sleep(Duration::from_millis(ms)).await;
        });

        println!("round {round}: to {target}, after {ms} ms {victim}");
        if rng.random_bool(0.5) {
            cluster.node(victim).kill();
            std::thread::sleep(Duration::from_millis(rng.random_range(0..6_000)));
            cluster.node(victim).start_ready();
        } else {
            // Longer than a freeze lives, sometimes longer than a death takes.
            cluster.node(victim).pause();
            std::thread::sleep(Duration::from_millis(rng.random_range(1_500..6_500)));
            cluster.node(victim).signal(Signal::SIGCONT);
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(0..1_500)));
    }

    std::thread::sleep(Duration::from_secs(1));
    stop.store(true, Ordering::SeqCst);
    let acked = load.join().expect("the load goes through");
    assert!(acked.len() > 100, "{} records", acked.len());

    with_client(addrs, async move |client| {
        wait("every move ends", async || {
            let view = client.describe_topic(TOPIC).await.ok()?;
            view.partitions[0].target.is_empty().then_some(())
        })
        .await;
        wait("every acked record is there", async || {
            let seen: BTreeSet<String> = content(&client, TOPIC, 0).await.into_iter().collect();
            let missing = acked.difference(&seen).count();
            println!(
                "{} acked, {} shown, {missing} missing",
                acked.len(),
                seen.len()
            );
            (missing == 0).then_some(())
        })
        .await;
    });
}
