//! Makes a client from addresses or from the environment, and sets its options.

use crate::credentials::CredentialsError;
use crate::{Client, Credentials, thread};
use narad_wire::addresses::{split_host_and_port, split_list};
use narad_wire::limits::GIVE_UP_MAX_MS;
use std::env::{self, VarError};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum calls in flight, other than produces. Further calls wait.
const CALLS_MAX: usize = 16_384;
/// Where `narad dev` listens.
const DEFAULT_SERVER: &str = "127.0.0.1:7420";

/// Why [`Client::from_env`] has made no client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// `NARAD_SERVER` does not name the nodes.
    #[error("NARAD_SERVER: {0}")]
    Servers(String),
    /// The variables for TLS and the login cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The system has refused the client's thread.
    #[error("failed to start the client's thread")]
    Thread(#[source] io::Error),
}

/// Reads lists of `host:port` as the command line does. No name is looked up, since one that is
/// unknown now may exist a moment later.
fn parse_servers(lists: &[String]) -> Result<Vec<String>, String> {
    let servers = split_list(lists);
    if servers.is_empty() {
        return Err(format!("no server is named; write as in {DEFAULT_SERVER}"));
    }

    for server in &servers {
        split_host_and_port(server)?;
    }
    Ok(servers)
}

fn servers_from_env() -> Result<Vec<String>, String> {
    let has_context = env::var_os("NARAD_CONTEXT").is_some_and(|name| !name.is_empty());

    match env::var("NARAD_SERVER") {
        Ok(list) => parse_servers(&[list]),
        // The local node is not the cluster that the context names.
        Err(VarError::NotPresent) if has_context => {
            Err("it must be set, since this client does not read NARAD_CONTEXT".into())
        }
        Err(VarError::NotPresent) => Ok(vec![DEFAULT_SERVER.into()]),
        Err(error) => Err(error.to_string()),
    }
}

impl Client {
    /// A client of the nodes in `NARAD_SERVER`, or else of `127.0.0.1:7420`, with the login of
    /// [`Credentials::from_env`]. It connects at the first call.
    ///
    /// ```
    /// let client = narad_client::Client::from_env()?;
    /// # Ok::<(), narad_client::SetupError>(())
    /// ```
    ///
    /// # Errors
    /// [`SetupError`] names the variable or the file.
    pub fn from_env() -> Result<Self, SetupError> {
        let servers = servers_from_env().map_err(SetupError::Servers)?;
        Self::start(servers, Credentials::from_env()?).map_err(SetupError::Thread)
    }

    /// A client of the cluster that any of these `host:port` belongs to. An item may be a list with
    /// commas. It connects at the first call.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] if there is no address, or one is not `host:port`. Otherwise
    /// the thread cannot be started.
    pub fn new(servers: Vec<String>, credentials: Credentials) -> io::Result<Self> {
        let servers = parse_servers(&servers)
            .map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
        Self::start(servers, credentials)
    }

    fn start(servers: Vec<String>, credentials: Credentials) -> io::Result<Self> {
        Ok(Self {
            calls: thread::start(servers.clone(), credentials)?,
            room: Arc::new(Semaphore::new(CALLS_MAX)),
            servers: servers.into(),
            give_up: None,
            gives_ids: false,
        })
    }

    /// Sets how long a call may take with all its retries and waits, apart from the wait of a long
    /// poll. The default is two minutes for a produce, and 30 s for other calls. Workers never give
    /// up. Earlier clones keep their own time.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let client = narad_client::Client::from_env()?.with_give_up(Duration::from_secs(2));
    /// # Ok::<(), narad_client::SetupError>(())
    /// ```
    #[must_use]
    pub fn with_give_up(self, give_up: Duration) -> Self {
        Self {
            give_up: Some(give_up.min(Duration::from_millis(GIVE_UP_MAX_MS))),
            ..self
        }
    }

    /// Gives each record that has no dedup id a random one, so that the client's own retries store
    /// nothing twice. The id of a keyless record is chosen to lead to a healthy node. Earlier
    /// clones are not affected.
    ///
    /// ```
    /// let client = narad_client::Client::from_env()?.with_dedup_ids();
    /// # Ok::<(), narad_client::SetupError>(())
    /// ```
    #[must_use]
    pub fn with_dedup_ids(self) -> Self {
        Self {
            gives_ids: true,
            ..self
        }
    }
}
