//! Judges the health of the members, for the command line, the web page and `can-stop`.
//!
//! Only a leader marks nodes dead, so a member's status alone would hide the worst outages. What
//! its peers report about it counts too.

use crate::suspicion::Suspicion;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The worst that is known about a member, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Nothing is known against it.
    Well,
    /// It responds, but its peers route around it.
    Suspect,
    /// It cannot serve some of its partitions.
    Degraded,
    /// Its disk is full.
    Full,
    /// Its disk ends no writes.
    Hung,
    /// Its peers get no response, and no leader has marked it dead yet.
    Unreachable,
    /// The leader has marked it dead.
    Dead,
}

impl Health {
    const ALL: [Self; 7] = [
        Self::Well,
        Self::Suspect,
        Self::Degraded,
        Self::Full,
        Self::Hung,
        Self::Unreachable,
        Self::Dead,
    ];

    /// The value of a member's field `health`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Well => "well",
            Self::Suspect => "suspect",
            Self::Degraded => "degraded",
            Self::Full => "full",
            Self::Hung => "hung",
            Self::Unreachable => "unreachable",
            Self::Dead => "dead",
        }
    }

    /// The health of this name. One that a later release has added is some trouble, at least.
    pub fn from_name(name: &str) -> Self {
        let known = Self::ALL.into_iter().find(|health| health.name() == name);
        known.unwrap_or(Self::Suspect)
    }

    /// Whether the member responds.
    pub const fn is_up(self) -> bool {
        !matches!(self, Self::Unreachable | Self::Dead)
    }
}

/// What is known about one member.
#[derive(Clone, Debug, Default)]
pub struct Symptoms<'a> {
    /// The member's id.
    pub id: &'a str,
    /// The leader has marked it dead.
    pub is_dead: bool,
    /// Its disk ends no writes.
    pub is_disk_hung: bool,
    /// Its disk is full.
    pub is_disk_full: bool,
    /// It cannot serve some of its partitions.
    pub has_failed_partitions: bool,
    /// The peers that it routes around, each with its [reason](Suspicion::reason).
    pub suspects: Vec<(&'a str, &'a str)>,
}

/// The health of each member, in their order.
pub fn judge(members: &[Symptoms<'_>]) -> Vec<Health> {
    let mut reports = BTreeMap::<&str, Vec<(&str, &str)>>::new();
    for observer in members {
        for (suspect, reason) in &observer.suspects {
            let about_suspect = reports.entry(suspect).or_default();
            about_suspect.push((observer.id, reason));
        }
    }
    let about = |id: &str| reports.get(id).map_or(&[][..], Vec::as_slice);

    let judge_one = |member: &Symptoms<'_>| {
        // A node that is cut off suspects all its peers. It is outvoted, since more nodes suspect
        // it than them.
        let all = about(member.id);
        let credible = all
            .iter()
            .filter(|(observer, _)| about(observer).len() <= all.len());

        health_of(member, &Vec::from_iter(credible.map(|(_, reason)| *reason)))
    };
    members.iter().map(judge_one).collect()
}

fn health_of(member: &Symptoms<'_>, reasons: &[&str]) -> Health {
    if member.is_dead {
        Health::Dead
    } else if reasons.iter().copied().any(Suspicion::means_no_response) {
        Health::Unreachable
    } else if member.is_disk_hung {
        Health::Hung
    } else if member.is_disk_full {
        Health::Full
    } else if member.has_failed_partitions {
        Health::Degraded
    } else if !reasons.is_empty() {
        Health::Suspect
    } else {
        Health::Well
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The health of n1 to n3. In each report, the first node suspects the second.
    fn of_three(reports: &[(usize, usize, Suspicion)]) -> Vec<Health> {
        let ids = ["n1", "n2", "n3"];
        let mut members = ids.map(|id| Symptoms {
            id,
            ..Symptoms::default()
        });

        for (observer, suspect, cause) in reports {
            let report = (ids[suspect - 1], cause.reason());
            members[observer - 1].suspects.push(report);
        }
        judge(&members)
    }

    #[test]
    fn a_node_that_is_left_alone_finds_its_peers_unreachable() {
        let judged = of_three(&[(1, 2, Suspicion::Unreachable), (1, 3, Suspicion::Silent)]);

        assert_eq!(
            judged,
            [Health::Well, Health::Unreachable, Health::Unreachable]
        );
    }

    #[test]
    fn a_node_that_is_cut_off_is_outvoted() {
        let cuts = [(1, 3), (2, 3), (3, 1), (3, 2)];
        let judged = of_three(&cuts.map(|(from, to)| (from, to, Suspicion::Silent)));

        assert_eq!(judged, [Health::Well, Health::Well, Health::Unreachable]);
    }

    #[test]
    fn a_health_that_is_unknown_here_is_not_taken_for_well() {
        assert_eq!(Health::from_name("of_the_future"), Health::Suspect);
    }
}
