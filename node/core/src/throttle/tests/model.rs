//! A cluster of disks, moves and real throttles, in steps of 100 ms.
//!
//! Each node's windows have their own phase, and invitations take a step to arrive. Moves share the
//! nodes fairly. In every step the model also works out what the same moves would get without any
//! throttle.

use super::*;
use alloc::{format, vec};

const STEP_MS: u64 = 100;

#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    pub(super) member_bytes_per_s: f64,
    members: f64,
    /// Each request costs as much as this many more bytes would.
    pub(super) overhead_bytes: f64,
}

impl Disk {
    pub(super) fn single(mib_per_s: u64, overhead_kib: u64) -> Self {
        Self {
            member_bytes_per_s: (mib_per_s * MIB) as f64,
            members: 1.0,
            overhead_bytes: (overhead_kib * KIB) as f64,
        }
    }

    /// An array that serves so many requests side by side.
    pub(super) fn array(members: u64, mib_per_s: u64) -> Self {
        Self {
            members: members as f64,
            ..Self::single(mib_per_s / members, 32)
        }
    }

    /// The speed under the setting `unlimited`. Its queue settles at four requests for each busy
    /// member, which is three for each member and one more.
    fn unlimited_bytes_per_s(self) -> f64 {
        let requests = 3 * self.members as u64 + 1;
        self.bytes_per_s((requests * MIB).min(COPY_IN_FLIGHT_MAX_BYTES))
    }

    fn bytes_per_s(self, in_flight_bytes: u64) -> f64 {
        let request_bytes = in_flight_bytes.min(MIB) as f64;
        let requests = in_flight_bytes.div_ceil(MIB) as f64;

        // Requests meet at random, so some wait for a member while others idle.
        let busy_members = self.members * requests / (self.members + requests - 1.0);
        let efficiency = request_bytes / (request_bytes + self.overhead_bytes);
        self.member_bytes_per_s * busy_members * efficiency
    }
}

pub(super) struct Node {
    id: NodeId,
    pub(super) throttle: AdaptiveCopyThrottle,
    pub(super) disk: Disk,
    /// Its answers to invitations are lost, and so are the invitations.
    pub(super) is_deaf: bool,
    pub(super) has_clients: bool,
    /// The clients' p99 at a copy rate in MiB/s. It is 1 ms without copies.
    pub(super) p99_us: fn(u64) -> u64,
    /// What is left of the speed at a low priority.
    pub(super) low_priority_factor: f64,
    /// The part of a request's time that is spent outside the disk queue.
    pub(super) unseen_share: f64,
    pub(super) window: ThrottleWindowStats,
}

impl Node {
    pub(super) fn limits(&self) -> CopyThrottleLimits {
        self.throttle.limits()
    }

    fn capacity(&self, limits: CopyThrottleLimits) -> f64 {
        let mut bytes_per_s = self.disk.bytes_per_s(limits.in_flight_max_bytes);
        if limits.low_priority {
            bytes_per_s *= self.low_priority_factor;
        }
        bytes_per_s.min(limits.bytes_per_s.unwrap_or(u64::MAX) as f64)
    }

    fn count(&mut self, bytes_per_s: f64, in_flight_bytes: u64) {
        let bytes = bytes_per_s as u64 * STEP_MS / 1_000;
        let window = &mut self.window;
        window.elapsed_ms += STEP_MS;
        window.copied_bytes += bytes;

        if self.has_clients {
            let p99_us = match bytes_per_s as u64 / MIB {
                0 | 1 => 1_000,
                mib_per_s => (self.p99_us)(mib_per_s),
            };
            window.samples += LATENCY_SAMPLES_MIN;
            window.p99_us = window.p99_us.max(p99_us);
        }

        let full = bytes_per_s / self.disk.bytes_per_s(in_flight_bytes) * (1.0 - self.unseen_share);
        window.disk = window.disk.plus(DiskWork {
            bytes,
            request_us: (full * 1e3) as u64 * STEP_MS * in_flight_bytes.div_ceil(MIB),
            fastest_bytes_per_s: self.disk.bytes_per_s(in_flight_bytes.min(MIB)) as u64,
        });
    }

    fn is_window_over(&self) -> bool {
        let window = &self.window;
        let is_early = (self.throttle).should_end_window_early(window.samples, window.copied_bytes)
            || (self.throttle).should_end_probe_window(window.elapsed_ms, window.copied_bytes);
        window.elapsed_ms >= THROTTLE_WINDOW_MS || is_early
    }
}

pub(super) struct Move {
    pub(super) ends: [usize; 2],
    pub(super) left_bytes: f64,
}

/// What some time came to. All but the bytes concern node 0.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    copied_bytes: f64,
    unthrottled_bytes: f64,
    pub(super) steps: u64,
    /// Steps in which copies yielded to nobody.
    pub(super) lifted_steps: u64,
    pub(super) low_priority_steps: u64,
    /// Steps in which copies yielded, with more than the shortest queue.
    pub(super) longer_queue_steps: u64,
    pub(super) longest_queue_bytes: u64,
}

impl Outcome {
    pub(super) fn share(&self) -> f64 {
        self.copied_bytes / self.unthrottled_bytes
    }

    fn count(&mut self, limits: CopyThrottleLimits) {
        self.steps += 1;
        self.low_priority_steps += u64::from(limits.low_priority);

        if limits.yields_to_clients {
            let queue_bytes = limits.in_flight_max_bytes;
            self.longer_queue_steps += u64::from(queue_bytes > COPY_IN_FLIGHT_MIN_BYTES);
            self.longest_queue_bytes = self.longest_queue_bytes.max(queue_bytes);
        } else {
            self.lifted_steps += 1;
        }
    }
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    pub(super) moves: Vec<Move>,
    /// The most that one move carries, as by its link or its thread.
    pub(super) move_bytes_per_s: f64,
    pub(super) range_bytes: u64,
    invitations: Vec<(usize, NodeId)>,
}

impl Cluster {
    /// Nodes whose clients suffer from any copy.
    pub(super) fn new(disks: &[Disk]) -> Self {
        let node = |(number, disk): (u64, &Disk)| Node {
            id: NodeId(format!("{number}")),
            throttle: AdaptiveCopyThrottle::default(),
            disk: *disk,
            is_deaf: false,
            has_clients: true,
            p99_us: |_| 9_000,
            low_priority_factor: 1.0,
            unseen_share: 0.0,
            window: ThrottleWindowStats {
                elapsed_ms: number * 2 * STEP_MS % THROTTLE_WINDOW_MS,
                ..ThrottleWindowStats::default()
            },
        };

        Self {
            nodes: (0..).zip(disks).map(node).collect(),
            moves: Vec::new(),
            move_bytes_per_s: f64::MAX,
            range_bytes: 256 * MIB,
            invitations: Vec::new(),
        }
    }

    /// Begins a move without end.
    pub(super) fn begin(&mut self, source: usize, target: usize) {
        self.moves.push(Move {
            ends: [source, target],
            left_bytes: f64::INFINITY,
        });
    }

    pub(super) fn set(&mut self, setting: ThrottleSetting) {
        for node in &mut self.nodes {
            node.throttle.set(setting);
        }
    }

    pub(super) fn run(&mut self, seconds: u64) -> Outcome {
        self.run_with(seconds, |_| {})
    }

    /// Runs for some time, and lets the caller change the cluster before each step.
    pub(super) fn run_with(&mut self, seconds: u64, mut change: impl FnMut(&mut Self)) -> Outcome {
        let mut outcome = Outcome::default();
        for _ in 0..seconds * 1_000 / STEP_MS {
            change(self);
            self.step(&mut outcome);
        }
        outcome
    }

    pub(super) fn step(&mut self, outcome: &mut Outcome) {
        let limits: Vec<_> = self.nodes.iter().map(Node::limits).collect();
        let rates = self.fair_rates(|at| self.nodes[at].capacity(limits[at]));
        let best = self.fair_rates(|at| self.nodes[at].disk.unlimited_bytes_per_s());

        let seconds = STEP_MS as f64 / 1e3;
        outcome.copied_bytes += rates.iter().sum::<f64>() * seconds;
        outcome.unthrottled_bytes += best.iter().sum::<f64>() * seconds;
        outcome.count(limits[0]);

        for (at, node) in self.nodes.iter_mut().enumerate() {
            let moves = self.moves.iter().zip(&rates);
            let own = moves.filter(|(running, _)| running.ends.contains(&at));
            let bytes_per_s = own.map(|(_, rate)| rate).sum();
            node.count(bytes_per_s, limits[at].in_flight_max_bytes);
        }

        for (running, rate) in self.moves.iter_mut().zip(rates) {
            running.left_bytes -= rate * seconds;
        }
        self.moves.retain(|running| running.left_bytes > 0.0);

        self.end_windows();
        self.pass_invitations();
    }

    /// Raises the rates of all moves alike, each until one of its nodes has nothing left.
    fn fair_rates(&self, capacity: impl Fn(usize) -> f64) -> Vec<f64> {
        let mut left: Vec<f64> = (0..self.nodes.len()).map(capacity).collect();
        let mut rates = vec![0.0; self.moves.len()];
        let mut open: Vec<usize> = (0..self.moves.len()).collect();

        while !open.is_empty() {
            let share_of = |node: usize| {
                let users = open.iter().filter(|m| self.moves[**m].ends.contains(&node));
                left[node] / users.count() as f64
            };
            let rate_of = |number: usize| {
                let [source, target] = self.moves[number].ends.map(share_of);
                source.min(target).min(self.move_bytes_per_s)
            };
            let candidates = open.iter().map(|number| (*number, rate_of(*number)));
            let (slowest, rate) = candidates.min_by(|a, b| a.1.total_cmp(&b.1)).unwrap();

            rates[slowest] = rate;
            open.retain(|number| *number != slowest);
            for node in self.moves[slowest].ends {
                left[node] -= rate;
            }
        }
        rates
    }

    pub(super) fn pattern(&self, at: usize) -> MovePattern {
        let ids = |running: &Move| running.ends.map(|node| &self.nodes[node].id).into();
        let moves: Vec<_> = self.moves.iter().map(ids).collect();
        MovePattern::among(&moves, &self.nodes[at].id)
    }

    fn end_windows(&mut self) {
        for at in 0..self.nodes.len() {
            if !self.nodes[at].is_window_over() {
                continue;
            }

            let moves = self.pattern(at);
            let node = &mut self.nodes[at];
            let mut window = core::mem::take(&mut node.window);
            window.longest_range_bytes = self.range_bytes;
            node.throttle.end_window(&window, moves);
        }
    }

    fn pass_invitations(&mut self) {
        for (from, to) in core::mem::take(&mut self.invitations) {
            let at: usize = to.0.parse().unwrap();
            let moves = self.pattern(at);
            let peer = &mut self.nodes[at];
            if peer.is_deaf {
                continue;
            }
            let answer = match peer.throttle.join_probe(moves) {
                true => ProbeAnswer::Joined,
                false => ProbeAnswer::Declined,
            };
            self.nodes[from].throttle.record_answer(to, answer);
        }

        for (at, node) in self.nodes.iter_mut().enumerate() {
            if let Some(peers) = node.throttle.take_invitations() {
                node.window = ThrottleWindowStats::default();
                let invitations = peers.into_iter().map(|peer| (at, peer));
                self.invitations.extend(invitations);
            }
        }
    }
}
