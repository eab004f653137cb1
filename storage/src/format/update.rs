//! The bytes of an update of a lease table, in a journal and between nodes.

use narad_core::leases::{JobStateChange, LeaseTableUpdate};

/// The first byte. A new field needs a new version.
const VERSION: u8 = 1;
/// The version of an update that has reasons.
const WITH_REASONS: u8 = 2;

/// The bytes are damaged, or of a later version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("delivery state that this release cannot read")]
pub struct BadUpdate;

/// An update's bytes.
#[must_use]
pub fn encode_update(update: &LeaseTableUpdate) -> Vec<u8> {
    let is_reason = |change: &JobStateChange| matches!(change, JobStateChange::Reason(..));
    let has_reasons = update.changes.iter().any(is_reason);
    let version = if has_reasons { WITH_REASONS } else { VERSION };
    postcard::to_allocvec(&(version, update)).expect("integers and lists can be encoded")
}

/// Reads an update.
///
/// # Errors
/// [`BadUpdate`].
pub fn decode_update(bytes: &[u8]) -> Result<LeaseTableUpdate, BadUpdate> {
    match bytes.split_first() {
        Some((&(VERSION | WITH_REASONS), rest)) => {
            postcard::from_bytes(rest).map_err(|_| BadUpdate)
        }
        _ => Err(BadUpdate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{Nonce, Offset};
    use narad_core::leases::{JobSnapshot, OffsetRange};

    #[test]
    fn an_update_has_the_bytes_of_version_1() {
        let leased = JobSnapshot {
            offset: Offset(0),
            deliveries: 1,
            silences: 0,
            due_in_ms: 95,
            nonce: Some(Nonce(1_000)),
            held_ms: Some(5),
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

    #[test]
    fn a_reason_makes_it_version_2() {
        let update = LeaseTableUpdate {
            frontier: Offset(0),
            whole: false,
            more: false,
            changes: vec![JobStateChange::Reason(Offset(9), "no".into())],
        };
        let bytes = [2, 0, 0, 0, 1, 2, 9, 2, b'n', b'o'];
        assert_eq!(encode_update(&update), bytes);
        assert_eq!(decode_update(&bytes), Ok(update));
    }
}
