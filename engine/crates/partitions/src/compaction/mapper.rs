//! The first phase of a pass: finds the newest record of each key among the dirty records.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use siphasher::sip128::SipHasher13;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::Header;
use walrus_common::records::kafka::compact::for_each_key;
use walrus_common::types::Offset;
use walrus_context::memory::decompression::DecoderPermit;

use super::key_map::{Digest, KeyMap, NewestOffsets};
use crate::rpc::transactions::Aborted;

/// Maximum number of keys that wait for the rest of their batch to be decoded.
const PENDING_MAX: usize = 1 << 16;

/// The aborted transactions of one segment: their ends, by producer id and first offset.
#[derive(Default)]
pub(super) struct AbortedSet(BTreeMap<(i64, Offset), Offset>);

impl AbortedSet {
    pub(super) fn new(aborted: &[Aborted]) -> Self {
        AbortedSet(
            aborted.iter().map(|aborted| ((aborted.producer_id, aborted.first_offset), aborted.end)).collect_ordered(),
        )
    }

    /// Returns true if a batch has records that a `read_committed` consumer gets.
    pub(super) fn has_committed_records(&self, header: &Header) -> bool {
        let id = header.producer().id;
        let offset = offsets_of(header).start;
        let is_aborted =
            || self.0.range((id, Offset(0))..=(id, offset)).next_back().is_some_and(|(_, end)| offset < *end);
        header.visible_count() > 0 && !(header.is_transactional() && is_aborted())
    }
}

/// Returns the offsets that a stored batch spans.
pub(super) fn offsets_of(header: &Header) -> Range<Offset> {
    let base_offset = Offset(header.base_offset as u64);
    base_offset..base_offset + header.span()
}

/// Builds the key map from batches in the order of their offsets.
pub(super) struct Mapper {
    hasher: SipHasher13,
    keys: KeyMap,
    /// The offsets to map. If the map fills up, the end is lowered to the first record that did not fit.
    range: Range<Offset>,
    irregular: Option<Range<Offset>>,
    has_tombstones: bool,
    /// The key, the offset delta, and whether the record is a tombstone.
    pending: Vec<(Digest, u32, bool)>,
}

/// The result of the first phase.
pub(super) struct Mapped {
    pub(super) hasher: SipHasher13,
    pub(super) keys: KeyMap,
    pub(super) newest: NewestOffsets,
    /// Every committed record with a key in this range is mapped, unless its batch cannot be decoded.
    pub(super) range: Range<Offset>,
    /// Covers the batches in `range` that have records without a key or cannot be decoded.
    pub(super) irregular: Option<Range<Offset>>,
    /// A tombstone was mapped.
    pub(super) has_tombstones: bool,
}

impl Mapper {
    /// Creates a mapper for the records in `range`. `seed` must be unpredictable.
    pub(super) fn new(range: Range<Offset>, keys_max: usize, seed: u128) -> Self {
        let hasher = SipHasher13::new_with_key(&seed.to_le_bytes());
        let keys = KeyMap::new(keys_max);
        Mapper { hasher, keys, range, irregular: None, has_tombstones: false, pending: Vec::new() }
    }

    /// Returns the offset from which on records are not mapped.
    pub(super) fn end(&self) -> Offset {
        self.range.end
    }

    /// Maps the next batch. Fails, and may then be repeated, only if the permit needs an upgrade.
    pub(super) fn add(
        &mut self,
        (header, batch): (&Header, &[u8]),
        aborted: &AbortedSet,
        permit: &mut DecoderPermit,
    ) -> io::Result<()> {
        let offsets = offsets_of(header);
        if offsets.start >= self.range.end || !aborted.has_committed_records(header) {
            return Ok(());
        }
        let has_null_keys = match self.add_keys(header, batch, permit) {
            Ok(has_null_keys) => has_null_keys,
            Err(error) if permit.needs_upgrade() => return Err(error),
            Err(_) => true,
        };
        if has_null_keys {
            self.irregular.get_or_insert(offsets.clone()).end = offsets.end;
        }
        Ok(())
    }

    /// Maps all keys of a batch. Returns true if a key is null.
    ///
    /// If the batch cannot be decoded to its end, none of its keys is mapped. Otherwise a record that consumers cannot
    /// read would supersede an older one that they can.
    fn add_keys(&mut self, header: &Header, batch: &[u8], permit: &mut DecoderPermit) -> io::Result<bool> {
        let hasher = self.hasher;
        let base_offset = offsets_of(header).start;
        let mut has_null_keys = false;
        if header.visible_count() >= PENDING_MAX as u64 {
            for_each_key(header, batch, permit.decoder(), &hasher, |_| {})?;
        }

        self.pending.clear();
        for_each_key(header, batch, permit.decoder(), &hasher, |record| {
            let Some(key) = &record.key else {
                has_null_keys = true;
                return;
            };
            self.pending.push((Digest::of(key), record.delta, record.is_tombstone));
            if self.pending.len() == PENDING_MAX {
                self.insert_pending(base_offset);
            }
        })?;
        self.insert_pending(base_offset);
        Ok(has_null_keys)
    }

    /// Inserts in a tight loop, in which the processor overlaps the cache misses of several keys.
    fn insert_pending(&mut self, base_offset: Offset) {
        for (key, delta, is_tombstone) in self.pending.drain(..) {
            let offset = base_offset + u64::from(delta);
            if !self.range.contains(&offset) {
                continue;
            }
            if self.keys.insert(key, offset) {
                self.has_tombstones |= is_tombstone;
            } else {
                self.range.end = offset;
            }
        }
    }

    pub(super) fn finish(self) -> Mapped {
        let Mapper { hasher, keys, range, irregular, has_tombstones, .. } = self;
        Mapped { hasher, newest: keys.newest_offsets(), keys, range, irregular, has_tombstones }
    }
}
