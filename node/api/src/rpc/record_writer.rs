//! Writes stored records into a response. Large values are lent to it instead of copied.

use narad_schema::common_capnp::record;
use narad_storage::{RecordRef, StoredRecord};
use narad_wire::convert::write_record;
use narad_wire::rpc::{Lender, with_lender, with_message_capacity};

/// A shorter value is copied, so that it can share a write with other responses.
const LENT_MIN_BYTES: usize = 32 << 10;
/// The place of `value` among the pointers of a `Record`.
const VALUE_POINTER: usize = 1;

struct LentValue(StoredRecord);

impl AsRef<[u8]> for LentValue {
    fn as_ref(&self) -> &[u8] {
        self.0.get().value
    }
}

/// The length of the record's value, if that is worth lending. Small records are not decoded.
fn lent_bytes(record: &StoredRecord) -> Option<usize> {
    (record.bytes() >= LENT_MIN_BYTES).then(|| record.get().value.len())
}

pub(super) struct RecordWriter {
    lender: Option<Lender>,
    last_lent: Option<StoredRecord>,
}

impl RecordWriter {
    /// Runs `make`, which first accesses a response that is `message_bytes` long with `records`.
    pub(super) fn begin<'a, T>(
        records: impl Iterator<Item = &'a StoredRecord>,
        message_bytes: usize,
        make: impl FnOnce() -> T,
    ) -> (T, Self) {
        let lent_bytes: usize = records.filter_map(lent_bytes).sum();
        let make = || with_message_capacity(message_bytes.saturating_sub(lent_bytes), make);
        let (response, lender) = match lent_bytes {
            0 => (make(), None),
            _ => with_lender(make),
        };

        let last_lent = None;
        (response, Self { lender, last_lent })
    }

    pub(super) fn write(&mut self, mut builder: record::Builder<'_>, record: &StoredRecord) {
        let (Some(lender), Some(_)) = (&self.lender, lent_bytes(record)) else {
            return write_record(builder, record.get());
        };

        let without_value = RecordRef {
            value: &[],
            ..record.get()
        };
        write_record(builder.reborrow(), without_value);

        // The records of one batch follow each other, and the first counts for all of it.
        let retained_bytes = match self.last_lent.replace(record.clone()) {
            Some(last) if last.shares_memory_with(record) => 0,
            _ => record.retained_bytes(),
        };
        let value = Box::new(LentValue(record.clone()));
        lender.lend(builder.into_reader(), VALUE_POINTER, value, retained_bytes);
    }
}
