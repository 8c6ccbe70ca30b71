//! Writes and reads the uncompressed batches of internal topics, whose keys and headers matter to the broker.

use bytes::BufMut;

use super::read::{read_length, read_varint, read_varlong};
use super::write::{begin_batch, end_batch, put_varint};
use super::{CODEC_MASK, HEADER_BYTES, Header};
use crate::types::Offset;

/// A record of an internal topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: Option<Vec<u8>>,
    /// `None` in a tombstone.
    pub value: Option<Vec<u8>>,
    /// Names and values.
    pub headers: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Encodes at least one entry as a batch whose records have the timestamp `time_ms`.
pub fn from_entries(entries: impl ExactSizeIterator<Item = Entry>, time_ms: u64) -> Vec<u8> {
    let mut batch = Vec::new();
    let mut record = Vec::new();
    begin_batch(&mut batch, 0, entries.len() as u64, time_ms);
    for (delta, entry) in (0..).zip(entries) {
        record.clear();
        // The attributes and the time delta.
        record.put_slice(&[0, 0]);
        put_varint(&mut record, delta);
        put_field(&mut record, entry.key.as_deref());
        put_field(&mut record, entry.value.as_deref());
        put_varint(&mut record, entry.headers.len() as i64);
        for (name, value) in &entry.headers {
            put_field(&mut record, Some(name));
            put_field(&mut record, Some(value));
        }
        put_field(&mut batch, Some(&record));
    }
    end_batch(&mut batch, Offset(0));
    batch
}

pub(super) fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(out, field.map_or(-1, |bytes| bytes.len() as i64));
    out.put_slice(field.unwrap_or_default());
}

/// Decodes the records of a complete batch. Returns `None` if it is compressed or malformed.
pub fn entries(header: &Header, batch: &[u8]) -> Option<Vec<Entry>> {
    let mut rest = batch.get(HEADER_BYTES..).filter(|_| header.attributes & CODEC_MASK == 0)?;
    (0..header.count).map(|_| read_entry(read_field(&mut rest).ok()??).ok()).collect()
}

fn read_entry(record: &[u8]) -> std::io::Result<Entry> {
    // Skip the attributes.
    let rest = &mut record.get(1..).unwrap_or_default();
    let _time_delta = read_varlong(rest)?;
    let _offset_delta = read_varint(rest)?;
    let owned = |rest: &mut &[u8]| read_field(rest).map(|field| field.map(<[u8]>::to_vec));
    let mut entry = Entry { key: owned(rest)?, value: owned(rest)?, headers: Vec::new() };
    for _ in 0..read_length(rest)? {
        entry.headers.push((owned(rest)?.unwrap_or_default(), owned(rest)?.unwrap_or_default()));
    }
    Ok(entry)
}

/// Reads a length and that many bytes. A negative length stands for null.
#[inline]
pub(super) fn read_field<'a>(rest: &mut &'a [u8]) -> std::io::Result<Option<&'a [u8]>> {
    let Ok(length) = usize::try_from(read_varint(rest)?) else { return Ok(None) };
    rest.split_off(..length).map(Some).ok_or_else(|| std::io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::kafka::RecordBatch;

    #[test]
    fn entries_survive_a_round_trip_through_a_valid_batch() {
        let headers = vec![(b"name".to_vec(), b"value".to_vec())];
        let sent = vec![
            Entry { key: Some(b"key".to_vec()), value: Some(vec![7; 300]), headers },
            Entry { key: Some(Vec::new()), ..Entry::default() },
        ];
        let batch = from_entries(sent.clone().into_iter(), 5);
        assert_eq!(RecordBatch::parse(&batch).unwrap().count(), 2);
        let header = Header::read(&batch).unwrap();
        assert_eq!((entries(&header, &batch), entries(&header, &batch[..batch.len() - 1])), (Some(sent), None));
    }
}
