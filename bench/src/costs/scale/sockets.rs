//! What the nodes of a cluster receive from each other, by the kernel's counters of each socket.
//!
//! Invariants: only connections with a node at both ends count, so clients and other clusters on
//! the machine do not.

use crate::error::{RigError, cannot};
use std::collections::BTreeMap;
use std::process::Command;

/// The local and the remote address of a socket.
type Ends = (String, String);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) bytes: u64,
    /// TCP segments with data. On an idle connection, each message is one.
    pub(super) segments: u64,
}

/// The counters at one moment.
pub(super) struct Sockets(BTreeMap<Ends, Received>);

impl Sockets {
    /// The connections between these processes.
    pub(super) fn between(pids: &[u32]) -> Result<Self, RigError> {
        let mut command = Command::new("ss");
        command.args(["-HOtinp", "state", "established"]);

        let output = command.output();
        let output = output.map_err(cannot("run ss", "install iproute2"))?;
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(RigError::Failed(format!("ss has failed: {why}")));
        }

        Ok(Self::parse(&String::from_utf8_lossy(&output.stdout), pids))
    }

    fn parse(listing: &str, pids: &[u32]) -> Self {
        let marks: Vec<_> = pids.iter().map(|pid| format!("pid={pid},")).collect();
        let is_of_node = |line: &&str| marks.iter().any(|mark| line.contains(mark));
        let lines = listing.lines().filter(is_of_node);
        let of_nodes: BTreeMap<_, _> = lines.filter_map(parse_line).collect();

        let mut between = of_nodes.clone();
        between
            .retain(|(local, remote), _| of_nodes.contains_key(&(remote.clone(), local.clone())));
        Self(between)
    }

    /// What has arrived since `before` at the local addresses that are wanted.
    pub(super) fn since(&self, before: &Self, is_wanted: impl Fn(&str) -> bool) -> Received {
        let mut sum = Received::default();
        for (ends, now) in self.0.iter().filter(|((local, _), _)| is_wanted(local)) {
            let earlier = before.0.get(ends).copied().unwrap_or_default();
            sum.bytes += now.bytes.saturating_sub(earlier.bytes);
            sum.segments += now.segments.saturating_sub(earlier.segments);
        }
        sum
    }
}

/// A line begins with the lengths of two queues and both addresses. Counters of 0 are left out.
fn parse_line(line: &str) -> Option<(Ends, Received)> {
    let counter = |name: &str| {
        let mut words = line.split_whitespace();
        words
            .find_map(|word| word.strip_prefix(name)?.parse().ok())
            .unwrap_or(0)
    };
    let received = Received {
        bytes: counter("bytes_received:"),
        segments: counter("data_segs_in:"),
    };

    let mut addresses = line.split_whitespace().skip(2).map(str::to_owned);
    Some(((addresses.next()?, addresses.next()?), received))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_one_node_receives_from_another_counts() {
        let listing = |count: u64| {
            let line = |ends: &str, pid: u32| {
                let counters = format!("bytes_received:{count}00 segs_in:9 data_segs_in:{count}");
                format!("0 0 {ends} users:((\"narad\",pid={pid},fd=3)) {counters}\n")
            };
            let nodes = line("a:1 a:2", 7) + &line("a:2 a:1", 8);
            let client = line("a:1 a:3", 7) + &line("a:3 a:1", 77);
            Sockets::parse(&(nodes + &client), &[7, 8])
        };

        let all = listing(5).since(&listing(2), |_| true);
        assert_eq!((all.bytes, all.segments), (600, 6));

        let of_port = listing(5).since(&listing(2), |local| local == "a:1");
        assert_eq!((of_port.bytes, of_port.segments), (300, 3));
    }
}
