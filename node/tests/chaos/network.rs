//! A network namespace for each machine, and a switch in user space between their TUN devices.
//!
//! It needs neither netem nor a packet filter. A cut drops packets without a word, so connections stay half open.

use crate::sandbox::{command, run};
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const MTU_BYTES: usize = 32_000;
/// A slow link drops what is beyond, as a router does.
const DELAYED_PACKETS_MAX: usize = 4_096;

/// What is wrong with one direction between two hosts.
#[derive(Clone, Copy)]
pub(crate) enum Link {
    Cut,
    Slow(Duration),
    /// No connection can be opened this way.
    NoCalls,
}

type Links = Mutex<BTreeMap<(usize, usize), Link>>;

pub(crate) struct Network {
    links: Arc<Links>,
    namespaces: Vec<File>,
}

pub(crate) fn ip(host: usize) -> String {
    format!("10.77.0.{}", host + 1)
}

/// Gives the calling thread's namespace its address.
fn plug(host: usize) -> File {
    let device = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .unwrap();
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: (libc::IFF_TUN | libc::IFF_NO_PI) as i16,
        },
    };
    // SAFETY: the call reads and writes one `ifreq`, which outlives it.
    let made = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(made).unwrap();
    run(&mut command(&format!(
        "ip address add {}/24 dev tun0",
        ip(host)
    )));
    run(&mut command(&format!(
        "ip link set tun0 up mtu {MTU_BYTES}"
    )));
    run(&mut command("ip link set lo up"));
    device
}

fn forward(from: usize, devices: &[File], links: &Links) {
    let (later, delayed) = mpsc::sync_channel::<(Instant, &File, Vec<u8>)>(DELAYED_PACKETS_MAX);
    thread::scope(move |scope| {
        scope.spawn(move || {
            for (due, mut device, packet) in delayed {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let _ = device.write(&packet);
            }
        });
        let mut packet = vec![0; MTU_BYTES];
        while let Ok(len) = (&devices[from]).read(&mut packet) {
            // The version, and the last byte of an IPv4 destination.
            let (version, to) = (packet[0] >> 4, usize::from(packet[19].wrapping_sub(1)));
            let (4, Some(mut device)) = (version, devices.get(to)) else {
                continue;
            };
            let link = links.lock().unwrap().get(&(from, to)).copied();
            match link {
                // The flags of TCP: SYN alone.
                Some(Link::NoCalls) if packet[33] & 0x12 == 0x02 => {}
                None | Some(Link::NoCalls) => drop(device.write(&packet[..len])),
                Some(Link::Slow(by)) => {
                    drop(later.try_send((Instant::now() + by, device, packet[..len].to_vec())))
                }
                Some(Link::Cut) => {}
            }
        }
    });
}

impl Network {
    /// The caller, with the clients, becomes the host after the last machine.
    pub(crate) fn new(machines: usize) -> Self {
        let machine = |host| {
            thread::spawn(move || {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                (plug(host), File::open("/proc/thread-self/ns/net").unwrap())
            })
            .join()
            .unwrap()
        };
        let (mut devices, namespaces): (Vec<_>, _) = (0..machines).map(machine).unzip();
        devices.push(plug(machines));
        let (devices, links) = (Arc::new(devices), Arc::<Links>::default());
        for from in 0..=machines {
            let (devices, links) = (devices.clone(), links.clone());
            thread::spawn(move || forward(from, &devices, &links));
        }
        Self { links, namespaces }
    }

    /// The words in front of a program that is to run on this host.
    pub(crate) fn enter(&self, host: usize) -> String {
        format!(
            "nsenter --net=/proc/{}/fd/{}",
            std::process::id(),
            self.namespaces[host].as_raw_fd()
        )
    }

    pub(crate) fn set(&self, from: usize, to: usize, link: Link) {
        self.links.lock().unwrap().insert((from, to), link);
    }

    pub(crate) fn set_both(&self, one: usize, others: impl IntoIterator<Item = usize>, link: Link) {
        for other in others {
            self.set(one, other, link);
            self.set(other, one, link);
        }
    }

    pub(crate) fn heal(&self) {
        self.links.lock().unwrap().clear();
    }
}
