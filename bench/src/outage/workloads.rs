//! The kinds of client that a case runs.

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Language {
    Rust,
    Python,
    Nodejs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// Jobs with keys and without ids.
    Keyed,
    /// Jobs without keys and with automatic ids.
    Ids,
    /// A worker that has had nothing to do when the fault begins.
    Idle,
    /// A worker with long jobs, which owes extensions and acks to all nodes.
    Busy,
    /// One job among the keyed ones, from a process that has made no call before.
    First,
}

impl Workload {
    /// Those with a topic of their own.
    pub(super) const STEADY: [Self; 4] = [Self::Keyed, Self::Ids, Self::Idle, Self::Busy];
}
