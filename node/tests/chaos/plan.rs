//! Which fault meets whom at which step. A seed decides all of it; only the timing is the
//! machine's.

use crate::damage::Part;
use crate::setup::{Options, SCRUB_EVERY_MS};
use narad_launch::network::Shape;
use rand::prelude::*;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    Kill,
    Pause,
    /// The step fails, or its answer is lost.
    Error,
    /// The step waits while its node goes on.
    Delay,
    /// SIGTERM.
    Stop,
    /// Killed again and again while it starts.
    Storm,
    Power,
    /// Every machine loses power at once.
    Blackout,
    /// From all other nodes; clients still reach it.
    Cut,
    CutIn,
    CutOut,
    /// From the other side of the move only.
    CutPair,
    CutClients,
    SlowLinks,
    SlowDisk,
    FullDisk,
    WriteErrors,
    DeadDisk,
    Clock,
    Flip(Part),
    /// An empty disk under its id answers at its address.
    Wiped,
    /// An empty disk under a new id joins at its address.
    Renamed,
    /// Another cluster with the same ids is founded at its address.
    Stranger,
    /// It and the next machine have each other's address.
    Swapped,
    /// It comes back as a restored copy.
    Restored,
    /// Its ingress WALs go back in time, and nobody tells it.
    Rewound,
}

/// Each step meets these on its own side first.
pub(crate) const BASIC: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Error, Fault::Delay];

pub(crate) const FAULTS: [Fault; 31] = {
    use Fault::*;
    [
        Kill,
        Pause,
        Error,
        Delay,
        Stop,
        Storm,
        Power,
        Blackout,
        Cut,
        CutIn,
        CutOut,
        CutPair,
        CutClients,
        SlowLinks,
        SlowDisk,
        FullDisk,
        WriteErrors,
        DeadDisk,
        Clock,
        Flip(Part::Sealed),
        Flip(Part::Active),
        Flip(Part::Wal),
        Flip(Part::RaftLog),
        Flip(Part::Vote),
        Flip(Part::Snapshot),
        Wiped,
        Renamed,
        Stranger,
        Swapped,
        Restored,
        Rewound,
    ]
};

impl Fault {
    pub(crate) fn damages_raft(self) -> bool {
        matches!(
            self,
            Self::Flip(Part::RaftLog | Part::Vote | Part::Snapshot)
        )
    }

    /// Two voters without their logs may be a lost quorum, and an address has room for one
    /// stand-in.
    fn comes_once(self) -> bool {
        use Fault::*;
        self.damages_raft()
            || matches!(
                self,
                Wiped | Renamed | Stranger | Swapped | Restored | Rewound
            )
    }

    /// A disk that only refuses writes breaks none. If it ends the process, the machine notes that.
    pub(crate) fn breaks_connections(self) -> bool {
        use Fault::*;
        !matches!(self, Error | Delay | Stop | Clock | FullDisk | WriteErrors)
    }

    pub(crate) fn needs_step(self) -> bool {
        matches!(self, Self::Error | Self::Delay)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Role {
    Source,
    Target,
    Leader,
    Other,
}

pub(crate) const ROLES: [Role; 4] = [Role::Source, Role::Target, Role::Leader, Role::Other];

/// The node's failpoints.
pub(crate) const STEPS: [&str; 33] = [
    "check_local",
    "open_staging",
    "open_source",
    "check_prefixes",
    "discard",
    "pass",
    "refresh",
    "prepare",
    "begin",
    "freeze",
    "drain",
    "finish",
    "install",
    "flip",
    "force",
    "cancel",
    "barrier",
    "roll_back",
    "serve",
    "close",
    "source_open",
    "source_check",
    "source_recheck",
    "source_refresh",
    "source_freeze",
    "source_renew",
    "source_handover",
    "source_close",
    "source_salvage",
    "source_confirm",
    "source_ask",
    "source_delete",
    "source_report",
];

/// Stands for the step of a fault that was aimed at none.
pub(crate) const ANY_TIME: &str = "any_time";

pub(crate) fn side(step: &str) -> Role {
    if step.starts_with("source_") {
        Role::Source
    } else {
        Role::Target
    }
}

/// What leads a move off its usual path.
#[derive(Clone, Copy)]
pub(crate) enum Nudge {
    Fail,
    WaitMs(u64),
    Append,
    Inject(Fault, Role),
    Restart(Role),
}

/// What has to happen at earlier steps for a move to come to this one.
pub(crate) fn detour(step: &str) -> &'static [(&'static str, Nudge)] {
    const DECAY: Nudge = Nudge::Inject(Fault::Flip(Part::Sealed), Role::Source);
    const DEATH: Nudge = Nudge::Inject(Fault::Kill, Role::Source);
    match step {
        "check_prefixes" | "source_check" => &[("begin", Nudge::Restart(Role::Target))],
        "discard" => &[
            ("prepare", DECAY),
            ("begin", Nudge::WaitMs(SCRUB_EVERY_MS + 1_000)),
        ],
        "source_recheck" => &[("pass", DECAY)],
        "drain" => &[("begin", Nudge::Append)],
        "source_renew" => &[
            ("begin", Nudge::Append),
            ("drain", Nudge::Inject(Fault::SlowLinks, Role::Source)),
        ],
        "cancel" => &[("freeze", Nudge::Fail)],
        "barrier" => &[("flip", Nudge::Fail)],
        // Longer than a freeze lasts without progress.
        "roll_back" => &[("flip", Nudge::WaitMs(3_000))],
        "force" => &[("refresh", DEATH)],
        "source_salvage" => &[
            ("pass", Nudge::Append),
            ("refresh", DEATH),
            ("serve", Nudge::Restart(Role::Source)),
        ],
        _ => &[],
    }
}

/// Faults that begin together, last a while, and are healed together.
#[derive(Debug)]
pub(crate) struct Episode {
    pub(crate) step: &'static str,
    /// So long after the step has begun; 0: before it.
    pub(crate) after_ms: u64,
    pub(crate) faults: Vec<(Fault, Role)>,
    pub(crate) for_ms: u64,
}

/// Half of the rounds have a child, a retention or users, and a quarter an old node if its program
/// is there, or all with `is_always_old`. SQS is in every round that allows it.
pub(crate) fn options(seed: u64, old_program: Option<String>, is_always_old: bool) -> Options {
    // Not the numbers that the episodes get.
    let rng = &mut StdRng::seed_from_u64(!seed);
    let child = rng.random();
    let retention = rng.random();
    let users: bool = rng.random();
    let is_old = rng.random_ratio(1, 4) || is_always_old;
    let old_program = old_program.filter(|_| is_old);
    Options {
        is_light: false,
        child,
        retention,
        users,
        upkeep: true,
        sqs: !users,
        old_program,
    }
}

/// Episodes of a round. Every other one is the next of step x basic fault, so eight seeds in a row
/// have them all.
pub(crate) fn round(seed: u64) -> Vec<Episode> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut episodes = Vec::new();
    for (nth, step) in STEPS
        .into_iter()
        .skip((seed % 2) as usize)
        .step_by(2)
        .enumerate()
    {
        let fault = BASIC[(nth + (seed / 2 % 4) as usize) % 4];
        episodes.push(Episode {
            step,
            after_ms: 0,
            faults: vec![(fault, side(step))],
            for_ms: length_ms(rng),
        });
        episodes.push(random(rng));
    }
    episodes
}

/// Episodes in a row that share a spell, or have none.
pub(crate) const SPELL_EPISODES: usize = 4;

/// Half of the time, a delay and a loss for all links between nodes. The short timeouts of these
/// nodes allow 50 ms.
pub(crate) fn spell(rng: &mut StdRng) -> Option<Shape> {
    let rtt = Duration::from_millis(*[2, 20, 50].choose(rng)?);
    let loss = *[0.0, 0.001, 0.01].choose(rng)?;
    rng.random::<bool>().then(|| Shape {
        loss,
        ..Shape::with_rtt(rtt)
    })
}

/// Mostly short; else beyond a freeze, a lease and a death, or beyond a forced promotion.
fn length_ms(rng: &mut StdRng) -> u64 {
    match rng.random_range(0..20) {
        0 => 14_000,
        1..7 => rng.random_range(2_000..6_000),
        _ => rng.random_range(100..2_000),
    }
}

fn random(rng: &mut StdRng) -> Episode {
    let step = if rng.random_ratio(1, 8) {
        ANY_TIME
    } else {
        STEPS.choose(rng).unwrap()
    };
    let mut faults: Vec<(Fault, Role)> = Vec::new();
    let count = rng.random_range(1..=4);
    while faults.len() < count {
        let fault = *FAULTS.choose(rng).unwrap();
        let second = fault.comes_once() && faults.iter().any(|(other, _)| other.comes_once());
        if !second && !fault.needs_step() {
            faults.push((fault, *ROLES.choose(rng).unwrap()));
        }
    }
    Episode {
        step,
        after_ms: if rng.random() {
            0
        } else {
            rng.random_range(1..8)
        },
        faults,
        for_ms: length_ms(rng),
    }
}
