//! The link between the nodes of a run: its options, and what bare TCP gets from it.
//!
//! Invariants: only traffic between nodes crosses it; trips count the round trip that was asked
//! for, so a slow machine never flatters them.

use crate::error::{RigError, cannot};
use crate::report::bars::{Bar, BarReport, Bound};
use crate::units::{parse_bytes, parse_link_rate};
use clap::builder::ArgPredicate::IsPresent;
use narad_launch::network::{Network, Shape};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Below this round trip, syncs and the processor take more of a move than its trips do, so trips
/// have no bound.
const TRIPS_JUDGED_FROM: Duration = Duration::from_millis(20);
/// A node's default timeouts end long before.
const RTT_MAX: Duration = Duration::from_secs(2);
/// The first stream carries what the link sends in this time, or in so many trips, of which TCP's
/// start takes ten.
const PROBE_TIME: Duration = Duration::from_secs(1);
const PROBE_TRIPS: u32 = 30;
const PROBE_MAX_BYTES: u64 = 1 << 30;

/// Arguments.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LinkArgs {
    /// Put a link with this round trip between the nodes, as in 2ms; needs root, /dev/net/tun, ip
    /// and nsenter
    #[arg(long, value_parser = parse_rtt, value_name = "TIME")]
    pub rtt: Option<Duration>,
    /// Rate of that link in each direction, as in 10Gbit/s or 16MiB/s
    #[arg(long, requires = "rtt", default_value = "1Gbit/s", value_parser = parse_link_rate, value_name = "RATE")]
    pub link_rate: u64,
    /// Largest tcp_rmem and tcp_wmem at the ends of that link, as in 64MiB; this machine's own stay
    /// as they are
    #[arg(long, requires = "rtt", value_parser = parse_buffers, value_name = "SIZE")]
    pub tcp_buffers: Option<u64>,
}

fn parse_rtt(text: &str) -> Result<Duration, String> {
    let rtt = humantime::parse_duration(text).ok();
    rtt.filter(|rtt| !rtt.is_zero() && *rtt <= RTT_MAX)
        .ok_or_else(|| "write a time above 0 and up to 2s, such as 200us or 20ms".into())
}

fn parse_buffers(text: &str) -> Result<u64, String> {
    // The kernel begins a connection with 128 KiB, and keeps the limit in 31 bits.
    let bytes = Some(parse_bytes(text)?).filter(|bytes| (128 << 10..=1 << 30).contains(bytes));
    bytes.ok_or_else(|| "write a size from 128KiB to 1GiB".into())
}

/// Gives an option another default when there is a link; `None` leaves it empty.
pub(crate) fn default_with_rtt(value: Option<&'static str>) -> impl Fn(clap::Arg) -> clap::Arg {
    move |arg| arg.default_value_if("rtt", IsPresent, value)
}

/// The error of a link that does not work.
pub(crate) fn cannot_link(error: std::io::Error) -> RigError {
    let advice = "--rtt needs root, /dev/net/tun, ip and nsenter, so run it with sudo and outside a container";
    cannot("put a link between the nodes", advice)(error)
}

/// A link that is up. The thread that opened it reaches only its nodes until it is dropped.
#[derive(Debug)]
pub struct Link {
    pub(crate) network: Arc<Network>,
    pub(crate) rtt: Duration,
    pub(crate) bytes_per_s: u64,
    pub(crate) tcp_buffers: Option<u64>,
    measured_rtt: Duration,
    stream_bytes_per_s: f64,
}

impl LinkArgs {
    /// Connects so many machines and measures their link, if one was asked for.
    pub(crate) fn open(&self, machines: usize) -> Result<Option<Link>, RigError> {
        let link = self.rtt.map(|rtt| self.connect(rtt, machines));
        link.transpose().map_err(cannot_link)
    }

    fn connect(&self, rtt: Duration, machines: usize) -> std::io::Result<Link> {
        let network = Arc::new(Network::try_new(machines, 0)?);
        network.shape(Shape {
            bytes_per_s: Some(self.link_rate),
            ..Shape::with_rtt(rtt)
        });
        if let Some(bytes) = self.tcp_buffers {
            network.try_set_tcp_buffers(bytes)?;
        }
        let probe_bytes = self.link_rate as f64 * PROBE_TIME.max(rtt * PROBE_TRIPS).as_secs_f64();
        let probe_bytes = (probe_bytes as u64).min(PROBE_MAX_BYTES);
        Ok(Link {
            rtt,
            bytes_per_s: self.link_rate,
            tcp_buffers: self.tcp_buffers,
            measured_rtt: network.try_round_trip(0, 1)?,
            stream_bytes_per_s: network.try_stream(0, 1, probe_bytes)?,
            network,
        })
    }
}

impl Link {
    /// The median of these times in ms, and in trips with their bound.
    pub(crate) fn timed(&self, name: &str, times_ms: &[f64], trips_max: Option<f64>) -> [Bar; 2] {
        let rtt_ms = self.rtt.as_secs_f64() * 1e3;
        let trips: Vec<f64> = times_ms.iter().map(|ms| ms / rtt_ms).collect();
        let bound = trips_max.filter(|_| self.rtt >= TRIPS_JUDGED_FROM);
        let bound = bound.map_or(Bound::None, Bound::AtMost);
        [
            Bar::median(name, "ms", times_ms, Bound::None),
            Bar::median(format!("{name} / round trip"), "trips", &trips, bound),
        ]
    }

    /// Adds to a report what the link was asked to be, and what it was before the nodes began.
    pub(crate) fn describe(&self, report: &mut BarReport) {
        let rtt_ms = self.measured_rtt.as_secs_f64() * 1e3;
        let mib_per_s = |bytes_per_s: f64| bytes_per_s / f64::from(1 << 20);
        let rate = mib_per_s(self.bytes_per_s as f64);
        let bars = [
            (format!("link of {:?}: round trip", self.rtt), "ms", rtt_ms),
            (
                format!("link of {rate:.1} MiB/s: bare TCP stream"),
                "MiB/s",
                mib_per_s(self.stream_bytes_per_s),
            ),
        ];
        let bars = bars.map(|(name, unit, value)| Bar::single(name, unit, value, Bound::None));
        report.bars.splice(..0, bars);
        report.figures["link"] = json!({
            "rtt_us": self.rtt.as_micros() as u64,
            "bytes_per_s": self.bytes_per_s,
            "tcp_buffers_bytes": self.tcp_buffers,
            "measured_rtt_us": self.measured_rtt.as_micros() as u64,
            "stream_bytes_per_s": self.stream_bytes_per_s,
        });
    }
}
