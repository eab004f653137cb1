//! The subcodes as constants, which programs written against earlier releases use.
#![allow(missing_docs, reason = "`Subcode` describes them")]

use super::Subcode;

pub const DISK_HANGS_DETAIL: &str = Subcode::DiskHangs.as_str();
pub const DISK_OVERLOADED_DETAIL: &str = Subcode::DiskOverloaded.as_str();

pub mod refused {
    use super::Subcode;

    pub const REASON_NODE_REMOVED: &str = Subcode::MemberRemoved.as_str();
    pub const REASON_NODE_FORGOTTEN: &str = Subcode::MemberForgotten.as_str();
    pub const REASON_DISK_ID_MISMATCH: &str = Subcode::OtherDisk.as_str();
    pub const REASON_ORIGINAL_STILL_RUNNING: &str = Subcode::OriginalRuns.as_str();
    pub const REASON_PROCESS_REPLACED: &str = Subcode::OldIncarnation.as_str();
    pub const REASON_WRONG_CLUSTER: &str = Subcode::OtherCluster.as_str();
    pub const REASON_METADATA_DIVERGED: &str = Subcode::Diverged.as_str();
}

pub mod denied {
    use super::Subcode;

    pub const TLS_REQUIRED: &str = Subcode::TlsRequired.as_str();
    pub const NO_LOGIN: &str = Subcode::NoLogin.as_str();
    pub const WRONG_SECRET: &str = Subcode::WrongSecret.as_str();
    pub const UNCONFIRMED: &str = Subcode::Unconfirmed.as_str();
    pub const LOGIN_ENDED: &str = Subcode::LoginEnded.as_str();
    pub const MISSING_GRANT: &str = Subcode::MissingGrant.as_str();
    pub const TOO_MANY_LOGINS: &str = Subcode::TooManyLogins.as_str();
}
