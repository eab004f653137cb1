//! Waits for the node's own name and address, which may come late after a power cut.
//!
//! A node that gave up at once would stay down: an unresolved name counts as a wrong setting, and
//! the unit's start limit is soon reached. A first start does not wait, since a typo is likelier.

use narad_base::config::{Config, ConfigErrors, ServeArgs, has_node};
use narad_base::data_dir::{self, BoundTcpListeners, DataDirError};
use narad_base::limits::{LATE_ADDRESS_RETRY_MS, LATE_ADDRESS_WAIT_MS};
use narad_base::process::notify::{SystemdServiceState, send_state_to_systemd};
use std::fmt::Display;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// The time that one start may spend waiting.
pub(super) struct Patience {
    until: Instant,
}

impl Patience {
    pub(super) fn new() -> Self {
        Self {
            until: Instant::now() + Duration::from_millis(LATE_ADDRESS_WAIT_MS),
        }
    }

    pub(super) fn resolve(&self, args: &ServeArgs) -> Result<Config, ConfigErrors> {
        let attempt = || Config::from_args_and_file(args.clone());
        self.retry(attempt, ConfigErrors::may_pass)
    }

    pub(super) fn bind(&self, config: &Config) -> Result<BoundTcpListeners, DataDirError> {
        let has_run = has_node(&config.data_dir);
        let may_pass = |error: &DataDirError| match error {
            DataDirError::Port { source, .. } => {
                has_run && source.kind() == ErrorKind::AddrNotAvailable
            }
            _ => false,
        };

        self.retry(|| data_dir::bind_ports(config), may_pass)
    }

    fn retry<T, E: Display>(
        &self,
        attempt: impl Fn() -> Result<T, E>,
        may_pass: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let mut is_logged = false;

        loop {
            let error = match attempt() {
                Err(error) if may_pass(&error) && Instant::now() < self.until => error,
                outcome => return outcome,
            };

            if !is_logged {
                let minutes = LATE_ADDRESS_WAIT_MS / 60_000;
                let error = error.to_string().replace("\n ", "");
                tracing::warn!(
                    error,
                    "failed to listen, perhaps because the network is not up yet; retrying for \
                     {minutes} minutes"
                );
                is_logged = true;
            }
            send_state_to_systemd(SystemdServiceState::Busy, "waiting for its own address");
            std::thread::sleep(Duration::from_millis(LATE_ADDRESS_RETRY_MS));
        }
    }
}
