//! The cases of `costs` that show whether one event visits everything of a kind, such as topics.
//!
//! Invariants: the sides of a case run at the same time, each on nodes of its own. Processor time
//! is measured in rounds. A count is taken once over a long time, since a median would hide what
//! happens only now and then.

mod calls;
mod consumers;
mod dead_owner;
mod side;
mod sockets;
mod traffic;
mod written;

use super::{CostsArgs, Figures};
use crate::error::RigError;
use crate::report::bars::Bar;
use crate::stop::Stop;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

#[derive(Clone, Copy)]
pub(super) enum ScaleCase {
    DeadOwner,
    WaitedTopics,
    Calls,
    Members,
    QuietTopics,
}

/// What a case came to.
pub(super) struct Findings {
    /// The rounds of each side, under its name.
    pub(super) sides: Vec<(String, Vec<Figures>)>,
    pub(super) bars: Vec<Bar>,
}

impl ScaleCase {
    pub(super) const ALL: [Self; 5] = [
        Self::DeadOwner,
        Self::WaitedTopics,
        Self::Calls,
        Self::Members,
        Self::QuietTopics,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::DeadOwner => "scale, dead owner",
            Self::WaitedTopics => "scale, waited topics",
            Self::Calls => "scale, calls",
            Self::Members => "scale, members",
            Self::QuietTopics => "scale, quiet topics",
        }
    }

    pub(super) async fn measure(self, args: &CostsArgs, stop: &Stop) -> Result<Findings, RigError> {
        eprintln!("costs: {}", self.name());
        raise_open_file_limit();

        let mut findings = match self {
            Self::DeadOwner => dead_owner::measure(args, stop).await?,
            Self::WaitedTopics => traffic::waited_topics(&args.cluster, stop).await?,
            Self::Calls => calls::measure(args, stop).await?,
            Self::Members => traffic::members(&args.cluster, stop).await?,
            Self::QuietTopics => written::measure(&args.cluster, stop).await?,
        };

        for (side, _) in &mut findings.sides {
            *side = format!("{}, {side}", self.name());
        }
        Ok(findings)
    }
}

/// Each waiting consumer has a connection, and the usual limit is 1,024. If it stays, connecting
/// fails with the reason.
fn raise_open_file_limit() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}
