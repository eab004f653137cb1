//! The bytes of an update of a lease table, in a journal and between nodes.

use narad_core::ids::Offset;
use narad_core::leases::{JobStateChange, LeaseTableUpdate, ReasonRef};

/// The first byte. A new field needs a new version.
const VERSION: u8 = 1;
/// The version of an update that has reasons of exhausted records.
const WITH_REASONS: u8 = 2;
/// Begins the reasons of retries. They follow the update, where releases before 0.16.0 do not look,
/// so they need no version.
const RETRY_REASONS: u8 = 1;
/// Begins the done ranges of an ingress WAL, which follow an update without changes.
const WAL_RANGES: u8 = 2;

/// The bytes are damaged, or of a later version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("delivery state that this release cannot read")]
pub struct BadUpdate;

/// An update's bytes.
pub fn encode_update(update: &LeaseTableUpdate) -> Vec<u8> {
    let is_reason = |change: &JobStateChange| matches!(change, JobStateChange::Reason(..));
    let has_reasons = update.changes.iter().any(is_reason);
    let version = if has_reasons { WITH_REASONS } else { VERSION };
    let jobs = update.changes.iter().filter_map(|change| match change {
        JobStateChange::Job(job) => Some(job.reason),
        JobStateChange::Done(_) | JobStateChange::Reason(..) => None,
    });
    let bytes = if jobs.clone().all(|reason| reason == ReasonRef::NONE) && update.reasons.is_empty()
    {
        postcard::to_allocvec(&(version, update))
    } else {
        let reasons = (RETRY_REASONS, &update.reasons, Vec::from_iter(jobs));
        postcard::to_allocvec(&(version, update, reasons))
    };
    bytes.expect("integers and lists can be encoded")
}

/// Reads an update.
///
/// # Errors
/// [`BadUpdate`].
pub fn decode_update(bytes: &[u8]) -> Result<LeaseTableUpdate, BadUpdate> {
    let Some((&(VERSION | WITH_REASONS), rest)) = bytes.split_first() else {
        return Err(BadUpdate);
    };
    let (mut update, rest): (LeaseTableUpdate, _) =
        postcard::take_from_bytes(rest).map_err(|_| BadUpdate)?;
    // Reasons are hints, so the update counts without them.
    if let Ok((RETRY_REASONS, texts, reasons)) =
        postcard::from_bytes::<(u8, _, Vec<ReasonRef>)>(rest)
    {
        update.reasons = texts;
        let mut reasons = reasons.into_iter();
        for change in &mut update.changes {
            if let JobStateChange::Job(job) = change {
                job.reason = reasons.next().unwrap_or_default();
            }
        }
    }
    Ok(update)
}

/// The update with an ingress WAL's done ranges. As changes, they would take four times the space.
pub(crate) fn encode_wal_update(packed_ranges: &[u8], whole: bool) -> Vec<u8> {
    let mut bytes = encode_update(&LeaseTableUpdate {
        frontier: Offset(0),
        whole,
        more: false,
        changes: Vec::new(),
        reasons: Vec::new(),
    });

    bytes.push(WAL_RANGES);
    bytes.extend(packed_ranges);
    bytes
}

/// The packed ranges of an ingress WAL's update.
pub(crate) fn decode_wal_update(bytes: &[u8]) -> Option<&[u8]> {
    let (_, rest) = postcard::take_from_bytes::<LeaseTableUpdate>(bytes.get(1..)?).ok()?;
    rest.strip_prefix(&[WAL_RANGES])
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{MonoMs, Nonce};
    use narad_core::leases::{JobSnapshot, LeaseTable, LeaseUpdateReceiver, OffsetRange, Settle};

    #[test]
    fn an_update_has_the_bytes_of_version_1() {
        let leased = JobSnapshot {
            offset: Offset(0),
            deliveries: 1,
            silences: 0,
            due_in_ms: 95,
            nonce: Some(Nonce(1_000)),
            held_ms: Some(5),
            reason: ReasonRef::NONE,
        };
        let due = JobSnapshot {
            offset: Offset(2),
            due_in_ms: -1,
            nonce: None,
            held_ms: None,
            ..leased
        };
        let done = OffsetRange {
            from: Offset(1),
            to: Offset(2),
        };
        let update = LeaseTableUpdate {
            frontier: Offset(0),
            whole: true,
            more: false,
            changes: vec![
                JobStateChange::Job(leased),
                JobStateChange::Done(done),
                JobStateChange::Job(due),
            ],
            reasons: Vec::new(),
        };

        let bytes = [
            &[1, 0, 1, 0, 3][..],
            &[1, 0, 1, 0, 190, 1, 1, 232, 7, 1, 5],
            &[0, 1, 2],
            &[1, 2, 1, 0, 1, 0, 0],
        ]
        .concat();

        assert_eq!(encode_update(&update), bytes);
        assert_eq!(decode_update(&bytes), Ok(update));
        assert!((0..bytes.len()).all(|len| decode_update(&bytes[..len]).is_err()));
        assert!(decode_update(&[&[3], &bytes[1..]].concat()).is_err());
    }

    /// The first update of a table whose records wait for a retry, each with one of these reasons.
    fn retries<'a>(reasons: impl Iterator<Item = &'a str>) -> LeaseTableUpdate {
        let mut table = LeaseTable::new(Offset(0), Nonce(1));
        let now = MonoMs(0);
        table.track_changes_for(LeaseUpdateReceiver::Journal);
        for (offset, reason) in (0..).map(Offset).zip(reasons) {
            table.reserve_for_delivery(now, offset.plus(1), 1, true);
            let nonce = table.grant(offset, now, 9).unwrap().nonce;
            table
                .settle(offset, nonce, Settle::Nack { delay_ms: 5 }, now)
                .unwrap();
            table.record_failure_reason(offset, reason);
        }
        table.next_sync_update(LeaseUpdateReceiver::Journal, now)
    }

    #[test]
    fn the_reasons_of_retries_follow_the_bytes_that_older_releases_read() {
        let plain = retries([""; 4].into_iter());
        let update = retries(["no", "", "a", "no"].into_iter());
        let trailer = [1, 2, 2, b'n', b'o', 1, b'a', 4, 2, 0, 3, 2];
        let bytes = [&encode_update(&plain)[..], &trailer].concat();
        assert_eq!(encode_update(&update), bytes);
        assert_eq!(decode_update(&bytes), Ok(update));
        assert_eq!(
            decode_update(&bytes[..bytes.len() - 1]).as_ref(),
            Ok(&plain)
        );
        // Releases before 0.16.0 read an update with this call.
        assert_eq!(
            (bytes[0], postcard::from_bytes(&bytes[1..])),
            (VERSION, Ok(plain))
        );
    }

    #[test]
    fn retries_with_one_reason_take_less_than_two_bytes_more_each() {
        let long = "x".repeat(512);
        let jobs = narad_core::defaults::LEASE_UPDATE_CHANGES_MAX;
        let [without, with] = ["", &long]
            .map(|reason| encode_update(&retries(std::iter::repeat_n(reason, jobs))).len());
        assert!((jobs..2 * jobs).contains(&(with - without)));
    }

    #[test]
    fn a_reason_makes_it_version_2() {
        let update = LeaseTableUpdate {
            frontier: Offset(0),
            whole: false,
            more: false,
            changes: vec![JobStateChange::Reason(Offset(9), "no".into())],
            reasons: Vec::new(),
        };
        let bytes = [2, 0, 0, 0, 1, 2, 9, 2, b'n', b'o'];
        assert_eq!(encode_update(&update), bytes);
        assert_eq!(decode_update(&bytes), Ok(update));
    }
}
