//! An upload that is interrupted loses no record, and leaves no object.

use walrus_testkit::eventually;

use super::support::{SEGMENT_RECORDS, Tiered, URL};

/// A segment of such records has three parts, and is in flight for six seconds after the first one.
const LARGE_BYTES: usize = 110_000;
const FLAGS: [&str; 4] = ["--offload-bytes-per-second", "1000000", "--remote-delete-delay-ms", "500"];

#[test]
#[ignore = "long"]
fn killing_the_uploader_loses_nothing_and_deleting_the_topic_leaves_no_object() {
    let Some(mut tiered) = Tiered::start(&FLAGS) else { return };
    let mut kept = tiered.create("kept", &[]);
    kept.write_segments(1, 100);
    tiered.wait_offloaded("kept", SEGMENT_RECORDS);
    kept.write_segments(1, LARGE_BYTES);
    let uploader = tiered.cluster.leader(1, "kept");
    eventually("a part has been uploaded", || !tiered.store.parts().is_empty());
    tiered.cluster.node_mut(uploader).kill();
    kept.write_segments(1, 100);
    tiered.evict("kept");
    tiered.cluster.start_node(uploader);
    tiered.cluster.wait_healthy();
    kept.verify(&tiered.cluster);

    let abandoned = tiered.store.parts();
    let mut deleted = tiered.create("deleted", &[]);
    deleted.write_segments(1, 100);
    let folder = tiered.folder_of(&tiered.wait_offloaded("deleted", SEGMENT_RECORDS));
    deleted.write_segments(1, LARGE_BYTES);
    eventually("a part has been uploaded", || tiered.store.parts() != abandoned);
    tiered.cli("topic delete deleted").expect(0, "");
    eventually("the upload has ended", || tiered.store.parts() == abandoned);
    eventually("the objects are deleted", || tiered.store.keys(&folder).is_empty());

    let manifest = eventually("only the current manifest and its objects are left", || {
        let manifest = tiered.manifest("kept")?;
        (tiered.store.keys(&tiered.folder_of(&manifest)).len() == 1 + manifest.segments.len()).then_some(manifest)
    });
    let read = tiered.cli(&format!("consume kept --json --remote {URL}")).expect(0, "");
    assert!(manifest.end.0 >= 2 * SEGMENT_RECORDS && read.rows() == kept.rows(manifest.end.0));
}
