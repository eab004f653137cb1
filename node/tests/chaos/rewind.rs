//! A disk that goes back in time without its node being told.
//!
//! Only the ingress WALs go back, and only when they have delivered everything. So the step itself
//! takes no record away, and the checker needs no excuse: whatever is missing came afterwards.

use crate::disk::list;
use crate::sandbox::{command, sleep_ms};
use crate::world::World;
use narad_launch::network::Link;
use narad_storage::format::meta;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// Another fault of the episode may keep the node from getting anywhere.
const PATIENCE: Duration = Duration::from_secs(30);
const STOPS_MAX: usize = 10;

fn soon(mut is_so: impl FnMut() -> bool) -> Option<()> {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        deadline.checked_duration_since(Instant::now())?;
        sleep_ms(100);
    }
    Some(())
}

/// Whether the WAL of a node that has stopped in order has nothing left to deliver.
fn is_drained(shard: &Path) -> bool {
    let bytes = fs::read(shard.join("wal/meta")).unwrap_or_default();
    match meta::decode_file(&bytes).unwrap().newest {
        Some(meta) => meta.frontier == meta.durable_end,
        None => crate::damage::segments(&shard.join("wal")).is_empty(),
    }
}

impl World {
    /// `None` if the node could not be brought so far.
    pub(crate) fn rewind(&mut self, host: usize) -> Option<()> {
        let machine = &self.machines[host];
        if machine.trouble.disk {
            return None;
        }

        let wals = machine.data().join("shards");
        let snapshot = machine.disk.dir.with_extension("snapshot");
        let replace = |to: &Path, from: &Path| {
            crate::sandbox::run(command("rm -rf").arg(to));
            crate::support::copy_dir(from, to);
        };

        self.dispatch_and_stop(host)?;
        replace(&snapshot, &wals);
        self.dispatch_and_stop(host)?;
        replace(&wals, &snapshot);
        self.machines[host].disk.sync();

        self.dispatch(host)
    }

    /// Starts the node, and has it accept a record for every partition.
    fn dispatch(&mut self, host: usize) -> Option<()> {
        // The same episode may have paused it.
        self.machines[host].signal(Signal::SIGCONT);
        self.machines[host].start();
        soon(|| self.machines[host].ready().is_ok())?;

        for key in self.keys() {
            // Another fault may make each append wait for its timeout.
            if self.append(host, key, 0).is_err() {
                break;
            }
        }
        Some(())
    }

    fn dispatch_and_stop(&mut self, host: usize) -> Option<()> {
        let clients = [self.machines.len()];
        let id = self.machines[host].id();

        for _ in 0..STOPS_MAX {
            self.dispatch(host)?;
            self.network.set_both(host, clients, Link::Cut);
            sleep_ms(500);

            let machine = &mut self.machines[host];
            machine.signal(Signal::SIGTERM);
            let stopped = soon(|| machine.has_stopped());
            self.network
                .set_both(host, clients, Link::Slow(Duration::ZERO));
            // A node that has left the cluster meanwhile is replaced by another.
            stopped.filter(|()| machine.id() == id)?;

            if list(&machine.data().join("shards"))
                .iter()
                .all(|shard| is_drained(shard))
            {
                return Some(());
            }
        }
        None
    }
}
