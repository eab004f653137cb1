//! The words by which an error's `detail` tells refusals of one code apart.
//!
//! On the wire a detail is text: one of these words, JSON, or a sentence. Programs of every release
//! compare the words, so a spelling never changes. A word that this release does not know stays in
//! the detail, and is passed on unchanged.

macro_rules! subcodes {
    ($($(#[$doc:meta])* $variant:ident = $word:literal,)*) => {
        /// The cause of an error, where its [code](super::ErrorCode) alone does not tell it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Subcode { $($(#[$doc])* $variant,)* }

        impl Subcode {
            /// The word in an error's `detail`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }

            pub(super) fn parse(detail: &str) -> Option<Self> {
                match detail {
                    $($word => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

subcodes! {
    /// The node requires TLS, and the connection is in clear text.
    TlsRequired = "tls_required",
    /// The client has neither logged in nor shown a certificate.
    NoLogin = "no_login",
    /// The user, password or token is wrong.
    WrongSecret = "wrong_secret",
    /// As [`Self::WrongSecret`], but the node could not ask the leader whether the secret has
    /// changed. Another node may accept it.
    Unconfirmed = "unconfirmed",
    /// The login is no longer valid: the user was deleted, or its password or token was replaced.
    LoginEnded = "login_ended",
    /// The user lacks a grant, which the message names.
    MissingGrant = "missing_grant",
    /// There were too many logins.
    TooManyLogins = "too_many_logins",
    /// The node has no logins, and does not serve the account under which the client runs.
    OtherAccount = "other_account",

    /// The node was removed from the cluster.
    MemberRemoved = "member_removed",
    /// An operator removed the dead member with `narad cluster forget`.
    MemberForgotten = "member_forgotten",
    /// A different data directory is registered under the node's id.
    OtherDisk = "other_disk",
    /// The node was restored from a backup, and the original process is still running.
    OriginalRuns = "original_runs",
    /// A newer process has registered under the node's id.
    OldIncarnation = "old_incarnation",
    /// The data directory belongs to another cluster.
    OtherCluster = "other_cluster",
    /// The data directory holds metadata that a quorum recovery has discarded.
    Diverged = "diverged",

    /// The node refuses records because its disk hangs.
    DiskHangs = "disk_hangs",
    /// The node's disk could not have written the produce in time. None of its records is stored.
    DiskOverloaded = "disk_overloaded",
    /// The partition's log cannot be opened or has stopped. Nothing was written to it.
    PartitionFailed = "partition_failed",
    /// The topic has reached its quota.
    QuotaBytes = "quota_bytes",
    /// The partition's owner has no memory for more delayed records.
    DelayedRecords = "delayed_records",
    /// The partition's owner has no memory for more dedup ids.
    DedupIds = "dedup_ids",
    /// Records of a partition cannot be read. The topic's other partitions may be healthy.
    Unreadable = "unreadable",
    /// A replay has come to offsets that are deleted.
    RecordsDeleted = "records_deleted",
    /// A replay has passed over damaged records.
    RecordsDamaged = "records_damaged",
    /// A log ends before an offset that a replay has named or seen.
    BeyondEnd = "beyond_end",
    /// A topic was deleted and created again during a replay.
    TopicReplaced = "topic_replaced",

    /// The call needs a topic with `dedup_until_done`.
    NotUntilDone = "not_until_done",
    /// The job to cancel may be among records that a forced promotion has hidden.
    HiddenRecords = "hidden_records",
    /// A job cannot be rejected, because its topic has no dead-letter topic.
    NoDeadLetter = "no_dead_letter",
    /// The job that a command names is finished already.
    DoneAlready = "done_already",
    /// The purge of a key is not complete, and goes on. A repeat waits for it.
    PurgeRunning = "purge_running",
    /// The topic has no schedule of this name.
    UnknownSchedule = "unknown_schedule",
    /// The new settings could lose unfinished jobs, and the call has not accepted that.
    WouldDelete = "would_delete",

    /// A worker has ended because none of its jobs could be started.
    NotStarted = "not_started",
    /// A worker has ended because its handlers block, and cannot be stopped.
    HandlersHung = "handlers_hung",
}

impl From<Subcode> for String {
    fn from(subcode: Subcode) -> Self {
        subcode.as_str().into()
    }
}

#[cfg(test)]
mod tests {
    use super::Subcode;
    use crate::error::{ErrorCode, WireFault};

    #[test]
    fn a_subcode_travels_as_its_word() {
        let fault = WireFault::new(ErrorCode::Busy, "").detail(Subcode::DiskOverloaded);

        assert_eq!(fault.detail, "disk_overloaded");
        assert_eq!(fault.subcode(), Some(Subcode::DiskOverloaded));
    }

    #[test]
    fn other_details_are_no_subcodes_and_stay_as_they_are() {
        for detail in ["", "of_a_later_release", r#"{"refusal":"other_disk"}"#] {
            let fault = WireFault::new(ErrorCode::Refused, "").detail(detail);

            assert_eq!((fault.subcode(), &*fault.detail), (None, detail));
        }
    }
}
