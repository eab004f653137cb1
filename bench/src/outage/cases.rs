//! The cases: what goes wrong, with which node, and how long a job may then wait.

use super::name;
use super::workloads::Workload;
use std::fmt;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Fault {
    /// The victim gets SIGTERM
    Stopped,
    /// The victim gets SIGKILL
    Killed,
    /// All packets to and from the victim are dropped
    Cable,
    /// The victim loses the other nodes, while clients still reach it
    CutOff,
    /// The victim gets SIGSTOP
    Paused,
    /// The victim's file system is frozen
    HungDisk,
    /// Another file takes all the room on the victim's file system
    FullDisk,
    /// Packets to the victim's port are dropped, while its own calls work
    Firewall,
    /// Packets from the clients' node to the victim are dropped
    OneWay,
    /// The victim and a follower get SIGKILL
    TwoDown,
    /// False alarm: nothing happens
    Healthy,
    /// False alarm: the victim is paused for 3 s
    ShortPause,
    /// False alarm: the victim's file system is frozen for 1.5 s
    DiskStall,
    /// False alarm: other producers send the victim all they can
    FullLoad,
    /// False alarm: the links of nodes and direct clients have a round trip of 150 ms, and lose 1 %
    SlowLink,
}

impl Fault {
    pub(super) fn is_false_alarm(self) -> bool {
        matches!(
            self,
            Self::Healthy | Self::ShortPause | Self::DiskStall | Self::FullLoad | Self::SlowLink
        )
    }

    pub(super) fn is_of_disk(self) -> bool {
        matches!(self, Self::HungDisk | Self::FullDisk | Self::DiskStall)
    }

    pub(super) fn length(self, asked: Duration) -> Duration {
        match self {
            Self::ShortPause => Duration::from_secs(3),
            Self::DiskStall => Duration::from_millis(1_500),
            _ => asked,
        }
    }

    /// How long a new job may wait. A node needs a second to notice what its own disk does.
    pub(super) fn target(self) -> Duration {
        Duration::from_secs(if self.is_of_disk() { 3 } else { 2 })
    }

    /// For so long after its first job for the victim, a producer may send it more. It notices
    /// silence by itself, in 0.8 s. Of a stalled disk or lost peers it hears from the victim, which
    /// needs up to 2 s.
    pub(super) fn time_to_notice(self) -> Duration {
        match self {
            Self::HungDisk | Self::CutOff => Duration::from_millis(2_500),
            _ => Duration::from_secs(1),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Route {
    /// Clients reach only one healthy node; for all cases but cut-off
    Proxy,
    /// Clients know all nodes, and name the victim first; for cable, cut-off, paused, hung-disk,
    /// healthy, short-pause and slow-link
    Direct,
}

impl Route {
    fn has(self, fault: Fault) -> bool {
        match fault {
            Fault::CutOff => self == Self::Direct,
            Fault::Cable | Fault::Paused | Fault::HungDisk => true,
            Fault::Healthy | Fault::ShortPause | Fault::SlowLink => true,
            _ => self == Self::Proxy,
        }
    }

    pub(super) fn workloads(self) -> &'static [Workload] {
        match self {
            Self::Proxy => &[Workload::Keyed],
            Self::Direct => &Workload::STEADY,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Role {
    Leader,
    Follower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Case {
    pub(super) route: Route,
    pub(super) fault: Fault,
    /// The victim's, if the fault has one.
    pub(super) role: Option<Role>,
}

impl Case {
    pub(super) fn combine(route: Route, faults: &[Fault], roles: &[Role]) -> Vec<Self> {
        let mut cases = Vec::new();
        for &fault in faults.iter().filter(|&&fault| route.has(fault)) {
            if matches!(fault, Fault::Healthy | Fault::SlowLink) {
                cases.push(Self {
                    route,
                    fault,
                    role: None,
                });
            } else {
                let roles = roles.iter().copied().map(Some);
                cases.extend(roles.map(|role| Self { route, fault, role }));
            }
        }
        cases
    }

    /// Clients call a follower where they can, since the leader hears of no fault between two
    /// followers.
    pub(super) fn hosts(self, leader: usize) -> Hosts {
        let first = (leader + 1) % 3;
        let second = (leader + 2) % 3;
        let [victim, healthy, third] = match (self.role, self.fault) {
            (Some(Role::Leader), _) => [leader, first, second],
            (_, Fault::TwoDown) => [first, leader, second],
            _ => [first, second, leader],
        };
        Hosts {
            victim,
            healthy,
            third,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.route == Route::Direct {
            f.write_str("direct, ")?;
        }
        match self.role {
            Some(role) => write!(f, "{}, {}", name(&self.fault), name(&role)),
            None => f.write_str(&name(&self.fault)),
        }
    }
}

/// The index of each node in the cluster and in the network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hosts {
    pub(super) victim: usize,
    /// The node that the clients call, or name second on the direct route.
    pub(super) healthy: usize,
    pub(super) third: usize,
}
