//! Ctrl-c, SIGTERM and a lost terminal: the first asks a run to come to its end, the second ends
//! the process.
//!
//! Invariants: signals are blocked before any other thread exists and taken by one
//! thread only.

use crate::error::RigError;
use futures::future::{Either, select};
use nix::sys::signal::Signal;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Signals within this time of the first are the same wish: `timeout` signals a process and its
/// group.
const ONE_WISH: Duration = Duration::from_secs(1);
/// How long work has to end by itself after a signal, so that its calls get their answers.
const GRACE: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Whether the run shall come to its end.
#[derive(Clone, Debug, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Takes SIGINT, SIGTERM, SIGQUIT and SIGHUP over.
    ///
    /// # Panics
    /// When the kernel refuses to block signals or no thread can be made.
    pub fn install() -> Self {
        let mut signals = narad_cli::block_stop_signals();
        signals.add(Signal::SIGQUIT);
        signals.thread_block().expect("signals can be blocked");
        let stop = Self::default();
        let wanted = stop.clone();
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                let mut first: Option<Instant> = None;
                while signals.wait().is_ok() {
                    let first = *first.get_or_insert_with(Instant::now);
                    if wanted.0.swap(true, Ordering::SeqCst) && first.elapsed() >= ONE_WISH {
                        std::process::exit(1);
                    }
                }
            })
            .expect("a thread for signals can be made");
        stop
    }

    /// Whether it was asked for.
    pub fn wanted(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    /// Runs `work`, and drops it soon after a signal.
    pub async fn abandon_when_wanted<T>(
        &self,
        work: impl Future<Output = Result<T, RigError>>,
    ) -> Result<T, RigError> {
        let waiting = async {
            while !self.wanted() {
                glommio::timer::sleep(LOOK_EVERY).await;
            }
            glommio::timer::sleep(GRACE).await;
        };
        match select(pin!(work), pin!(waiting)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(RigError::Stopped),
        }
    }

    /// Fails once it was asked for.
    pub fn check(&self) -> Result<(), RigError> {
        match self.wanted() {
            true => Err(RigError::Stopped),
            false => Ok(()),
        }
    }
}
