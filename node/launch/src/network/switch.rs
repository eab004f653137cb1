//! Carries packets between TUN devices, with one thread for each sending host.
//!
//! Invariants: packets of one direction keep their order; no packet arrives early; every queue has
//! a bound.

use nix::libc;
use nix::poll::{PollFd, PollFlags, ppoll};
use rand::prelude::*;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read, Result, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The header that describes a packet's offloads. It is passed on as it is.
const OFFLOAD_HEADER_BYTES: usize = 10;
const PACKET_MAX_BYTES: usize = OFFLOAD_HEADER_BYTES + (64 << 10);
/// A router queues what its link sends in this time, or in two round trips if that is more. TCP
/// needs one round trip to keep the link busy after a loss, and two while it starts.
const QUEUE_MIN: Duration = Duration::from_millis(20);
/// On a slow link that time would not hold TCP's first window and a few of the largest packets.
const QUEUE_MIN_BYTES: usize = 256 << 10;
/// Bounds the memory of one direction: 10 Gbit/s for 200 ms.
const UNDER_WAY_MAX_BYTES: usize = 256 << 20;

/// What a link does to the packets of each direction. The default does nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Shape {
    /// Half of a round trip.
    pub delay: Duration,
    /// Its rate, with IP and TCP headers.
    pub bytes_per_s: Option<u64>,
    /// The share of packets that are lost, from 0 to 1.
    pub loss: f64,
}

impl Shape {
    /// With this round trip, and neither limit nor loss.
    pub fn with_rtt(rtt: Duration) -> Self {
        Self {
            delay: rtt / 2,
            ..Self::default()
        }
    }
}

/// What is wrong with one direction between two hosts.
#[derive(Clone, Copy, Debug)]
pub enum Link {
    /// Packets are dropped without a word, so connections stay half open.
    Cut,
    /// Packets take so much longer.
    Slow(Duration),
    /// No connection can be opened this way.
    NoCalls,
    /// Packets to this TCP port are dropped, also those of open connections. The answers to the
    /// receiver's own calls pass.
    Firewall(u16),
}

#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) between_machines: Shape,
    pub(super) faults: BTreeMap<(usize, usize), Link>,
}

/// The packets under way from one host to another.
struct Direction {
    packets: VecDeque<(Instant, Vec<u8>)>,
    bytes: usize,
    /// When the link will have sent all that is queued.
    idle_at: Instant,
    rng: StdRng,
}

impl Direction {
    fn new(seed: u64) -> Self {
        Self {
            packets: VecDeque::new(),
            bytes: 0,
            idle_at: Instant::now(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// When a packet that is sent `now` arrives, unless it is lost.
    fn arrival(&mut self, shape: Shape, bytes: usize, now: Instant) -> Option<Instant> {
        let is_lost = shape.loss > 0.0 && self.rng.random::<f64>() < shape.loss;
        if is_lost || self.bytes + bytes > UNDER_WAY_MAX_BYTES {
            return None;
        }
        let Some(rate) = shape.bytes_per_s else {
            return Some(now + shape.delay);
        };
        let begins = self.idle_at.max(now);
        let time_for = |bytes: usize| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        if begins - now
            > QUEUE_MIN
                .max(4 * shape.delay)
                .max(time_for(QUEUE_MIN_BYTES))
        {
            return None;
        }
        self.idle_at = begins + time_for(bytes);
        Some(self.idle_at + shape.delay)
    }

    /// Delivers the packets that are due, and returns when the next one is.
    fn deliver(&mut self, mut device: &File, now: Instant) -> Option<Instant> {
        while let Some((_, packet)) = self.packets.pop_front_if(|(due, _)| *due <= now) {
            self.bytes -= packet.len();
            // A host that refuses a packet has lost it.
            let _ = device.write(&packet);
        }
        self.packets.front().map(|(due, _)| *due)
    }
}

/// A real link does not wait for a processor. Where the kernel refuses, delays are only less exact.
fn wake_punctually() {
    let _ = nix::sys::prctl::set_timerslack(1);
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call reads one `sched_param`, which outlives it.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) };
}

#[derive(Debug)]
pub(super) struct Switch {
    /// By host. The last one is the clients'.
    devices: Vec<File>,
    links: Mutex<Links>,
    /// Becomes readable when the switch is to end.
    ended: PipeReader,
}

impl Switch {
    /// It runs until the pipe is closed.
    pub(super) fn start(devices: Vec<File>, seed: u64) -> Result<(Arc<Self>, PipeWriter)> {
        let (ended, running) = std::io::pipe()?;
        let switch = Arc::new(Self {
            devices,
            links: Mutex::default(),
            ended,
        });
        let mut seeds = StdRng::seed_from_u64(seed);
        for from in 0..switch.devices.len() {
            let directions = switch.devices.iter();
            let directions = directions.map(|_| Direction::new(seeds.random())).collect();
            let switch = switch.clone();
            let thread = std::thread::Builder::new().name("switch".into());
            thread.spawn(move || switch.forward(from, directions))?;
        }
        Ok((switch, running))
    }

    pub(super) fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().expect("no holder panics")
    }

    /// The host that an IP packet goes to and the shape of its way, unless it is dropped.
    fn route(&self, from: usize, packet: &[u8]) -> Option<(usize, Shape)> {
        // The last byte of an IPv4 destination.
        let to = usize::from(packet.get(19)?.wrapping_sub(1));
        let clients = self.devices.len() - 1;
        if packet[0] >> 4 != 4 || to > clients {
            return None;
        }
        let links = self.links();
        let mut shape = match from == clients || to == clients {
            true => Shape::default(),
            false => links.between_machines,
        };
        match links.faults.get(&(from, to)) {
            Some(Link::Cut) => return None,
            // The flags of TCP: SYN alone.
            Some(Link::NoCalls) if packet.get(33)? & 0x12 == 0x02 => return None,
            // The destination port of TCP.
            Some(Link::Firewall(port)) if packet.get(22..24)? == port.to_be_bytes() => return None,
            Some(Link::Slow(by)) => shape.delay += *by,
            Some(Link::NoCalls | Link::Firewall(_)) | None => {}
        }
        Some((to, shape))
    }

    fn forward(&self, from: usize, mut directions: Vec<Direction>) {
        wake_punctually();
        let mut buffer = vec![0; PACKET_MAX_BYTES];
        loop {
            let len = (&self.devices[from]).read(&mut buffer).unwrap_or(0);
            let packet = &buffer[..len];
            let now = Instant::now();
            if let Some(ip_packet) = packet.get(OFFLOAD_HEADER_BYTES..)
                && let Some((to, shape)) = self.route(from, ip_packet)
                && let Some(due) = directions[to].arrival(shape, ip_packet.len(), now)
            {
                directions[to].bytes += len;
                directions[to].packets.push_back((due, packet.to_vec()));
            }
            let ways = directions.iter_mut().zip(&self.devices);
            let next = ways.filter_map(|(way, to)| way.deliver(to, now)).min();
            if len == 0 && !self.wait(from, next) {
                return;
            }
        }
    }

    /// Sleeps until the host sends or `until` has come. Returns whether the switch goes on.
    fn wait(&self, from: usize, until: Option<Instant>) -> bool {
        let mut fds = [self.devices[from].as_fd(), self.ended.as_fd()]
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let left = until.map(|until| until.saturating_duration_since(Instant::now()).into());
        // An interrupted wait is repeated by the caller.
        let _ = ppoll(&mut fds, left, None);
        let is_broken = |events: PollFlags| events.intersects(!PollFlags::POLLIN);
        !fds.iter().filter_map(PollFd::revents).any(is_broken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ms after which each of a burst of packets of 50,000 bytes arrives.
    fn burst(shape: Shape, seed: u64) -> Vec<Option<u128>> {
        let mut direction = Direction::new(seed);
        let now = Instant::now();
        let arrivals = (0..1_000).map(|_| direction.arrival(shape, 50_000, now));
        arrivals.map(|at| Some((at? - now).as_millis())).collect()
    }

    #[test]
    fn a_burst_leaves_at_the_rate_until_the_queue_is_full() {
        let shape = Shape {
            bytes_per_s: Some(50_000_000),
            ..Shape::with_rtt(Duration::from_millis(20))
        };
        let arrived = burst(shape, 1).into_iter().flatten();
        assert_eq!(Vec::from_iter(arrived), Vec::from_iter(11..=51));
    }

    #[test]
    fn the_seed_decides_which_packets_are_lost() {
        let shape = Shape {
            loss: 0.1,
            ..Shape::default()
        };
        let arrived = burst(shape, 1).iter().flatten().count();
        assert!((870..930).contains(&arrived), "{arrived}");
        assert_eq!(burst(shape, 1), burst(shape, 1));
        assert_ne!(burst(shape, 1), burst(shape, 2));
    }
}
