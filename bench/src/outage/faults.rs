//! Begins and ends each fault.

use super::cases::{Fault, Hosts};
use super::load::{FullLoad, use_up_reserved_space};
use super::testbed::{DIRECT_HOST, Testbed};
use narad_launch::network::{Link, Shape};
use nix::sys::signal::Signal;
use std::io::Result;
use std::time::Duration;

/// A fault that has begun.
pub(super) struct ActiveFault {
    fault: Fault,
    hosts: Hosts,
    load: Option<FullLoad>,
}

impl ActiveFault {
    pub(super) fn begin(testbed: &Testbed, fault: Fault, hosts: Hosts) -> Result<Self> {
        let network = &testbed.network;
        let victim = &testbed.cluster.nodes[hosts.victim];
        let others = [hosts.healthy, hosts.third];
        let mut load = None;

        match fault {
            Fault::Stopped => victim.signal(Signal::SIGTERM),
            Fault::Killed => victim.signal(Signal::SIGKILL),
            Fault::TwoDown => {
                victim.signal(Signal::SIGKILL);
                testbed.cluster.nodes[hosts.third].signal(Signal::SIGKILL);
            }
            Fault::Paused | Fault::ShortPause => victim.signal(Signal::SIGSTOP),
            Fault::HungDisk | Fault::DiskStall => testbed.disks[hosts.victim].set_frozen(true)?,
            Fault::FullDisk => {
                testbed.disks[hosts.victim].fill()?;
                use_up_reserved_space(testbed, hosts.victim)?;
            }
            Fault::Cable => {
                network.set_both(hosts.victim, others, Link::Cut);
                network.set_both(hosts.victim, [DIRECT_HOST], Link::Cut);
            }
            Fault::CutOff => network.set_both(hosts.victim, others, Link::Cut),
            Fault::OneWay => network.set(hosts.healthy, hosts.victim, Link::Cut),
            Fault::Firewall => {
                for other in others {
                    network.set(other, hosts.victim, Link::Firewall(victim.port));
                }
            }
            Fault::SlowLink => network.shape(Shape {
                loss: 0.01,
                ..Shape::with_rtt(Duration::from_millis(150))
            }),
            Fault::FullLoad => load = Some(FullLoad::start(testbed, hosts.victim)?),
            Fault::Healthy => {}
        }

        Ok(Self { fault, hosts, load })
    }

    pub(super) fn end(self, testbed: &mut Testbed) -> Result<()> {
        let victim = self.hosts.victim;
        match self.fault {
            Fault::Stopped | Fault::Killed => restart(testbed, victim)?,
            Fault::TwoDown => {
                restart(testbed, victim)?;
                restart(testbed, self.hosts.third)?;
            }
            Fault::Paused | Fault::ShortPause => {
                testbed.cluster.nodes[victim].signal(Signal::SIGCONT)
            }
            Fault::HungDisk | Fault::DiskStall => testbed.disks[victim].set_frozen(false)?,
            Fault::FullDisk => testbed.disks[victim].make_room()?,
            Fault::Cable | Fault::CutOff | Fault::OneWay | Fault::Firewall => {
                testbed.network.heal()
            }
            Fault::SlowLink => testbed.network.shape(Shape::default()),
            Fault::FullLoad | Fault::Healthy => {}
        }

        self.load.map_or(Ok(()), FullLoad::end)
    }
}

fn restart(testbed: &mut Testbed, host: usize) -> Result<()> {
    testbed.cluster.nodes[host].try_wait_end()?;
    testbed.start_node(host)
}
