//! A network namespace for each machine, and a switch in user space between their TUN devices.
//!
//! It needs root and the programs `ip` and `nsenter`, but neither netem nor a packet filter. The
//! namespaces have no name and no device on the host, so they end with the process, however it
//! ends.

mod probe;
mod switch;

pub use switch::{Link, Shape};

use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io::{Error, PipeWriter, Result};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use switch::Switch;

/// Jumbo frames, as in a data centre. They set TCP's first window; the switch gets up to 64 KiB at
/// once all the same.
const MTU_BYTES: usize = 9_000;
/// Packets that wait for the switch's thread. The default of 500 overflows when that thread is
/// late.
const DEVICE_QUEUE_PACKETS: usize = 10_000;

/// Machines, numbered from 0, and one more host for their clients. All links begin without delay or
/// limit.
#[derive(Debug)]
pub struct Network {
    switch: Arc<Switch>,
    namespaces: Vec<File>,
    /// The thread that became the clients' host, and its namespace before.
    caller: (ThreadId, File),
    /// Closing it ends the switch's threads.
    _running: PipeWriter,
}

/// The address of a host.
pub fn ip(host: usize) -> String {
    format!("10.77.0.{}", host + 1)
}

fn context(action: &str, error: impl Into<Error>) -> Error {
    let error = error.into();
    Error::new(error.kind(), format!("{action}: {error}"))
}

fn own_namespace() -> Result<File> {
    File::open("/proc/thread-self/ns/net")
}

/// Runs `work` on a thread of its own, whose namespace it may change.
fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join().expect("the work does not panic"))
}

fn run_ip(words: &str) -> Result<()> {
    let output = Command::new("ip").args(words.split(' ')).output();
    let output = output.map_err(|error| context("ip, of iproute2", error))?;
    let why = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(Error::other(format!("ip {words}: {}", why.trim()))),
    }
}

/// Makes the device `tun0`. It leaves segmentation and checksums undone, as for a network card,
/// which keeps the switch cheap.
fn open_device() -> Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    let device = options
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as i16,
        },
    };
    // SAFETY: the call reads and writes one `ifreq`, which outlives it.
    let made = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(made)?;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the call takes a number, and touches no memory.
    let set = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) };
    nix::errno::Errno::result(set)?;
    Ok(device)
}

/// Moves the calling thread to a new namespace with this host's address. Returns its device and the
/// namespace.
fn make_host(host: usize) -> Result<(File, File)> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(|error| context("a network namespace", error))?;
    let device = open_device().map_err(|error| context("/dev/net/tun", error))?;
    run_ip(&format!("address add {}/24 dev tun0", ip(host)))?;
    run_ip(&format!(
        "link set tun0 up mtu {MTU_BYTES} txqueuelen {DEVICE_QUEUE_PACKETS}"
    ))?;
    run_ip("link set lo up")?;
    // Otherwise a connection would begin with what an earlier one has learned, perhaps over another
    // link.
    std::fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1")?;
    Ok((device, own_namespace()?))
}

impl Network {
    /// The calling thread becomes the host after the last machine, and so do the threads and
    /// commands that it starts later. It returns to its own namespace when it drops the network.
    /// `seed` decides which packets are lost.
    pub fn try_new(machines: usize, seed: u64) -> Result<Self> {
        crate::process::start_parent();
        let hosts = (0..=machines).map(|host| on_new_thread(|| make_host(host)));
        let (devices, namespaces): (_, Vec<File>) = hosts.collect::<Result<_>>()?;
        let (switch, running) = Switch::start(devices, seed)?;
        let caller = (thread::current().id(), own_namespace()?);
        setns(&namespaces[machines], CloneFlags::CLONE_NEWNET)?;
        Ok(Self {
            switch,
            namespaces,
            caller,
            _running: running,
        })
    }

    /// As [`Self::try_new`], with this shape between the machines.
    pub fn new(machines: usize, shape: Shape) -> Arc<Self> {
        let network = Self::try_new(machines, 1).expect("root and TUN devices");
        network.shape(shape);
        Arc::new(network)
    }

    /// The words in front of a program that is to run on this host.
    pub fn enter(&self, host: usize) -> Vec<String> {
        let pid = std::process::id();
        let fd = self.namespaces[host].as_raw_fd();
        vec!["nsenter".into(), format!("--net=/proc/{pid}/fd/{fd}")]
    }

    /// Runs `work` on a thread of this host, and waits for it.
    pub fn on_host<T: Send>(
        &self,
        host: usize,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        on_new_thread(|| {
            setns(&self.namespaces[host], CloneFlags::CLONE_NEWNET)?;
            work()
        })
    }

    /// Sets the largest size of a connection's buffers in `tcp_rmem` and `tcp_wmem`, which each
    /// namespace has for itself.
    pub fn try_set_tcp_buffers(&self, max_bytes: u64) -> Result<()> {
        let set = |name: &str| {
            let path = format!("/proc/sys/net/ipv4/{name}");
            let before = std::fs::read_to_string(&path)?;
            let kept: Vec<&str> = before.split_whitespace().take(2).collect();
            std::fs::write(&path, format!("{} {max_bytes}", kept.join(" ")))
                .map_err(|error| context(name, error))
        };
        (0..self.namespaces.len())
            .try_for_each(|host| self.on_host(host, || set("tcp_rmem").and(set("tcp_wmem"))))
    }

    /// Shapes all links between machines, but for those with a fault. The clients' links stay as
    /// they are.
    pub fn shape(&self, shape: Shape) {
        self.switch.links().between_machines = shape;
    }

    /// Gives one direction a fault.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.switch.links().faults.insert((from, to), link);
    }

    /// Gives both directions between one host and each of the others a fault.
    pub fn set_both(&self, host: usize, others: impl IntoIterator<Item = usize>, link: Link) {
        for other in others {
            self.set(host, other, link);
            self.set(other, host, link);
        }
    }

    /// Takes the clients' route to a machine away for good. Unlike over a cut link, their attempts
    /// to connect fail at once.
    pub fn try_hide_from_clients(&self, host: usize) -> Result<()> {
        let clients = self.namespaces.len() - 1;
        let words = format!("route add unreachable {}", ip(host));
        self.on_host(clients, || run_ip(&words))
    }

    /// Ends every fault. The shape stays.
    pub fn heal(&self) {
        self.switch.links().faults.clear();
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if thread::current().id() == self.caller.0
            && let Err(error) = setns(&self.caller.1, CloneFlags::CLONE_NEWNET)
        {
            eprintln!("this thread stays in the clients' network namespace: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// A busy machine only slows a link down, so the upper bounds compare two links.
    #[test]
    fn only_machines_are_delayed_and_limited_over_a_link() {
        crate::skip_without!(Devices);
        let own_buffers = || std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").unwrap();
        let before = own_buffers();
        let rtt = Duration::from_millis(20);
        let network = Network::new(2, Shape::with_rtt(rtt));
        network.try_set_tcp_buffers(12_345_678).unwrap();
        assert!(own_buffers().contains("12345678"));
        let near = network.try_round_trip(2, 1).unwrap();
        let far = network.try_round_trip(0, 1).unwrap();
        assert!(far >= rtt && near < far / 2, "{near:?} {far:?}");
        network.shape(Shape::with_rtt(rtt * 2));
        // The quickest of several, since the load may have risen after `far` was measured.
        let trips = (0..5).map(|_| network.try_round_trip(0, 1).unwrap());
        let farther = trips.min().unwrap();
        assert!(farther >= rtt * 2 && farther < far * 3, "{farther:?}");

        let reached = |rate: u64| {
            network.shape(Shape {
                bytes_per_s: Some(rate),
                ..Shape::with_rtt(rtt / 10)
            });
            network.try_stream(0, 1, 2 << 20).unwrap()
        };
        let slow = reached(4 << 20);
        let fast = reached(32 << 20);
        assert!(slow <= f64::from(4 << 20) && fast <= f64::from(32 << 20));
        assert!(fast > 2.0 * slow, "{slow} {fast}");
        drop(network);
        assert_eq!(own_buffers(), before);
    }
}
