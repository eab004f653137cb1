//! Each rule that is switched off is noticed by a check.

use crate::search::holds_only_with_each_rule;
use narad_sim::labs::catch;
use narad_sim::mutation::Mutation;
use narad_sim::report;

#[test]
fn every_rule_that_is_switched_off_is_noticed() {
    let mut missed = Vec::new();
    for mutation in Mutation::ALL {
        let (is_caught, line) = catch(*mutation);
        report::say(&line);
        if !is_caught {
            missed.push(mutation);
        }
    }
    assert!(missed.is_empty(), "nothing notices {missed:?}");
}

#[test]
fn votes_survive_a_restore_and_each_of_their_rules_is_needed() {
    use narad_sim::forgetting::{Mutation, check};
    let mutations = [
        (Mutation::VoteOvertakesEntry, "lacks a committed entry"),
        (Mutation::CopyVotesAtOnce, "leader"),
        (Mutation::LearnerVotes, "lacks a committed entry"),
    ];
    holds_only_with_each_rule("votes", check, &mutations);
}

#[test]
fn a_copy_never_touches_its_original_and_each_of_its_rules_is_needed() {
    use narad_sim::drill::{Mutation, check};
    let mutations = [
        (Mutation::KeepsAddresses, "address of a running original"),
        (Mutation::IgnoresLeader, "leads beside a leader"),
        (Mutation::AsksSavedAddresses, "settings do not name"),
        (Mutation::KeepsIdentity, "accepts a node of a new cluster"),
    ];
    holds_only_with_each_rule("restore drills", check, &mutations);
}

#[test]
fn votes_go_to_living_nodes_and_each_of_their_rules_is_needed() {
    use narad_sim::voters::{Mutation, check};
    let mutations = [
        (Mutation::DeadVoterKeepsItsVote, "keeps its vote"),
        (Mutation::RestartCostsTheVote, "short absence"),
        (Mutation::ReplacedInTwoChanges, "a change"),
        (Mutation::ReplacedVoterIsExpelled, "dropped out"),
        (Mutation::SilenceIsNotSeen, "costs the quorum"),
        (Mutation::LeavesWithoutCounting, "leaving costs the quorum"),
    ];
    holds_only_with_each_rule("voters", check, &mutations);
}

#[test]
fn clusters_with_the_same_ids_stay_apart_and_each_of_their_rules_is_needed() {
    use narad_sim::namesakes::{Mutation, check};
    let mutations = [
        (Mutation::TrustsBareId, "another cluster's message"),
        (Mutation::AnyProcessVouches, "another cluster's message"),
        (Mutation::DisksAreNotCompared, "another cluster's message"),
        (Mutation::OnlyFoundersCallBack, "another cluster's message"),
        (Mutation::FoundersWaitForIdentity, "refuses a member"),
    ];
    holds_only_with_each_rule("namesakes", check, &mutations);
}

#[test]
fn a_first_node_gives_way_to_its_old_cluster_and_each_of_its_rules_is_needed() {
    use narad_sim::first_node::{Mutation, check};
    let mutations = [
        (Mutation::CallIsOnlyRefused, "second cluster"),
        (Mutation::StopIsNotSaved, "second cluster"),
        (Mutation::RestartedNodeStops, "has stopped a cluster"),
        (Mutation::JoinedNodeStops, "has stopped a cluster"),
    ];
    holds_only_with_each_rule("first node", check, &mutations);
}

#[test]
fn a_wal_that_went_back_in_time_loses_no_new_record() {
    use narad_sim::senders::{Mutation, check};
    let mutations = [
        (Mutation::StartContinuesSequences, "K1"),
        (Mutation::PendingRecordsChangeSender, "doubles"),
        (Mutation::SlotIsTakenEarly, "doubles"),
        (Mutation::MarksPileUp, "more marks"),
    ];
    holds_only_with_each_rule("senders", check, &mutations);
}

#[test]
fn a_child_stores_each_record_once_however_often_its_parent_is_recovered() {
    use narad_sim::streams::{Mutation, check};
    let mutations = [
        (Mutation::CursorComesFromDisk, "twice"),
        (Mutation::StreamIsForgotten, "twice"),
        (Mutation::CursorIsNotCut, "never gets"),
        (Mutation::StreamIsReused, "never gets"),
    ];
    holds_only_with_each_rule("streams", check, &mutations);
}

#[test]
fn a_schedule_stores_one_job_for_each_time_or_counts_a_skip() {
    use narad_sim::scheduling::{Mutation, check};
    let mutations = [
        (Mutation::ClaimIsUnguarded, "stored twice"),
        (Mutation::ClaimIsRerouted, "stored twice"),
        (Mutation::MarksAreForgotten, "stored twice"),
        (Mutation::SequenceOmitsRecoveries, "job is lost"),
        (Mutation::SequenceCountsRuns, "job is lost"),
        (Mutation::RefusedRunIsClosed, "job is lost"),
        (Mutation::MissesAreNotCounted, "without being counted"),
        (Mutation::SetBeginsAnew, "without being counted"),
        (Mutation::SetResumes, "paused"),
        (Mutation::DoubtedClockCounts, "early"),
    ];
    holds_only_with_each_rule("scheduling", check, &mutations);
}

#[test]
fn the_last_record_of_a_key_runs_and_replaces_only_waiting_jobs() {
    use narad_sim::replacing::{Mutation, check};
    let mutations = [
        (Mutation::KeysCollide, "without a successor"),
        (Mutation::LateIsNotMarked, "J16"),
        (Mutation::SummaryOmitsLateness, "J16"),
        (Mutation::SummaryOmitsStoreTime, "not spared"),
        (Mutation::StandbyReplaces, "a leased job"),
        (Mutation::IndexSkipsGap, "never runs"),
        (Mutation::HiddenRecordIsIndexed, "without a successor"),
        (Mutation::IndexStopsEarly, "an outdated job"),
    ];
    holds_only_with_each_rule("replacing", check, &mutations);
}

#[test]
fn keys_take_turns_and_keep_their_bound() {
    use narad_sim::fairness::{Mutation, check};
    let mutations = [
        (Mutation::KeysCollide, "passed twice"),
        (Mutation::IndexStopsEarly, "passed twice"),
        (Mutation::LeaseKeysAreNotAwaited, "its bound"),
        (Mutation::BoundedTopicPrefetches, "its bound"),
        (Mutation::DueKeysAreNotRead, "J3: a"),
        (Mutation::DelayedJobGetsLine, "takes memory"),
    ];
    holds_only_with_each_rule("fairness", check, &mutations);
}

#[test]
fn keys_take_turns_across_partitions_and_nodes() {
    use narad_sim::turns::{Mutation, check};
    let mutations = [
        (Mutation::CeilingIsIgnored, "equal keys"),
        (Mutation::OwnerTellsNoLevel, "J18"),
        (Mutation::LevelIsTrustedLong, "J18"),
        (Mutation::EmptyOwnerRests, "quiet key"),
        (Mutation::KeysAreNotWeighed, "equal keys"),
        (Mutation::BatchSizeIsIgnored, "in batches"),
    ];
    holds_only_with_each_rule("turns", check, &mutations);
}

#[test]
fn the_purge_of_a_key_ends_its_earlier_jobs_and_no_others() {
    use narad_sim::purging_keys::{Mutation, check};
    let mutations = [
        (Mutation::KeyIsIgnored, "another key's job"),
        (Mutation::GapsAreJoined, "another key's job"),
        (Mutation::EndIsNotKept, "a newer job"),
        (Mutation::UnknownKeysAreNotRead, "is left"),
        (Mutation::HeadGoesFirst, "its predecessor"),
        (Mutation::AnswerIsNotSaved, "is left"),
        (Mutation::RepeatKeepsEnd, "is left"),
        (Mutation::ProgressIsInherited, "is left"),
    ];
    holds_only_with_each_rule("purging keys", check, &mutations);
}

#[test]
fn a_source_that_went_back_in_time_loses_no_staged_or_new_record() {
    use narad_sim::rewinding::{Mutation, check};
    let mutations = [
        (Mutation::ResetDropsLongerSegment, "K2"),
        (Mutation::PrefixesCheckedOnce, "lost:"),
        (Mutation::CancelSkipsComparison, "K2"),
        (Mutation::ReopeningIsIgnored, "K1"),
    ];
    holds_only_with_each_rule("rewinding", check, &mutations);
}

#[test]
fn a_backup_has_every_earlier_job_and_each_of_its_rules_is_needed() {
    use narad_sim::backups::{Mutation, check};
    let mutations = [
        Mutation::PinnedWalIsCleaned,
        Mutation::WalIsCutWithLogs,
        Mutation::LogIsCutEarly,
        Mutation::NewLogIsNotPinned,
        Mutation::LostPinIsIgnored,
        Mutation::DetourKeepsStream,
        Mutation::DisconnectionIsIgnored,
        Mutation::BeginsBeforeSalvage,
    ];
    holds_only_with_each_rule("backups", check, &mutations.map(|off| (off, "lost:")));
}

#[test]
fn a_forgotten_disk_hands_over_exactly_what_the_cluster_lacks() {
    use narad_sim::salvaging::{Mutation, check};
    let mutations = [
        (Mutation::ForgetDropsPoint, "K3"),
        (Mutation::PointOutlivesSuccessor, "P1"),
        (Mutation::LostTopicCountsAsDeleted, "K4"),
    ];
    holds_only_with_each_rule("salvaging", check, &mutations);
}

#[test]
fn lent_votes_return_and_each_of_their_rules_is_needed() {
    use narad_sim::voters::loans::{Mutation, check};
    let mutations = [
        (Mutation::LoansAreNotKept, "drifted"),
        (Mutation::RestoreLendsNothing, "drifted"),
        (Mutation::ReturnsAtOnce, "flapping"),
        (Mutation::ReturnsWithoutCounting, "costs the quorum"),
    ];
    holds_only_with_each_rule("loans", check, &mutations);
}

#[test]
fn a_false_alarm_costs_only_a_detour_and_each_of_its_rules_is_needed() {
    use narad_sim::detours::{Mutation, check};
    let mutations = [
        (Mutation::SendFinishesByCount, "lost:"),
        (Mutation::SendPassesReroute, "lost:"),
        (Mutation::RerouteIsNotSaved, "doubled:"),
        (Mutation::SilenceCountsAsRefusal, "doubled:"),
        (Mutation::FailedWriteCountsAsRefusal, "doubled:"),
        (Mutation::FailureIsForgotten, "failed partition"),
        (Mutation::RestartForgetsDoubt, "doubled:"),
        (Mutation::IdTakesDetour, "J5"),
        (Mutation::OrderedKeyTakesDetour, "J6"),
        (Mutation::RateShareGrows, "J13"),
        (Mutation::RefillJumpsAhead, "lost:"),
        (Mutation::OnlyFrontierIsSaved, "doubled:"),
        (Mutation::RerouteRaisesMark, "lost:"),
        (Mutation::StopAbandonsSends, "doubled:"),
        (Mutation::CompactionRenumbers, "doubled:"),
        (Mutation::CompactionDropsOpenSends, "lost:"),
        (Mutation::StoppedWalSendsNothing, "lost:"),
        (Mutation::RecoveryForgetsDone, "doubled:"),
    ];
    holds_only_with_each_rule("detours", check, &mutations);
}
