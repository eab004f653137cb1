//! Decides whether a node may be stopped now, for an upgrade or a reboot.
//!
//! A lost node counts as alive for some seconds, and an idle cluster suspects nobody. A loop that
//! trusted the list of members could therefore stop a second voter. So every member is also probed.
//!
//! Invariants: what is unknown counts as an obstacle; the verdict is no lock.

use crate::health::Health;
use crate::suspicion::Suspicion;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// With fewer voters, there is no majority while one is stopped.
const VOTERS_FOR_A_SPARE: usize = 3;

/// A member's answer to a direct probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopProbe {
    /// Why it cannot store records.
    pub trouble: Option<Suspicion>,
    /// It reaches no leader, or too few of the members.
    pub is_cut_off: bool,
    /// A backup of it runs.
    pub is_backing_up: bool,
}

/// Why the upgrade must not be finalised beside a member that has answered its probe like this.
///
/// The new release may just have crashed there, and a process that is starting may be of the old
/// one. Any other trouble leaves no doubt about the release that the member runs.
pub fn obstacle_to_finalizing(id: &str, probe: Option<StopProbe>) -> Option<StopObstacle> {
    match probe.map(|probe| probe.trouble) {
        None => Some(StopObstacle::NoAnswer(id.into())),
        Some(Some(trouble @ Suspicion::NotServing)) => {
            Some(StopObstacle::NotServing(id.into(), trouble.reason()))
        }
        Some(_) => None,
    }
}

/// What is known about one member.
#[derive(Clone, Debug)]
pub struct MemberFacts<'a> {
    /// The member's id.
    pub id: &'a str,
    /// Its health, by the list of members.
    pub health: Health,
    /// It has a vote.
    pub is_voter: bool,
    /// It is being drained.
    pub is_draining: bool,
    /// A partition moves to it or from it.
    pub is_moving: bool,
    /// `None` if it has not answered.
    pub probe: Option<StopProbe>,
    /// Why its certificate is refused in a new connection.
    pub certificate_problem: Option<&'a str>,
}

/// One reason not to stop a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopObstacle {
    /// No leader confirms the list of members.
    NoLeader,
    /// Another member is dead, unreachable, hung, degraded or suspect.
    Unwell(String, Health),
    /// Another member has not answered its probe.
    NoAnswer(String),
    /// A member's certificate is refused, for this reason.
    Certificate(String, String),
    /// Another member has answered that it does not serve, for this reason.
    NotServing(String, &'static str),
    /// A partition moves to the node, or from it.
    Moving(String),
    /// A member is being drained.
    Draining(String),
    /// A backup of a member runs.
    Backup(String),
}

impl StopObstacle {
    /// The obstacle's name, for programs.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::Unwell(..) => "unwell",
            Self::NoAnswer(_) => "no_answer",
            Self::Certificate(..) => "certificate",
            Self::NotServing(..) => "not_serving",
            Self::Moving(_) => "moving",
            Self::Draining(_) => "draining",
            Self::Backup(_) => "backup",
        }
    }

    /// The member that the obstacle is about.
    pub fn node(&self) -> Option<&str> {
        match self {
            Self::NoLeader => None,
            Self::Unwell(id, _)
            | Self::NoAnswer(id)
            | Self::Certificate(id, _)
            | Self::NotServing(id, _)
            | Self::Moving(id)
            | Self::Draining(id)
            | Self::Backup(id) => Some(id),
        }
    }
}

impl fmt::Display for StopObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => f.write_str("no leader confirms the list of members"),
            Self::Unwell(id, health) => write!(f, "{id} is {}", health.name()),
            Self::NoAnswer(id) => write!(f, "{id} does not answer at its address"),
            Self::Certificate(id, why) => write!(f, "new TLS connections to {id} fail: {why}"),
            Self::NotServing(id, reason) => write!(f, "{id} does not serve: {reason}"),
            Self::Moving(id) => write!(f, "a partition moves to or from {id}"),
            Self::Draining(id) => write!(f, "{id} is being drained"),
            Self::Backup(id) => write!(f, "a backup of {id} runs"),
        }
    }
}

/// Whether a node may be stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopVerdict {
    /// Empty if it may.
    pub obstacles: Vec<StopObstacle>,
    /// The cluster has so few voters that it has no leader without this one. Waiting would not
    /// change that, so it is no obstacle.
    pub ends_quorum: bool,
}

/// Judges whether `node`, which is one of `members`, may be stopped.
pub fn judge(node: &MemberFacts<'_>, members: &[MemberFacts<'_>], has_leader: bool) -> StopVerdict {
    // A dead node must be open to repair, even in an outage. Its answer would prove the list old.
    let serves = node.probe.is_some_and(|probe| refusal_of(probe).is_none());
    if node.health == Health::Dead && !serves {
        return StopVerdict::default();
    }

    let mut obstacles = Vec::new();
    if !has_leader {
        obstacles.push(StopObstacle::NoLeader);
    }
    if node.is_moving {
        obstacles.push(StopObstacle::Moving(node.id.into()));
    }

    for member in members {
        // The node's own certificate counts too, since no node starts with an expired one.
        if let Some(why) = member.certificate_problem {
            obstacles.push(StopObstacle::Certificate(member.id.into(), why.into()));
        } else if member.id != node.id {
            obstacles.extend(trouble_of(member, has_leader));
        }
        if member.is_draining {
            obstacles.push(StopObstacle::Draining(member.id.into()));
        }
        if member.probe.is_some_and(|probe| probe.is_backing_up) {
            obstacles.push(StopObstacle::Backup(member.id.into()));
        }
    }

    let voter_count = members.iter().filter(|member| member.is_voter).count();
    StopVerdict {
        obstacles,
        ends_quorum: node.is_voter && voter_count < VOTERS_FOR_A_SPARE,
    }
}

/// Why the cluster cannot count on a member.
fn trouble_of(member: &MemberFacts<'_>, has_leader: bool) -> Option<StopObstacle> {
    let id = String::from(member.id);

    match member.health {
        // A bad release may start and then fail its partitions. It must not reach the next node.
        Health::Dead | Health::Unreachable | Health::Hung | Health::Degraded | Health::Suspect => {
            return Some(StopObstacle::Unwell(id, member.health));
        }
        // A full member votes and serves, and its trouble may last for days.
        Health::Full | Health::Well => {}
    }

    let Some(mut probe) = member.probe else {
        return Some(StopObstacle::NoAnswer(id));
    };
    // Without a leader every member is cut off, which would only repeat that obstacle.
    probe.is_cut_off &= has_leader;
    refusal_of(probe).map(|reason| StopObstacle::NotServing(id, reason))
}

fn refusal_of(probe: StopProbe) -> Option<&'static str> {
    match probe.trouble {
        None | Some(Suspicion::DiskFull) => probe.is_cut_off.then_some("it is cut off"),
        Some(trouble) => Some(trouble.reason()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> [MemberFacts<'static>; 3] {
        ["n1", "n2", "n3"].map(|id| MemberFacts {
            id,
            health: Health::Well,
            is_voter: true,
            is_draining: false,
            is_moving: false,
            probe: Some(StopProbe::default()),
            certificate_problem: None,
        })
    }

    /// The kinds of obstacle to stopping n1, after `change` to the member at `index`.
    fn kinds(index: usize, change: impl Fn(&mut MemberFacts<'static>)) -> Vec<&'static str> {
        let mut members = three();
        change(&mut members[index]);

        let verdict = judge(&members[0], &members, true);
        verdict.obstacles.iter().map(StopObstacle::kind).collect()
    }

    fn reporting(trouble: Suspicion) -> Option<StopProbe> {
        Some(StopProbe {
            trouble: Some(trouble),
            ..StopProbe::default()
        })
    }

    #[test]
    fn another_member_that_is_away_is_an_obstacle() {
        let starting = reporting(Suspicion::NotServing);

        assert_eq!(kinds(1, |n2| n2.health = Health::Dead), ["unwell"]);
        assert_eq!(kinds(1, |n2| n2.health = Health::Hung), ["unwell"]);
        assert_eq!(kinds(1, |n2| n2.health = Health::Degraded), ["unwell"]);
        assert_eq!(kinds(1, |n2| n2.probe = None), ["no_answer"]);
        assert_eq!(kinds(1, |n2| n2.probe = starting), ["not_serving"]);
    }

    #[test]
    fn a_refused_certificate_is_named_in_place_of_the_silence_and_also_at_the_node_itself() {
        let expire = |member: &mut MemberFacts<'_>| {
            member.probe = None;
            member.certificate_problem = Some("it has expired");
        };

        assert_eq!(kinds(1, expire), ["certificate"]);
        assert_eq!(kinds(0, expire), ["certificate"]);
    }

    #[test]
    fn a_full_disk_elsewhere_and_the_nodes_own_trouble_are_none() {
        let fill = |n2: &mut MemberFacts<'_>| {
            n2.health = Health::Full;
            n2.probe = reporting(Suspicion::DiskFull);
        };

        assert!(kinds(1, fill).is_empty());
        assert!(kinds(0, |n1| n1.health = Health::Hung).is_empty());
        assert!(kinds(0, |n1| n1.probe = None).is_empty());
    }

    #[test]
    fn only_its_own_moves_count_but_every_drain_and_backup() {
        let backing_up = Some(StopProbe {
            is_backing_up: true,
            ..StopProbe::default()
        });

        assert_eq!(kinds(0, |n1| n1.is_moving = true), ["moving"]);
        assert!(kinds(1, |n2| n2.is_moving = true).is_empty());
        assert_eq!(kinds(1, |n2| n2.is_draining = true), ["draining"]);
        assert_eq!(kinds(2, |n3| n3.probe = backing_up), ["backup"]);
    }

    #[test]
    fn a_dead_node_may_stop_without_a_leader_unless_it_serves() {
        let mut members = three();
        members[0].health = Health::Dead;
        let serving = judge(&members[0], &members, false);
        members[0].probe = None;
        let silent = judge(&members[0], &members, false);

        assert_eq!(serving.obstacles, [StopObstacle::NoLeader]);
        assert_eq!(silent.obstacles, []);
    }

    #[test]
    fn only_a_member_that_is_silent_or_starting_holds_back_a_finalisation() {
        let kind = |probe| obstacle_to_finalizing("n2", probe).map(|it| it.kind());
        let backing_up = Some(StopProbe {
            is_backing_up: true,
            ..StopProbe::default()
        });

        assert_eq!(kind(None), Some("no_answer"));
        assert_eq!(kind(reporting(Suspicion::NotServing)), Some("not_serving"));
        assert_eq!(kind(reporting(Suspicion::DiskStalled)), None);
        assert_eq!(kind(backing_up), None);
    }

    #[test]
    fn one_of_two_voters_may_stop_with_a_warning() {
        let mut members = three();
        members[2].is_voter = false;

        let of_voter = judge(&members[0], &members, true);

        assert!(of_voter.obstacles.is_empty() && of_voter.ends_quorum);
        assert!(!judge(&members[2], &members, true).ends_quorum);
    }
}
