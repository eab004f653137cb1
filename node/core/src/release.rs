//! The number of a release, as nodes compare it.

use alloc::string::{String, ToString};
use core::fmt;
use serde::{Deserialize, Serialize};

/// The three numbers of a version. It is stored as text, as in `0.20.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Release(pub [u32; 3]);

impl Release {
    /// Stands for an earlier release whose number is not known.
    pub const UNKNOWN: Self = Self([0; 3]);
    /// What a cluster that was never finalised counts as. `apply` reads this, so it must never be
    /// raised: a replay would accept commands that were refused.
    pub const BEFORE_FINALIZATION: Self = Self([0, 19, 0]);
    /// The oldest release whose nodes work with this one's nodes and clients, and to which a node
    /// can go back. It rises with every release, so `apply` must not read it.
    pub const OLDEST_PEER: Self = Self([0, 21, 0]);

    /// The release of this program.
    pub fn current() -> Self {
        Self::of_version(env!("CARGO_PKG_VERSION"))
    }

    /// Whether this release is older than [`Self::OLDEST_PEER`].
    pub fn is_too_old(self) -> bool {
        self < Self::OLDEST_PEER
    }

    /// What an operator has to do about a node that is too old.
    pub fn upgrade_step() -> String {
        let oldest = Self::OLDEST_PEER;
        let current = Self::current();
        alloc::format!("upgrade all nodes to {oldest} first, or stop all nodes and start {current}")
    }

    /// The release of a version. What cannot be parsed is older than any release.
    pub fn of_version(version: &str) -> Self {
        let mut parts = version
            .split(['.', '-', '+'])
            .map_while(|part| part.parse::<u32>().ok())
            .fuse();

        Self([(); 3].map(|()| parts.next().unwrap_or(0)))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

impl From<String> for Release {
    fn from(version: String) -> Self {
        Self::of_version(&version)
    }
}

impl From<Release> for String {
    fn from(release: Release) -> Self {
        release.to_string()
    }
}
