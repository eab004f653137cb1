//! Reads from the leaders' logs when nodes counted as dead.
//!
//! Records that were on their way to such a node are rerouted, and may be stored twice. The faults
//! of an episode do not tell whether it came to that: most are too short, and a busy machine can
//! silence a node without any.

use crate::check::grouped;
use crate::history::{History, Span, Time, logged_at};

/// A leader logs a verdict only after it has taken effect, and other nodes may learn of it later.
const LAG_US: Time = 4_000_000;

/// A node, and how often it has been marked dead with this time.
type Death<'a> = (&'a str, u64);

/// The death that a line begins or ends. A leader may log either more than once.
fn death_in(line: &str) -> Option<Death<'_>> {
    let (_, command) = line.split_once("a member's life command=Mark")?;
    let node = command.split('"').nth(1).expect(line);
    let (_, deaths) = command.split_once("deaths: ").expect(line);
    let deaths: u64 = deaths
        .split(['(', ')'])
        .nth(1)
        .expect(line)
        .parse()
        .expect(line);

    Some((node, deaths + u64::from(command.starts_with("Dead"))))
}

pub(crate) fn note(history: &mut History, logs: &[String]) {
    let lines = logs.iter().flat_map(|log| log.lines());
    let verdicts = lines.filter_map(|line| Some((death_in(line)?, logged_at(line).expect(line))));

    for times in grouped(verdicts).into_values() {
        let first = times.iter().min().unwrap();
        let last = times.iter().max().unwrap();
        // A restart revives a node without a verdict.
        let healed = history.healed.iter().find(|at| *at >= first);
        let revived = healed.unwrap_or(last).max(last);
        let dead = Span(first.saturating_sub(LAG_US), revived + LAG_US);

        history.outages.push(("a node marked dead", dead));
        history.count("nodes: marked dead", 1);
    }
}

#[test]
fn the_two_verdicts_of_a_death_belong_together() {
    use narad_core::ids::{DeathGeneration, NodeId, NodeIncarnation};
    use narad_core::meta::Command;

    let dead = Command::MarkDead {
        id: NodeId("n2.0".into()),
        incarnation: NodeIncarnation(7),
        deaths: DeathGeneration(2),
    };
    let alive = Command::MarkAlive {
        id: NodeId("n2.0".into()),
        incarnation: NodeIncarnation(8),
        deaths: DeathGeneration(3),
    };

    for command in [dead, alive] {
        let line = format!("a member's life command={command:?} index=9");
        assert_eq!(death_in(&line), Some(("n2.0", 3)));
    }
    assert_eq!(
        death_in("a proposal is repeated command=MarkOpened { }"),
        None
    );
}
