//! The cases of `costs`, and their bars.

use crate::peers::jobs::Protocol;
use crate::report::bars::Bound;
use narad_core::plural::count_with_noun;

/// The default on a machine with 16 cores.
const LARGE: u32 = 15;
/// The default of a topic on a small cluster.
const PARTITIONS: u32 = 3;
/// Enough that each of four shards is likely to have some.
const MANY_PARTITIONS: u32 = 16;
const PROTOCOLS: [Protocol; 2] = [Protocol::Rpc, Protocol::Http];
/// The waiting workers of the idle nodes, in the two cases that are compared.
const IDLE_WORKERS: [usize; 2] = [36, 360];

pub(super) const JOBS_PER_S: &str = "jobs_per_s";
pub(super) const NODE_CPU: &str = "node_cpu_us";
pub(super) const MESSAGES: &str = "node_messages";
pub(super) const PACKETS: &str = "packets_per_s";
pub(super) const JOB_ARRIVES: &str = "job_arrives_ms";
pub(super) const BURST_ARRIVES: &str = "burst_arrives_ms";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Each worker produces a job and takes one, as fast as it can.
    Busy,
    /// The same, at a part of the rate that one shard reaches.
    Paced,
    /// One worker does that alone.
    OneWorker,
    /// Workers wait, and one producer sends a job when the last has arrived.
    Waiting,
    /// So many workers wait at many nodes, and no job comes.
    IdleNodes(usize),
}

#[derive(Clone)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) work: Work,
    pub(super) protocol: Protocol,
    pub(super) partitions: u32,
    pub(super) shards: u32,
    pub(super) moves_connections: bool,
    pub(super) is_baseline: bool,
}

impl Case {
    fn new(work: Work, protocol: Protocol, partitions: u32, shards: u32) -> Self {
        let of_topic = count_with_noun(partitions, "partition", "partitions");
        let start = match work {
            Work::Busy if partitions == MANY_PARTITIONS => String::new(),
            Work::Busy => format!("busy, {of_topic}, "),
            Work::Paced => format!("paced, {of_topic}, "),
            Work::OneWorker => "one worker, ".into(),
            Work::Waiting => "waiting, ".into(),
            Work::IdleNodes(workers) => format!("idle nodes, {workers} workers, "),
        };
        let by = protocol.name();
        let of_node = count_with_noun(shards, "shard", "shards");
        Self {
            name: format!("{start}{by}, {of_node}"),
            work,
            protocol,
            partitions,
            shards,
            moves_connections: true,
            is_baseline: false,
        }
    }

    /// Two shards, so that a node's workers share their polls across shards.
    fn idle(workers: usize, protocol: Protocol) -> Self {
        Self::new(Work::IdleNodes(workers), protocol, 12, 2)
    }

    fn without_moves(mut self) -> Self {
        self.name += ", no moves";
        self.moves_connections = false;
        self
    }

    /// The same case for the baseline's program, which may not know every setting.
    pub(super) fn at_baseline(mut self) -> Option<Self> {
        self.name += ", baseline";
        self.is_baseline = true;
        self.moves_connections.then_some(self)
    }
}

pub(super) fn all() -> Vec<Case> {
    use {Protocol::*, Work::*};
    let spread = [(Rpc, 1), (Rpc, 2), (Rpc, 4), (Http, 1)];
    let spread = spread.map(|(by, shards)| Case::new(Busy, by, MANY_PARTITIONS, shards));
    let mut cases = spread.to_vec();
    for by in PROTOCOLS {
        for (work, partitions) in [(Busy, 1), (Busy, 3), (Paced, 1), (Paced, 3), (OneWorker, 3)] {
            cases.extend([1, LARGE].map(|shards| Case::new(work, by, partitions, shards)));
        }
        cases.extend(
            [1, LARGE, 2 * LARGE + 1].map(|shards| Case::new(Waiting, by, PARTITIONS, shards)),
        );
    }
    cases.extend([1, LARGE].map(|shards| Case::new(Paced, Tls, PARTITIONS, shards)));
    cases.extend(
        [Paced, OneWorker, Waiting]
            .map(|work| Case::new(work, Rpc, PARTITIONS, LARGE).without_moves()),
    );
    for by in PROTOCOLS {
        cases.extend(IDLE_WORKERS.map(|workers| Case::idle(workers, by)));
    }
    cases
}

/// A bar: a figure of one case, or its ratio to that of another.
pub(super) struct Rule {
    pub(super) name: String,
    pub(super) figure: &'static str,
    pub(super) case: String,
    pub(super) over: Option<String>,
    pub(super) bound: Bound,
}

impl Rule {
    fn alone(figure: &'static str, case: Case, bound: Bound) -> Self {
        Self {
            name: format!("{figure}: {}", case.name),
            figure,
            case: case.name,
            over: None,
            bound,
        }
    }

    fn over(mut self, label: &str, other: Option<Case>) -> Self {
        self.name += &format!(" / {label}");
        self.over = other.map(|case| case.name);
        self
    }

    fn over_one_shard(figure: &'static str, case: Case, bound: Bound) -> Self {
        let single_shard = Case::new(case.work, case.protocol, case.partitions, 1);
        Self::alone(figure, case, bound).over("1 shard", Some(single_shard))
    }

    fn over_baseline(figure: &'static str, case: Case, bound: Bound) -> Self {
        Self::alone(figure, case.clone(), bound).over("baseline", case.at_baseline())
    }
}

pub(super) fn rules() -> Vec<Rule> {
    use {Bound::*, Protocol::*, Work::*};
    let spread = Case::new(Busy, Rpc, MANY_PARTITIONS, 4);
    let mut rules = vec![Rule {
        name: "the node's CPU a job, 4 shards / 1".into(),
        ..Rule::over_one_shard(NODE_CPU, spread, None)
    }];
    for by in [Rpc, Http, Tls] {
        let large = |work, partitions| Case::new(work, by, partitions, LARGE);
        let [few, many] = IDLE_WORKERS.map(|workers| Case::idle(workers, by));
        rules.extend([
            Rule::alone(MESSAGES, large(Waiting, PARTITIONS), AtMost(4.0)),
            Rule::alone(
                MESSAGES,
                Case::new(Waiting, by, PARTITIONS, 2 * LARGE + 1),
                AtMost(4.0),
            ),
            Rule::over_one_shard(NODE_CPU, large(Paced, 1), AtMost(1.3)),
            Rule::over_one_shard(NODE_CPU, large(Paced, PARTITIONS), AtMost(2.0)),
            Rule::over_one_shard(NODE_CPU, large(Busy, 1), None),
            Rule::over_one_shard(NODE_CPU, large(Busy, PARTITIONS), None),
            Rule::over_one_shard(JOBS_PER_S, large(OneWorker, PARTITIONS), AtLeast(0.9)),
            Rule::alone(PACKETS, many.clone(), AtMost(1.5)).over("36 workers", Some(few)),
            // Two equal sides differ by a tenth.
            Rule::over_baseline(JOB_ARRIVES, many.clone(), AtMost(1.1)),
            Rule::over_baseline(BURST_ARRIVES, many, AtMost(1.1)),
            Rule::over_baseline(JOBS_PER_S, Case::new(Busy, by, PARTITIONS, 1), AtLeast(0.9)),
            Rule::over_baseline(
                JOBS_PER_S,
                Case::new(OneWorker, by, PARTITIONS, 1),
                AtLeast(0.9),
            ),
        ]);
    }
    rules
}
