//! What the models of single features let happen, and how often.

/// How often each thing may happen. A bound that is not listed is 0.
pub type Bounds = &'static [(Bound, u8)];

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// One update of the lease table is saved.
    Saves,
    /// An owner starts again, with a journal that is exact, old or lost.
    Restarts,
    /// The owner starts again without its last record.
    Tears,
    /// The owner starts again, and the first frame of its journal is damaged.
    Decays,
    /// A failed write makes the owner recover its log, while its process lives on.
    Reopenings,
    /// The same, and the recovered log lacks its last record.
    Shortenings,
    /// The target makes a call of the catch-up.
    Follows,
    /// The target summarises the records that it has not seen, or all but the first.
    Summaries,
    /// A call or an answer is late, lost or repeated.
    Mishaps,
    /// A move is frozen, and completed in a later step.
    Freezes,
    /// A move is frozen and completed in one step.
    Moves,
    /// The target is promoted.
    Promotions,
    /// The target is promoted, or gives up its handover.
    Failures,
    /// What a promotion has left behind goes into the WAL.
    Salvages,
    /// A producer sends a record or a batch.
    Produces,
    /// A consumer asks for records.
    Consumes,
    /// A consumer extends its lease.
    Extensions,
    /// A consumer nacks, postpones or rejects, perhaps for the second time.
    Verdicts,
    /// A producer cancels a job.
    Cancels,
    /// The topic gains or loses its dead-letter topic.
    DeadLetterSwitches,
    /// Time passes.
    Ticks,
    /// A child is attached.
    Children,
    /// The owner's clock is set to the other trusted time.
    Adjustments,
    /// The owner doubts its clock, and goes by the setting that it has believed.
    Doubts,
    /// The owner doubts its clock and knows no other setting, as after a reboot, so its time is far
    /// ahead.
    Leaps,
    /// The same with a time that is far behind.
    Setbacks,
    /// A write is refused or fails, or its answer is lost.
    FailedWrites,
    /// The owner deletes the records that it may.
    Trims,
    /// A record is appended to the WAL again, for the sibling.
    Reroutes,
    /// The WAL starts again from its last checkpoint.
    WalCrashes,
    /// An operator gives the first record back.
    GiveBacks,
    /// A redrive leases a record.
    Redrives,
    /// A setting is changed that the feature does not depend on.
    Alters,
    /// A purge begins.
    Purges,
    /// A pause is committed.
    Pauses,
    /// `delete_acked` is switched.
    DeleteSwitches,
    /// `feed_only` is switched.
    FeedSwitches,
}
