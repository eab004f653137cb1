//! Encodes and decodes records in Cap'n Proto messages.

use super::list_len;
use crate::error::WireError;
use narad_core::ids::WallMs;
use narad_core::record::{Extras, ExtrasRef, Fields};
pub use narad_core::record::{Record, RecordRef};
use narad_schema::common_capnp::record;

/// Borrows a record's time, key and value from a message, without its extras.
fn content_ref(reader: record::Reader<'_>) -> Result<RecordRef<'_>, WireError> {
    let key = if reader.has_key() {
        Some(reader.get_key()?)
    } else {
        None
    };
    Ok(RecordRef {
        time: WallMs(reader.get_time_ms()),
        key,
        value: reader.get_value()?,
        extras: ExtrasRef::default(),
    })
}

/// Appends a record's encoded extras (headers, due time and dedup id) to a buffer.
fn read_extras(reader: record::Reader<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let fields = Fields {
        at: Some(WallMs(reader.get_at_ms())).filter(|at| at.0 > 0),
        delay_ms: reader.get_delay_ms(),
        dedup_id: reader
            .has_dedup_id()
            .then(|| reader.get_dedup_id())
            .transpose()?,
        accepted: Some(WallMs(reader.get_accepted_ms()))
            .filter(|at| at.0 > 0 && reader.has_dedup_id()),
    };
    if !reader.has_headers() && fields == Fields::default() {
        return Ok(());
    }

    let mut result = Ok(());
    let headers = reader.get_headers()?.iter().map_while(|header| {
        let read = || Ok((header.get_name()?.as_bytes(), header.get_value()?));
        read()
            .map_err(|error: capnp::Error| result = Err(error))
            .ok()
    });
    Extras::encode(fields, headers, out);
    Ok(result?)
}

/// Copies a record out of a message, with its headers, due time and dedup id.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid record.
pub fn read_record(reader: record::Reader<'_>) -> Result<Record, WireError> {
    let mut extras = Vec::new();
    read_extras(reader, &mut extras)?;
    Ok(Record {
        extras: extras.into(),
        ..content_ref(reader)?.to_record()
    })
}

/// Borrows records without copying their keys and values. Their headers, due times and dedup ids
/// are encoded in `buffer`.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid list.
pub fn record_refs<'a>(
    list: capnp::struct_list::Reader<'a, record::Owned>,
    buffer: &'a mut Vec<u8>,
) -> Result<Vec<RecordRef<'a>>, WireError> {
    let mut records = Vec::with_capacity(list.len() as usize);
    let mut places = Vec::new();
    for reader in list {
        let start = buffer.len();
        read_extras(reader, buffer)?;
        places.extend((start < buffer.len()).then_some((records.len(), start..buffer.len())));
        records.push(content_ref(reader)?);
    }
    for (index, place) in places {
        records[index].extras = ExtrasRef(&buffer[place]);
    }
    Ok(records)
}

/// Encodes a record into a Cap'n Proto message.
pub fn write_record(mut builder: record::Builder<'_>, record: RecordRef<'_>) {
    if let Some(key) = record.key {
        builder.set_key(key);
    }
    builder.set_value(record.value);
    builder.set_time_ms(record.time.0);
    if !record.extras.is_empty() {
        write_extras(builder, record.extras);
    }
}

fn write_extras(mut builder: record::Builder<'_>, extras: ExtrasRef<'_>) {
    let fields = extras.fields();
    let headers = extras.raw_headers();
    // On the wire 0 means "no due time", so the Unix epoch is sent as 1 ms to let the node reject
    // it.
    builder.set_at_ms(fields.at.map_or(0, |at| at.0.max(1)));
    builder.set_delay_ms(fields.delay_ms);
    if let Some(id) = fields.dedup_id {
        builder.set_dedup_id(id);
        builder.set_accepted_ms(fields.accepted.unwrap_or_default().0);
    }
    let mut list = builder.init_headers(list_len(headers.clone().count()));
    for (index, (name, value)) in (0u32..).zip(headers) {
        let mut header = list.reborrow().get(index);
        header.set_name(capnp::text::Reader(name));
        header.set_value(value);
    }
}

/// Copies a list of records out of a message.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid list.
pub fn read_records(
    list: capnp::struct_list::Reader<'_, record::Owned>,
) -> Result<Vec<Record>, WireError> {
    list.iter().map(read_record).collect()
}

/// Bytes of keys and values in a list, without copying.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid list.
pub fn records_bytes(
    list: capnp::struct_list::Reader<'_, record::Owned>,
) -> Result<usize, WireError> {
    let mut bytes = 0usize;
    for record in list.iter() {
        bytes = bytes.saturating_add(content_ref(record)?.content_bytes());
    }
    Ok(bytes)
}

/// Writes records into a list of the same length.
///
/// # Panics
/// When the list has another length.
pub fn write_records<'a>(
    mut list: capnp::struct_list::Builder<'_, record::Owned>,
    records: impl ExactSizeIterator<Item = RecordRef<'a>>,
) {
    assert_eq!(
        list.len() as usize,
        records.len(),
        "the list was made for another number of records"
    );
    for (index, record) in (0u32..).zip(records) {
        write_record(list.reborrow().get(index), record);
    }
}
