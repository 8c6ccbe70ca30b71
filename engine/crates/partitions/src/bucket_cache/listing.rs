//! The list of a partition's offloaded segments, which comes from its manifest or, if that is lost, from the bucket.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use walrus_bucket::{BucketError, Folder, Manifest, ObjectName, SegmentObject, tile};
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::types::{Offset, PartitionId, SegmentUid};
use walrus_metadata::state::{Attempt, Offloaded};

/// How long a rebuilt list is used. An operator may put the missing objects back.
const REBUILT_AGE_MAX: Duration = Duration::from_secs(if cfg!(any(test, feature = "sim")) { 1 } else { 10 });

/// The segments of one manifest.
pub struct Listing {
    attempt: Attempt,
    /// In the order of their offsets. A rebuilt list has [unknown](SegmentObject::unknown) ones in all its holes.
    pub segments: Vec<SegmentObject>,
    /// The objects that may belong in those holes, but that nothing describes.
    pub unlabelled: Vec<ObjectName>,
    /// `None` if the list comes from the manifest.
    expires_at: Option<Instant>,
}

impl From<Manifest> for Listing {
    fn from(Manifest { attempt, segments, .. }: Manifest) -> Self {
        Listing { attempt, segments, unlabelled: Vec::new(), expires_at: None }
    }
}

impl Listing {
    /// Rebuilds the list of a damaged manifest from the newest intact one, and from the labels of the other objects.
    pub async fn rebuild(folder: &Folder, id: PartitionId, lost: &Offloaded) -> Result<Self, BucketError> {
        let names = folder.list(id).await?;
        let listed = folder.newest_manifest(id, &names).await?.0.map_or_default(|other| other.segments);
        let known: BTreeSet<ObjectName> = listed.iter().map(SegmentObject::name).collect_ordered();
        let labels = folder.labels(id, names.iter().copied().filter(|name| !known.contains(name)).collect()).await?;
        let mut candidates: Vec<SegmentObject> = listed.into_iter().chain(labels.segments()).collect();
        let damaged = damaged_duplicates(folder, id, &candidates).await?;
        // Sort the candidates by preference. Objects that exist and are intact come first. Among those, prefer the ones
        // that the lost manifest could have named, which excludes later attempts. Then prefer the newest attempt,
        // because its object replaced those of earlier ones.
        candidates.sort_cold_by_key(|object| {
            let is_missing = names.binary_search(&object.name()).is_err();
            let is_later = object.attempt.version > lost.attempt.version;
            (is_missing, damaged.contains(&object.name()), is_later, Reverse(object.attempt))
        });
        let mut segments = tile(candidates, lost.start..lost.end);
        // Retention by size starts from the lost manifest's total size, and subtracts each segment that it deletes.
        // Assign the bytes that no known segment accounts for to an unknown one, so that the sizes add up to that
        // total.
        let known_bytes: u64 = segments.iter().map(|segment| segment.for_retention().bytes).sum();
        if let Some(unknown) = segments.iter_mut().find(|segment| segment.is_unknown()) {
            unknown.data_end += lost.bytes.saturating_sub(known_bytes);
        }
        // Do not cache the result of an empty listing. The store may have lost the whole bucket only temporarily, and
        // the objects may be back at any moment.
        let expires_at = Instant::now() + if names.is_empty() { Duration::ZERO } else { REBUILT_AGE_MAX };
        Ok(Listing { attempt: lost.attempt, segments, unlabelled: labels.unlabelled, expires_at: Some(expires_at) })
    }

    pub(super) fn is_valid_for(&self, offloaded: &Offloaded) -> bool {
        self.attempt == offloaded.attempt && self.expires_at.is_none_or(|at| Instant::now() < at)
    }

    pub fn is_rebuilt(&self) -> bool {
        self.expires_at.is_some()
    }

    /// Returns the segments that end after `offset`.
    pub fn segments_from(&self, offset: Offset) -> &[SegmentObject] {
        &self.segments[self.segments.partition_point(|segment| segment.offsets().end <= offset)..]
    }

    /// Returns the object that is a copy of the file `uid`.
    pub fn copy_of(&self, uid: SegmentUid) -> Option<SegmentObject> {
        let first = self.segments.partition_point(|segment| segment.number < uid.position());
        self.segments
            .get(first)
            .copied()
            .filter(|segment| segment.uid(uid.partition_id) == uid && !segment.is_unknown())
    }
}

/// Verifies the objects of each file that was uploaded more than once, and returns the damaged ones. If the rebuilt
/// list named a damaged upload, the sweeper would delete the intact one as unused.
async fn damaged_duplicates(
    folder: &Folder,
    id: PartitionId,
    objects: &[SegmentObject],
) -> Result<BTreeSet<ObjectName>, BucketError> {
    let mut uploads = BTreeMap::<SegmentUid, Vec<SegmentObject>>::new();
    objects.iter().for_each(|object| uploads.entry(object.uid(id)).or_default().push(*object));
    let mut damaged = BTreeSet::new();
    let duplicates: Vec<_> = uploads.into_values().filter(|uploads| uploads.len() > 1).flatten().collect();
    for object in &duplicates {
        let is_intact = match folder.trailer(id, object).await {
            Ok(_) => folder.survey(id, object).await?.lost.is_empty(),
            Err(error) if error.is_damage() => false,
            Err(error) => return Err(error),
        };
        if !is_intact {
            damaged.insert(object.name());
        }
    }
    Ok(damaged)
}
