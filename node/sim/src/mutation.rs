//! Rules that can be switched off, one at a time, to prove that the checks would notice.
//!
//! Invariants: the real decision code is not touched; a rule is switched off where
//! the world hands something to it or carries out what it asked for.

use std::fmt;

macro_rules! mutations {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal),+ $(,)?) => {
        /// One rule that does not hold.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutation {
            $($(#[doc = $doc])* $name),+
        }

        impl Mutation {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// In a few words.
            pub const fn text(self) -> &'static str {
                match self {
                    $(Self::$name => $text),+
                }
            }
        }
    };
}

mutations! {
    /// The flip's guard takes whatever handoff is recorded for the one that is named.
    FlipWithoutHandoffId = "the flip's guard does not compare the handoff id",
    /// The owner opens again when its clock runs out, without asking Raft.
    ResumeOnTtl = "a freeze ends on the clock alone",
    /// A flip without an answer is rolled back.
    UnknownIsRejected = "a flip whose answer is lost is rolled back",
    /// The capture does not wait for appends in flight.
    NoSettle = "the capture does not wait for appends in flight",
    /// A promotion does not ask whether the copy reaches what the owner had told.
    PromoteWithoutGate = "promotion without comparing with the told high-watermark",
    /// A copy that the local view does not give to this node is deleted at once.
    ReclaimOnLocalView = "copies are reclaimed on the local view, without a barrier",
    /// A restarted owner forgets the recorded handoff.
    ForgetFreeze = "a restarted owner starts unfrozen",
    /// A leader answers heartbeats without confirming itself.
    DeposedLeaderAnswers = "a deposed leader answers heartbeats",
    /// The lease is not looked at before the ack.
    NoLeaseBeforeAck = "the lease is not checked again before the ack",
    /// What is between two acked ranges counts as acked when they are restored.
    AckedRangesJoined = "acked ranges are restored without their gaps",
    /// Only the frontier of a capture is installed.
    AckedRangesStay = "acked ranges stay behind in a move",
    /// A new owner's cursors begin at the tail.
    CursorsStay = "cursors stay behind in a move",
    /// A new owner's cursors begin where the children were attached.
    CursorsBeginAgain = "cursors begin again after a move",
    /// A cursor moves although a part of its batch was not answered.
    CursorAheadOfChild = "a cursor moves before its batch is durable",
    /// A new cursor ignores the beginning in the metadata.
    BeginsWhenApplied = "a child begins when the owner applies its attach",
    /// An owner that did not answer at the attach takes its tail.
    SilentOwnerBeginsAtTail = "an owner that was away at the attach begins at its tail",
    /// A forced promotion leaves the children's beginnings.
    BeginningNotCut = "a child's beginning is not cut by a promotion",
    /// An attach does not compare epochs.
    TailOfOtherEpoch = "an attach takes a tail of an earlier epoch",
    /// All openings of a log share a stream id.
    OneStreamForEver = "reused offsets are sent under the old stream id",
    /// A sibling gets a dead owner's records under its own origin.
    OriginWithoutHome = "rerouted records take the sibling's origin",
    /// Origins stay when the child grows.
    OriginWithoutCount = "origins stay when a child grows",
    /// Stored times are not read.
    DelayFromAttach = "a delay ignores when the record was stored",
    /// Cursors hold nothing back.
    RetentionPassesCursors = "retention passes a cursor while the disk has room",
    /// A salvage goes by the parent's consumers alone.
    SalvageSkipsAcked = "a salvage skips acked records that a child lacks",
    /// An update counts the records before its first entry as done.
    UnlistedIsDone = "whatever an update does not list is done",
    /// Frames beyond the log are applied.
    JournalNotCut = "saved state beyond the high-watermark is not cut",
    /// Frames beyond the log are passed over, and stay in the file.
    JournalCutInMemory = "saved state is cut, but not durably",
    /// A save does not go on while there is more.
    SavesOneUpdate = "an orderly stop saves only one update",
    /// Leases run out although nobody could extend them.
    NoGrace = "leases get no grace after a start",
    /// The table in memory is dropped, as at a start.
    ReopeningForgets = "a recovered log gets its table from the journal",
    /// The journal's older state overwrites that in memory.
    ReopeningReadsJournal = "the journal is applied to the table that is kept",
    /// New records inherit the state of lost ones.
    ReopeningNotCut = "the table is not cut to a shorter recovered log",
    /// A dead consumer's lease lasts for as long as writes fail.
    ReopeningGivesGrace = "each recovery of the log prolongs the leases",
    /// What the recovery has cut from the journal stays unsaved.
    ReopeningSavesChanges = "a recovered log saves only later changes",
    /// Every table begins with the same nonce.
    NoncesRepeat = "nonces are not drawn anew",
    /// An ack goes by the offset alone.
    AckWithAnyNonce = "a late ack ends another consumer's lease",
    /// The handover does not close the source's table.
    ServesAfterHandover = "the source serves on after the handover",
    /// The new owner does not wait for the handover.
    UncertainDelivered = "the target delivers records of uncertain state",
    /// An ack does not wait for the handover.
    UncertainLeasesStale = "the target calls leases stale that it does not know yet",
    /// The source takes every answer for applied.
    LostAnswerNotRepeated = "the changes of a lost answer are not sent again",
    /// The target takes answers in any order.
    LateAnswerApplied = "a late answer is applied over a newer one",
    /// The standby keeps what it knows beyond the promoted log.
    StandbyNotCut = "the standby is not cut at a promotion",
    /// The standby outlives a restart of the source.
    StandbyOfOtherSession = "the standby of another session is kept",
    /// Retries use up the bound of leases.
    WaitingCountsAsLease = "a waiting record counts as a lease",
    /// A record that the table offers is leased without a look at its time in the log.
    DueOnlyInTable = "the due time is not checked at the lease",
    /// The table is told that every clock is trusted.
    DoubtedClockReleases = "a doubted clock releases records",
    /// An update describes a record that waits for its time as done.
    ScheduledIsDone = "a scheduled record counts as done",
    /// A record whose time has not come is given back, and so counts towards a low bound of leases.
    NotDueWaitsAsRetry = "a record that is not due waits as a retry",
    /// The table gets no reading of the clock before a delivery.
    TableIgnoresClock = "the table does not follow the clock",
    /// A salvage sends key and value only.
    SalvageLosesDueTime = "a salvaged record loses its due time",
    /// A cursor sends key and value only.
    ChildLosesDueTime = "a child's record loses its due time",
    /// A repeat does not wait for the append of its first copy.
    RepeatAnsweredEarly = "a repeat is answered while its first copy is being written",
    /// The table is told that a refused append is durable.
    FailedIdStays = "the id of a failed write still counts",
    /// The table is read up to the log's end, past its fence.
    HiddenIdsCount = "a rebuilt table has the ids of hidden records",
    /// It is rerouted like any other record while its partition is closed.
    IdTakesSibling = "a record with a dedup id goes to a sibling",
    /// The owner goes by its own clock, not by the record's time of acceptance.
    WindowEndsAtArrival = "the window counts to a repeat's arrival",
    /// The log is not read for a repeat that is older than the table.
    IdsNotReadAgain = "a late repeat is judged by a table that has forgotten",
    /// Ids hold no segment back.
    IdsNotKept = "segments are deleted within the window",
    /// The owner gives a relayed record a time of its own.
    RelayAcceptedTwice = "a relayed record's two copies have different times",
    /// It goes into the WAL, as it does with a window.
    UnknownRelayTakesWal = "an until-done record is sent again after an unknown outcome",
    /// Every unfinished record counts.
    ExhaustedJobKeepsId = "a new job is dropped for one that has had its last delivery",
    /// The table is read from behind the last done record.
    IdsMissKeptRecords = "a rebuilt table lacks the ids of old unfinished records",
    /// The table is not read again when an append lifts the fence.
    IdsMissShownRecords = "a table lacks the ids of records that were hidden",
    /// An empty table stands in for the one that is being read.
    CancelBeforeIdsAreRead = "a cancel is answered from a partial table",
    /// The standby counts as the truth.
    UncertainRepeatDropped = "a repeat is judged before the handover",
    /// The owner leaves the save for later.
    CancelNotSaved = "a cancel is answered before it is saved",
    /// The checks of an append's ack are left out.
    CutOffOwnerCancels = "a cut-off owner says that it has cancelled",
    /// A postpone goes by the offset alone.
    PostponeWithAnyNonce = "a repeated postpone lowers the count again",
    /// The record is acked in place of the refusal.
    RejectDrops = "a reject without a dead-letter topic ends its record",
    /// Updates leave out the texts of retries.
    ReasonsStayBehind = "the reasons of retries are neither saved nor moved",
    /// The consumer's text is kept although its nack was stale.
    StaleNackGivesReason = "an earlier delivery's reason replaces the last one",
    /// A table begins with its burst.
    OpeningFillsBucket = "a restart or a move fills the bucket",
    /// Every change of settings makes a full bucket.
    AlterFillsBucket = "an alter fills the bucket",
    /// Every change of settings makes an empty bucket.
    AlterEmptiesBucket = "an alter that leaves the rate alone empties the bucket",
    /// The new owner does not wait for the handover.
    BothOwnersSpend = "both owners spend tokens before the handover",
    /// The new owner's bucket fills while the source still spends.
    HandoverKeepsTokens = "the target saves up tokens during the handover",
    /// It comes back like a postponed record.
    UnreadKeepsToken = "a record that is given back unread burns its token",
    /// The refund ignores the age of the lease, and the tokens that later leases have taken.
    LateReturnGivesToken = "a record that is given back returns a whole token",
    /// No record arrives to announce a token.
    NoTimerForToken = "the owner sets no timer for a token",
    /// Its lease is granted like a worker's.
    RedriveSpends = "a redrive spends tokens",
    /// The table takes its share for the rate of a topic with one partition.
    TokenIgnoresWindow = "a token does not wait for its partition's window",
    /// It is answered in a freeze, and dispatched later.
    OrderedTakesWal = "an ordered record takes the ingress WAL",
    /// It is rerouted in a freeze.
    OrderedTakesSibling = "an ordered record goes to a sibling",
    /// Records that were appended since the flip go out, as in any other topic.
    FreshBeforeHandover = "an ordered topic delivers before the handover",
    /// Saved jobs are delivered before their keys are known.
    RestoredJobGoesFirst = "a restored job overtakes an earlier record of its key",
    /// The table is not told that a spent record has left.
    DeadLetterKeepsKey = "a dead letter does not free its key",
    /// The owner does not read past a record that waits behind its key.
    IndexStopsAtWaitingKey = "a hot key holds the others back",
    /// The records of a key's run go to different consumers.
    RunIsSplit = "a key's run is divided among consumers",
    /// A restored job behind its key loses its lease, also where runs are delivered.
    FollowersStartAnew = "a new owner forgets the leases of a run",
    /// A crash then keeps a key's later ack without the earlier one.
    JournalSkipsAhead = "an ordered topic's first save has acks beyond its scan",
    /// As in any other topic.
    FramesAfterDamageCount = "an ordered topic's journal counts beyond a damaged frame",
    /// The promoted owner runs the key's older record again.
    SalvageSkipsAckedOfKey = "a salvage after a promotion skips an ordered topic's acked records",
    /// The ids and the summaries are cut at the log's end, not at its high-watermark.
    SummariesOfHiddenCount = "a new owner keeps the prepared ids of hidden records",
    /// They are kept when the source comes back with a shorter log.
    SummariesOutliveSession = "summaries outlive the records that they describe",
    /// The new owner does not compare the rules.
    PreparedIdsIgnoreRule = "prepared ids are used after a purge has freed them",
    /// The new owner reads nothing from its log.
    UncoveredIdsNotRead = "ids without a summary are not read",
    /// A summary is indexed although an earlier one is missing.
    IndexSkipsGap = "the standby's key index skips a gap",
    /// The standby takes updates as if it had no key index.
    LeasedStaysDeliverable = "a record that the source has leased stays deliverable",
    /// The purge reads the logs' ends at once.
    PurgeSkipsWals = "a purge does not wait for the ingress WALs",
    /// The WAL is looked at once.
    PurgeMissesReroute = "a purge does not wait for a rerouted record",
    /// No barrier follows the wait for the WALs.
    PurgeKeepsOwners = "a purge goes by the owners that it began with",
    /// The owner ignores the end that the order names.
    PurgeToPresentEnd = "a purge ends at the owner's present end",
    /// The owner ignores the epoch that the order names.
    PurgeInAnyEpoch = "a purge takes the end of another epoch",
    /// The heir obeys while the source still serves.
    PurgeBeforeHandover = "a table that awaits its handover takes a purge",
    /// The source obeys although its table is closed.
    PurgeAfterHandover = "a table that is handed over takes a purge",
    /// The owner leaves the save for later.
    PurgeNotSaved = "a purge is answered before it is saved",
    /// An old owner's disk may still hand records over.
    PurgeBeforeSalvage = "a purge succeeds while a promotion's old copy is not salvaged",
    /// A crash makes the WAL send purged records again.
    PurgeWithoutCheckpoint = "a purge does not save what the WAL has delivered",
    /// The source may not have heard of the pause.
    PauseBeforeHandover = "a pause is answered during a handover",
    /// Records that are reserved already are not waited for.
    PauseSkipsReads = "a pause is answered while records are being read",
    /// The owner goes by the metadata that it happens to have.
    DeletionWithoutBarrier = "acked records are deleted without a barrier",
    /// Records that were stored since the barrier count too.
    EndReadAfterBarrier = "a deletion reads the log's end after its barrier",
    /// Cursors do not bound a deletion.
    DeletionIgnoresChildren = "acked records are deleted that a child lacks",
    /// The frontier does not bound a deletion.
    DeletionIgnoresAcks = "records are deleted that nobody has acked",
    /// A crash then brings back some acked records, and not others.
    CompactionBeforeSave = "compaction goes by acks that are not saved",
    /// The record's segment does not stay.
    CompactionSkipsUnreadable = "compaction leaves out a record that it cannot read",
    /// A power cut leaves the name without the records.
    CompactedNamedBeforeSync = "a compacted segment gets its name before its sync",
    /// A power cut leaves neither.
    ReplacedDeletedBeforeRename = "segments are deleted before their replacement has its name",
    /// Segments overlap.
    RecoveryKeepsReplaced = "recovery keeps the segments that a compacted one replaces",
    /// As retention does.
    CompactionRaisesFrontier = "compaction raises the frontier to its end",
    /// An ordered topic's plan is taken as it is.
    CompactionLeavesOlderOfKey = "compaction removes a key's newer record before its older one",
    /// Each range goes by the acks at its own beginning.
    CompactionReadsAcksAgain = "an ordered topic's ranges are compacted by different acks",
    /// The target gets only the segments that appends wrote.
    CopyWithoutCompacted = "a copy leaves out compacted segments",
    /// Its recovery then shows a record beyond the capture, which both owners deliver.
    CaptureOfFailedLog = "a log whose sync has failed gives a capture",
    /// Every sealed segment goes while the log exceeds its limit.
    SizeLimitIgnoresAcks = "retention by size takes unfinished records as it takes acked ones",
    /// Only appends would let that segment go.
    QuotaCountsSparedSegment = "a quota counts the segment that retention by size spares",
    /// Records that arrive between its last look and its parking wake nobody.
    ParksWithoutLooking = "a consumer parks without looking at the ready partitions",
    /// The record's only wake-up is lost with it.
    LeaverKeepsTurn = "a woken consumer that leaves wakes no other",
    /// The rest of a batch waits.
    ServedConsumerKeepsTurn = "a consumer that leaves records behind wakes no other",
    /// A consumer of one partition is woken for another.
    WakeIgnoresPartition = "a record wakes a consumer that cannot take it",
    /// Whatever is left in the partition.
    LeaseClearsFlag = "a lease clears its shard's flag",
    /// A nacked record is not announced.
    SettleIsNotPublished = "a settle does not set its shard's flag",
    /// No record arrives to announce a retry.
    NoTimerForDueTime = "the owner sets no timer for a due time",
    /// Nobody polls the other owners any more.
    HeadLeavesInSilence = "the head of a line leaves without handing its place on",
    /// The owner has named a topic in it, and watches that no longer.
    WatchIgnoresLostAnswer = "a watch goes on after an answer was lost",
    /// The watcher has given that call up.
    EndedWatchCallAnswers = "a watch's call names topics after a later call has come",
    /// Neither its frames nor its digest are checked.
    TailNotVerified = "the tail that comes with a capture is not verified",
    /// The flip is proposed while the tail may still be lost.
    FlipBeforeSync = "the target's sync overlaps the flip",
    /// An append in flight goes out before its sync.
    FollowsUnsynced = "the source sends a record that is not durable",
    /// The end state syncs only what came after the capture.
    FollowedNotSynced = "records that were followed after the preparation are not synced",
    /// Its high-watermark is the end of the staged records.
    PromotionShowsFollowed = "a promotion shows records that its source has not shown",
    /// The staged records change after they were taken for the capture.
    FollowsIntoPromotion = "the target follows on during a promotion",
    /// Only operators see the manifests that a long pass asks for.
    PassReportIgnored = "a report that comes during a pass does not count for the gate",
    /// A restart while the owner is away finds an older high-watermark.
    PauseKeepsOldReport = "the target pauses without saving what it has heard",
    /// A restart while the owner is away loses followed records.
    PauseWithoutSync = "the target pauses without syncing what it has followed",
    /// The staging goes back to what the preparation has synced.
    RollbackDropsFollowed = "a rollback discards the records that were followed",
    /// They are left to the freeze, which never comes.
    ReportedTailStays = "a copy that has caught up does not fetch its last report's tail",
    /// A promotion goes by the report alone.
    FollowedStayHidden = "a stream names no high-watermark",
    /// The source takes every durable record for shown.
    StreamNamesHidden = "a stream names a high-watermark that its source has not reached",
    /// The target hears of records that are not sent yet.
    NamedHwmRaisesGate = "a stream names the source's high-watermark ahead of its bytes",
    /// The old owner stores the followed records again.
    SalvageFromReport = "a named high-watermark does not raise the salvage point",
    /// R1.
    R1 = "R1: a session and an install beside an old copy",
    /// R2.
    R2 = "R2: deletes the partition's directory, not the copy",
    /// R3.
    R3 = "R3: the install mark is forgotten, the unknown copy reclaimed",
    /// R4.
    R4 = "R4: staged bytes count without their digest",
    /// R5.
    R5 = "R5: handoff ids repeat, a second begin is taken",
    /// R6.
    R6 = "R6: a promotion does not name a death",
    /// R7.
    R7 = "R7: only the latest ended epoch is remembered",
    /// The staging of an owner that was given up is deleted like any other.
    JanitorBeforeSalvage = "the janitor runs before a staging's salvage",
    /// A new move takes such a staging for its own.
    AdoptionBeforeSalvage = "a new move adopts a staging before its salvage",
    /// All staged records are salvaged, also the hidden ones.
    RescuePassesHwm = "a staging's salvage passes the high-watermark",
    /// A staging is salvaged without a report of its move.
    RescueTakesUnverified = "a staging's salvage takes unverified bytes",
    /// R8.
    R8 = "R8: no check before the ack, no settle before the salvage",
    /// R9.
    R9 = "R9: salvage starts at the wrong one of the two points",
    /// R10.
    R10 = "R10: a lease counts before its commit index is applied",
    /// R11.
    R11 = "R11: a node that is marked dead gets a lease",
    /// R12.
    R12 = "R12: what an earlier move was told promotes under a new one",
    /// R13.
    R13 = "R13: only the session's memory asks for a lease",
    /// R14.
    R14 = "R14: targets are set while the owner is dead",
    /// R15.
    R15 = "R15: the rename carries the handoff's mark before any capture",
    /// R15.
    HeirOpensUncaptured = "R15: an heir opens a copy that has no capture",
    /// R16.
    R16 = "R16: the mark of a capture counts without its tail",
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
