//! Judges from one poll after another whether a node's drain still gets on.
//!
//! Invariants: the wait fails only on a blocker that needs an operator, and names it. State that no
//! leader has confirmed is ignored.

use crate::error::{CliError, CliResult};
use narad_wire::client::{FactKind, MemberView, MovesView};
use std::time::{Duration, Instant};

/// A drain counts as stuck when its blockers are unchanged and no move has progressed for this
/// long.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// Consecutive polls that must show too few Raft voters before that is reported as blocking the
/// drain. A learner may be about to become a voter.
const MIN_VOTERS_LOOKS: u32 = 6;
/// Consecutive polls that must show a dead node or a missing move target before the drain counts as
/// blocked. A restart or a cancelled decommission may be clearing the blocker.
const OTHERS_LOOKS: u32 = 20;

/// The state of the drain at one poll.
#[derive(Debug, PartialEq, Eq)]
enum Look {
    /// The decommission was cancelled.
    Kept,
    /// The node is still draining, or is being removed from the cluster.
    Going,
    /// The drain is blocked until an operator acts.
    Stuck(Stuck),
}

/// A blocker of the drain that only an operator can clear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stuck {
    /// The node is drained, but removing it would leave too few Raft voters.
    MinVoters,
    /// The draining node is dead with data on its disk, and no move is copying that data.
    Dead,
    /// The node owns partitions, and no other node may take them.
    NoReceiver,
}

impl Stuck {
    /// Consecutive polls that must show this blocker before it is reported.
    fn looks(self) -> u32 {
        match self {
            Self::MinVoters => MIN_VOTERS_LOOKS,
            Self::Dead | Self::NoReceiver => OTHERS_LOOKS,
        }
    }

    fn state(self) -> &'static str {
        match self {
            Self::MinVoters => "it is drained, and owns nothing",
            Self::Dead => "it is dead, and nobody else has what is on its disk",
            Self::NoReceiver => "every other node is draining or dead",
        }
    }

    fn hint(self, node: &str) -> String {
        match self {
            Self::MinVoters => format!(
                "add a node (narad serve --join) and the drain finishes, or keep it: narad cluster decommission {node} --cancel"
            ),
            Self::Dead => format!(
                "start {node} again with its data directory: it hands over its data and then leaves"
            ),
            Self::NoReceiver => format!(
                "add a node (narad serve --join), or keep this or another one: narad cluster decommission {node} --cancel"
            ),
        }
    }
}

fn is_held_by(member: &MemberView, kind: FactKind) -> bool {
    member.facts.iter().any(|fact| fact.kind == kind)
}

/// The kind and count of each obstacle. Free bytes change all the time, and are no progress.
type Holds = Vec<(FactKind, u64)>;

fn holds_of(member: &MemberView) -> Holds {
    Vec::from_iter(member.facts.iter().map(|fact| (fact.kind, fact.count)))
}

fn judge(member: &MemberView) -> Look {
    if !member.draining {
        return Look::Kept;
    }
    let drained = member.owned == 0 && member.inbound == 0 && member.outbound == 0;
    if member.status == "dead" && member.outbound == 0 {
        return Look::Stuck(Stuck::Dead);
    }
    if member.owned > 0 && is_held_by(member, FactKind::NoReceiver) {
        return Look::Stuck(Stuck::NoReceiver);
    }
    if drained && is_held_by(member, FactKind::MinVoters) {
        return Look::Stuck(Stuck::MinVoters);
    }
    Look::Going
}

/// A snapshot of the values whose change shows that the drain is progressing.
type Trace = (u32, u32, u32, u64, Holds, u64, u64);

/// Least freed disk space that counts as progress. Old copies are deleted in steps but reported
/// only when gone, so disk usage is the only sign until then.
const FREED_BYTES: u64 = 16 << 20;

/// `least_used` is the draining node's lowest disk usage seen so far, in bytes.
fn trace(member: &MemberView, moves: &MovesView, least_used: u64) -> Trace {
    // The node may be waiting for its turn, while others' empty partitions come and go.
    let marks = moves
        .moves
        .iter()
        .flat_map(|running| [running.bytes_done, running.move_id]);
    let done = marks.fold(0, u64::wrapping_add);
    (
        member.owned,
        member.inbound,
        member.outbound,
        member.undispatched.unwrap_or(0),
        holds_of(member),
        done,
        least_used / FREED_BYTES,
    )
}

/// The state of a drain, tracked across polls.
pub(super) struct Drain<'a> {
    pub(super) node: &'a str,
    /// The current blocker, and the number of consecutive polls that have shown it.
    stuck: Option<(Stuck, u32)>,
    holds: Holds,
    least_used: u64,
    last: Option<(Trace, Instant)>,
    /// Since when no leader has confirmed the cluster's state.
    unled: Option<Instant>,
}

impl<'a> Drain<'a> {
    pub(super) fn of(node: &'a str) -> Self {
        Self {
            node,
            stuck: None,
            holds: Vec::new(),
            least_used: u64::MAX,
            last: None,
            unled: None,
        }
    }

    /// Records a poll without a leader, which says nothing about the drain. Fails if there is no
    /// leader for too long.
    pub(super) fn unconfirmed(&mut self, now: Instant) -> CliResult {
        self.stuck = None;
        self.last = None;
        let since = *self.unled.get_or_insert(now);
        if now - since < STUCK_AFTER {
            return Ok(());
        }
        Err(held(
            self.node,
            "no leader",
            &format!(
                "there has been none for {} s: a majority of the voters is away",
                STUCK_AFTER.as_secs()
            ),
            "start the voters that are down: the drain goes on by itself then".to_owned(),
        ))
    }

    /// Records a poll that the leader confirmed. Returns whether the blockers have changed. Fails
    /// if the drain is stuck.
    pub(super) fn look(
        &mut self,
        member: &MemberView,
        moves: &MovesView,
        now: Instant,
    ) -> CliResult<bool> {
        self.unled = None;
        match judge(member) {
            Look::Kept => {
                return Err(CliError::new(
                    "cancelled",
                    format!(
                        "{} is not draining any more: somebody cancelled it",
                        self.node
                    ),
                    format!(
                        "narad cluster decommission {} --wait starts it again",
                        self.node
                    ),
                ));
            }
            Look::Stuck(why) => {
                let earlier_looks = match self.stuck {
                    Some((blocker, looks)) if blocker == why => looks,
                    _ => 0,
                };
                self.stuck = Some((why, earlier_looks + 1));
            }
            Look::Going => self.stuck = None,
        }

        let holds = holds_of(member);
        let have_holds_changed = holds != self.holds;
        if have_holds_changed {
            // The other blockers (deliveries, reclaim, leadership) are still changing.
            self.stuck = None;
            self.holds = holds;
        }

        if let Some((why, looks)) = self.stuck
            && looks >= why.looks()
        {
            let hint = why.hint(self.node);
            return Err(held(self.node, &member.held, why.state(), hint));
        }

        // Without a known blocker, a drain still fails if it is held and nothing changes for too
        // long.
        let used_bytes = member.disk_used_bytes.unwrap_or(u64::MAX);
        self.least_used = self.least_used.min(used_bytes);
        let snapshot = trace(member, moves, self.least_used);
        match &self.last {
            Some((last_snapshot, since))
                if *last_snapshot == snapshot && !is_held_by(member, FactKind::Retargeting) =>
            {
                if !member.held.is_empty() && now - *since >= STUCK_AFTER {
                    return Err(self.standstill(&member.held));
                }
            }
            _ => self.last = Some((snapshot, now)),
        }
        Ok(have_holds_changed)
    }

    fn standstill(&self, why: &str) -> CliError {
        held(
            self.node,
            why,
            &format!("nothing has changed for {} s", STUCK_AFTER.as_secs()),
            format!(
                "narad cluster members shows it; the drain resumes once that is resolved, or --cancel keeps {}",
                self.node
            ),
        )
    }
}

fn held(node: &str, why: &str, state: &str, hint: String) -> CliError {
    CliError::new(
        "held",
        format!("{node} is not removed: {why} ({state})"),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::NodeId;
    use narad_core::planner::NodeRemovalObstacle;
    use narad_wire::build_view;
    use narad_wire::client::{Fact, MemberView};

    fn facts_of(obstacle: &NodeRemovalObstacle) -> Vec<Fact> {
        vec![Fact::of_obstacle(&NodeId("n1".into()), obstacle)]
    }

    fn member() -> MemberView {
        build_view!(MemberView {
            id: "n1".into(),
            draining: true,
        })
    }

    #[test]
    fn a_node_that_is_kept_is_told_from_one_that_goes() {
        assert_eq!(judge(&member()), Look::Going);
        let kept = build_view!(MemberView {
            draining: false,
            ..member()
        });
        assert_eq!(judge(&kept), Look::Kept);
    }

    #[test]
    fn a_disk_that_gets_emptier_is_a_sign_of_life_and_one_that_wavers_is_not() {
        let start = Instant::now();
        let moves = MovesView::default();
        let looks = |used: fn(u64) -> u64| {
            let mut drain = Drain::of("n1");
            (0..200).find_map(|second| {
                let deletes = build_view!(MemberView {
                    held: "3 old copies are not deleted yet".into(),
                    disk_used_bytes: Some(used(second)),
                    ..member()
                });
                let now = start + Duration::from_secs(second);
                drain.look(&deletes, &moves, now).err()
            })
        };
        assert!(looks(|second| (300 - second) << 24).is_none());
        let error = looks(|second| (300 + second % 2) << 24).expect("it stands still");
        assert!(error.message.contains("nothing has changed"), "{error}");
    }

    #[test]
    fn a_move_that_will_get_another_target_is_awaited_whatever_the_words() {
        for (kind, fails) in [(FactKind::Retargeting, false), (FactKind::Stuck, true)] {
            let mut held = member();
            held.held = "in other words".into();
            held.facts = vec![Fact::new(kind, held.held.clone())];

            let start = Instant::now();
            let moves = MovesView::default();
            let mut drain = Drain::of("n1");
            drain.look(&held, &moves, start).expect("it may pass");

            let later = drain.look(&held, &moves, start + STUCK_AFTER);
            assert_eq!(later.is_err(), fails, "{kind:?}");
        }
    }

    #[test]
    fn without_a_leader_nothing_is_said_of_what_holds_the_node() {
        let start = Instant::now();
        let mut drain = Drain::of("n1");
        drain.unconfirmed(start).expect("it may pass");
        let error = drain.unconfirmed(start + STUCK_AFTER).unwrap_err();
        assert!(error.message.contains("a majority of the voters is away"));
        // It came back in between.
        let mut drain = Drain::of("n1");
        drain.unconfirmed(start).expect("it may pass");
        let moves = MovesView::default();
        drain.look(&member(), &moves, start).expect("it goes on");
        drain.unconfirmed(start + STUCK_AFTER).expect("it may pass");
    }

    #[test]
    fn free_bytes_that_change_are_no_sign_of_life() {
        let of = |partitions, room| {
            let hold = NodeRemovalObstacle::NoRoom {
                partitions,
                largest: 5 << 30,
                roomiest: Some((NodeId("n2".into()), room)),
            };
            let held = hold.to_string();
            let facts = facts_of(&hold);
            trace(
                &build_view!(MemberView {
                    held,
                    facts,
                    ..member()
                }),
                &MovesView::default(),
                0,
            )
        };
        assert_eq!(of(3, 1 << 30), of(3, 2 << 30));
        assert_ne!(of(3, 1 << 30), of(2, 1 << 30));
    }

    #[test]
    fn min_voters_counts_only_after_the_drain() {
        let hold = build_view!(MemberView {
            facts: facts_of(&NodeRemovalObstacle::MinVoters { voters: 3, min: 3 }),
            ..member()
        });
        assert_eq!(judge(&hold), Look::Stuck(Stuck::MinVoters));
        for busy in [
            build_view!(MemberView {
                owned: 1,
                ..hold.clone()
            }),
            build_view!(MemberView {
                inbound: 1,
                ..hold.clone()
            }),
            build_view!(MemberView {
                outbound: 1,
                ..hold.clone()
            }),
        ] {
            assert_eq!(judge(&busy), Look::Going);
        }
    }

    #[test]
    fn what_somebody_must_end_is_told_from_what_passes() {
        let dead = build_view!(MemberView {
            status: "dead".into(),
            owned: 2,
            held: "dead: start it again; owns 2 partitions".into(),
            ..member()
        });
        assert_eq!(judge(&dead), Look::Stuck(Stuck::Dead));

        // A complete copy may take the dead owner's place.
        let copied = build_view!(MemberView {
            outbound: 1,
            ..dead
        });
        assert_eq!(judge(&copied), Look::Going);

        let alone = build_view!(MemberView {
            owned: 1,
            facts: facts_of(&NodeRemovalObstacle::NoReceiver),
            ..member()
        });
        assert_eq!(judge(&alone), Look::Stuck(Stuck::NoReceiver));

        for hold in [
            NodeRemovalObstacle::EndedCopies(3),
            NodeRemovalObstacle::Owned(2),
        ] {
            let passes = build_view!(MemberView {
                owned: 2,
                facts: facts_of(&hold),
                ..member()
            });
            assert_eq!(judge(&passes), Look::Going, "{hold}");
        }
    }

    #[test]
    fn the_failure_names_the_hold_and_the_way_out() {
        for why in [Stuck::MinVoters, Stuck::Dead, Stuck::NoReceiver] {
            let error = held("n1", "the hold", why.state(), why.hint("n1"));
            assert!(error.message.contains("the hold"), "{error}");
            assert!(error.hint.contains("n1"), "{}", error.hint);
        }
        assert!(Stuck::MinVoters.hint("n1").contains("--cancel"));
    }
}
