//! The features that wait until an upgrade is finalised, so that nodes can go back until then.
//!
//! A member's features follow from the version that it registers, which every release stores and
//! passes on. So a new feature comes with a new version of the workspace.
//!
//! Invariants: an unparsable version supports no feature; a dead member counts too, since it may
//! come back.

use crate::release::Release;

/// A change to what is stored, which earlier releases cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Ending the time in which nodes can go back: [`crate::meta::Command::Finalize`].
    Finalization,
    /// Periodic jobs: [`crate::meta::Schedule`].
    Schedules,
    /// Topics with `replace_waiting`.
    ReplaceWaiting,
    /// Topics with `fair` or `key_max_leases`.
    FairKeys,
    /// Grants of [`crate::access::Action::Read`].
    ReadGrants,
}

impl Feature {
    /// Every feature, with the name that operators see and the first version that supports it.
    const ALL: [(Self, &str, [u32; 3]); 5] = [
        (Self::Finalization, "finalization", [0, 20, 0]),
        (Self::Schedules, "schedules", [0, 20, 0]),
        (Self::ReplaceWaiting, "replace_waiting", [0, 20, 0]),
        (Self::FairKeys, "fair_keys", [0, 20, 0]),
        (Self::ReadGrants, "read_grants", [0, 22, 0]),
    ];

    /// The first release that supports the feature.
    pub fn since(self) -> Release {
        let row = Self::ALL.iter().find(|(feature, ..)| *feature == self);
        Release(row.expect("every feature has a row").2)
    }

    /// Whether the feature must not be used while nodes may go back to `oldest`.
    pub fn awaits_finalization(self, oldest: Release) -> bool {
        // The finalisation is stored too, but cannot wait for itself.
        self != Self::Finalization && self.since() > oldest
    }

    /// The names of the features that must not be used while nodes may go back to `oldest`.
    pub fn names_awaiting_finalization(oldest: Release) -> impl Iterator<Item = &'static str> {
        Self::ALL
            .into_iter()
            .filter(move |(feature, ..)| feature.awaits_finalization(oldest))
            .map(|(_, name, _)| name)
    }

    /// The names of the features that a version does not support.
    pub fn unsupported_by_version(version: &str) -> impl Iterator<Item = &'static str> + use<> {
        let release = Release::of_version(version);
        Self::ALL
            .into_iter()
            .filter(move |(_, _, since)| release < Release(*since))
            .map(|(_, name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_release_knows_every_feature_and_the_first_none() {
        for version in [env!("CARGO_PKG_VERSION"), "0.100.0", "99.0.0-rc.1"] {
            assert_eq!(
                Feature::unsupported_by_version(version).count(),
                0,
                "{version}"
            );
        }
        for version in ["0.1.0", "", "x.9.9"] {
            assert_eq!(
                Feature::unsupported_by_version(version).count(),
                Feature::ALL.len(),
                "{version}"
            );
        }
    }
}
