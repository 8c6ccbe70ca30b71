//! The manifest, which lists a partition's offloaded segments and all that is needed to restore them.
//!
//! It consists of two lines of JSON: the format and the CRC32C of the second line, and the [`Manifest`].
//!
//! *Invariant:* a manifest states only committed facts, and names only its predecessor's objects and those of its own
//! attempt. Even one that the cluster never installs therefore describes a state that the partition once had.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::types::{Offset, PartitionId, SegmentUid};
use walrus_metadata::state::segment_spec::record_bytes;
use walrus_metadata::state::timeline::{RetentionFacts, UNKNOWN_MS};
use walrus_metadata::state::{Attempt, Loss, Offloaded, TopicConfig};
use walrus_store::format::{Crc, DATA_START};

use crate::{BucketError, ObjectName};

const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct FirstLine {
    format: u32,
    checksum: u32,
}

/// Why an object cannot be read as a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManifestError {
    Corrupt(String),
    /// The object is intact, but another release has written it in this format.
    OtherFormat(u32),
}

impl ManifestError {
    /// Another format does not count as damage. A reader would otherwise skip the object, and report its records as
    /// lost.
    pub(crate) fn at(self, key: String) -> BucketError {
        match self {
            ManifestError::Corrupt(reason) => BucketError::Corrupt { key, reason },
            ManifestError::OtherFormat(format) => BucketError::Invalid(format!(
                "{key} has format {format}, but this release reads {FORMAT}; use the release that has written it"
            )),
        }
    }
}

/// The offloaded part of a partition at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub partition_id: PartitionId,
    pub attempt: Attempt,
    /// When it was written, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub topic: String,
    /// Distinguishes the topic from others with its name. A topic that was created later has a higher id.
    pub topic_id: PartitionId,
    /// The partition's index in the topic.
    pub index: u32,
    pub config: TopicConfig,
    /// The [version](walrus_metadata::state::TopicInfo::configured) of `config`.
    pub configured: u64,
    /// The records below this offset are deleted, although the first segment may hold some.
    pub log_start_offset: Offset,
    /// The offset after the last record that was ever offloaded.
    pub end: Offset,
    /// The offsets that were lost. A gap aborts the transactions that are open at its start.
    pub gaps: Vec<Loss>,
    /// How often compaction had replaced a file.
    pub swaps: u64,
    /// In the order of their offsets. Only `gaps` lie between them, and some may lie within them.
    pub segments: Vec<SegmentObject>,
}

/// One segment in the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentObject {
    /// The attempt that has uploaded it.
    pub attempt: Attempt,
    pub number: u64,
    /// See [`SegmentUid::rewrite`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub rewrite: u32,
    pub base_offset: Offset,
    /// Number of offsets that it spans.
    pub count: u64,
    /// The position in the object at which the batches end.
    pub data_end: u64,
    /// Size of the object in bytes.
    pub size: u64,
    /// See [`RetentionFacts`] for the three times.
    pub opened_ms: u64,
    pub sealed_ms: u64,
    pub max_time_ms: i64,
}

impl SegmentObject {
    /// Stands for records whose object neither a manifest nor a label names. It is treated like a missing object, and
    /// is never written to a manifest. `number` is that of the segment before it.
    pub fn unknown(offsets: Range<Offset>, number: u64) -> Self {
        SegmentObject {
            attempt: Attempt { version: 0, nonce: 0 },
            number,
            rewrite: SegmentUid::REWRITE_MAX,
            base_offset: offsets.start,
            count: offsets.end - offsets.start,
            data_end: DATA_START,
            size: 0,
            opened_ms: UNKNOWN_MS,
            sealed_ms: UNKNOWN_MS,
            max_time_ms: i64::MAX,
        }
    }

    /// Describes the object `name` as a copy of the file `uid`, if it has that file's number. Its size is unknown, so only
    /// a [survey](crate::Folder::survey) finds its batches. It is never written to a manifest.
    pub fn unlabelled(name: ObjectName, uid: SegmentUid, offsets: Range<Offset>) -> Option<Self> {
        let attempt = name.attempt();
        let number = uid.position();
        let data_end = crate::damage::OBJECT_BYTES_MAX - 1;
        let rewrite = uid.rewrite();
        let object = Self { attempt, rewrite, data_end, size: data_end + 1, ..Self::unknown(offsets, number) };
        Some(object).filter(|object| object.name() == name)
    }

    /// Returns true if it comes from [`SegmentObject::unknown`].
    pub fn is_unknown(&self) -> bool {
        self.size == 0
    }

    pub fn name(&self) -> ObjectName {
        ObjectName::Segment(self.attempt, self.number)
    }

    /// Returns the identity that its batches carry.
    pub fn uid(&self, partition_id: PartitionId) -> SegmentUid {
        SegmentUid::rewritten(partition_id, self.number, self.rewrite)
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.base_offset..self.base_offset + self.count
    }

    /// Returns what retention needs to know about it.
    pub fn for_retention(&self) -> RetentionFacts {
        let SegmentObject { opened_ms, sealed_ms, max_time_ms, .. } = *self;
        RetentionFacts {
            end: self.offsets().end,
            bytes: record_bytes(self.data_end),
            opened_ms,
            sealed_ms,
            max_time_ms,
        }
    }
}

impl Manifest {
    /// Returns the bytes of the object, and their checksum.
    pub fn encode(&self) -> (Vec<u8>, u32) {
        let mut body = serde_json::to_vec(self).expect("a manifest has only string keys");
        body.push(b'\n');
        let checksum = Crc::of(&body);
        let first = serde_json::to_vec(&FirstLine { format: FORMAT, checksum }).expect("has only numbers");
        ([&first[..], b"\n", &body].concat(), checksum)
    }

    /// Verifies and decodes an object. Returns the manifest and its checksum.
    pub fn decode(bytes: &[u8]) -> Result<(Self, u32), ManifestError> {
        let corrupt = |reason: &str| ManifestError::Corrupt(reason.to_owned());
        let (first, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        let FirstLine { format, checksum } =
            serde_json::from_slice(first).map_err(|_| corrupt("it is not a manifest"))?;
        if Crc::of(body) != checksum {
            return Err(corrupt("checksum mismatch"));
        }

        // The checksum does not cover the number of the format, so the body shows whether that number is damaged.
        match serde_json::from_slice(body) {
            Ok(manifest) if format == FORMAT => Ok((manifest, checksum)),
            Ok(_) => Err(corrupt("its format has the wrong number")),
            Err(error) if format == FORMAT => Err(corrupt(&error.to_string())),
            Err(_) => Err(ManifestError::OtherFormat(format)),
        }
    }

    /// Returns the segments that end after `offset`.
    pub fn segments_from(&self, offset: Offset) -> &[SegmentObject] {
        &self.segments[self.segments.partition_point(|segment| segment.offsets().end <= offset)..]
    }

    /// Returns the description for the metadata.
    pub fn describe(&self, checksum: u32) -> Offloaded {
        Offloaded {
            attempt: self.attempt,
            checksum,
            start: self.segments.first().map_or(self.end, |first| first.base_offset),
            end: self.end,
            segments: self.segments.len() as u64,
            bytes: self.segments.iter().map(|segment| segment.for_retention().bytes).sum(),
            oldest: self.segments.first().map(SegmentObject::for_retention),
            max_time_ms: self.segments.iter().map(|segment| segment.max_time_ms).max().unwrap_or(i64::MIN),
            log_start_offset: self.log_start_offset,
            swaps: self.swaps,
            configured: self.configured,
            at_ms: self.at_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::golden::{self, Fixture};

    use super::*;

    const FIXTURE: Fixture = golden::fixture!("golden/manifest.json");

    fn example() -> Manifest {
        FIXTURE.decode().remove(0)
    }

    #[test]
    fn a_manifest_keeps_its_format() {
        // The fixture of the metadata commands has all variants of the enums in a topic's config.
        golden::check_except::<Manifest>(FIXTURE, &["load", "synced", "all"]);
        let (encoded, checksum) = example().encode();
        assert!(encoded.starts_with(format!("{{\"format\":2,\"checksum\":{checksum}}}\n").as_bytes()));
    }

    #[test]
    fn a_manifest_of_another_format_is_refused_and_is_not_mistaken_for_damage() {
        let body = serde_json::to_string(&example()).expect("serializes").replace("durability", "tier");
        let object = format!("{{\"format\":1,\"checksum\":{}}}\n{body}", Crc::of(body.as_bytes()));
        let error = Manifest::decode(object.as_bytes()).expect_err("is refused").at("key".into());
        assert!(!error.is_damage() && error.to_string().contains("has format 1"), "{error}");
    }

    #[test]
    fn a_manifest_survives_a_round_trip_and_is_described_by_its_segments() {
        let manifest = example();
        let (encoded, checksum) = manifest.encode();
        assert_eq!(Manifest::decode(&encoded), Ok((manifest.clone(), checksum)));
        let described = manifest.describe(checksum);
        assert_eq!((described.start.0, described.end.0, described.bytes, described.max_time_ms), (10, 40, 6000, 15));
        let oldest = RetentionFacts { end: Offset(20), bytes: 2000, opened_ms: 7, sealed_ms: 8, max_time_ms: 15 };
        assert_eq!(described.oldest, Some(oldest));
        assert_eq!([19, 20, 40].map(|offset| manifest.segments_from(Offset(offset)).len()), [2, 1, 0]);
    }

    #[test]
    fn every_change_and_truncation_is_detected() {
        let (encoded, _) = example().encode();
        let is_corrupt = |bytes: &[u8]| matches!(Manifest::decode(bytes), Err(ManifestError::Corrupt(_)));
        for position in 0..encoded.len() {
            let mut changed = encoded.clone();
            changed[position] ^= 1;
            assert!(is_corrupt(&changed) && is_corrupt(&encoded[..position]), "{position}");
        }
    }
}
