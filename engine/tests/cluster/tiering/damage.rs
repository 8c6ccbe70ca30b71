//! A damaged object is replaced while the disks have its records. Afterwards it gives an error, and never a skip.
//! A damaged manifest is rebuilt.

use walrus_client::protocol::ErrorCode;
use walrus_store::format::DATA_START;
use walrus_testkit::eventually;

use super::support::{Tiered, URL, Written};

/// A position in the first batch of a segment.
const IN_FIRST_BATCH: u64 = DATA_START + 200;

#[test]
#[ignore = "long"]
fn no_damage_to_the_bucket_makes_a_reader_skip() {
    let Some(mut tiered) = Tiered::start(&[]) else { return };
    before_eviction(&tiered);
    after_eviction(&tiered);
    of_the_manifest(&mut tiered);
}

fn before_eviction(tiered: &Tiered) {
    let mut written = tiered.create("before", &[]);
    written.write_segments(3, 100);
    let old = tiered.wait_offloaded("before", written.end());
    tiered.store.corrupt(&tiered.segment_key(&old, 0), old.segments[0].data_end / 2 + DATA_START / 2);
    tiered.store.delete(&tiered.segment_key(&old, 1));
    tiered.evict("before");
    let new = tiered.manifest("before").expect("is intact");
    assert_eq!([0, 1, 2].map(|position| new.segments[position] == old.segments[position]), [false, false, true]);
    written.verify(&tiered.cluster);
}

fn after_eviction(tiered: &Tiered) {
    let mut written = tiered.create("after", &[]);
    written.write_segments(4, 100);
    tiered.evict("after");
    let manifest = tiered.manifest("after").expect("is intact");
    let keys = [1, 2].map(|position| tiered.segment_key(&manifest, position));
    let offsets = [1, 2, 3].map(|position| manifest.segments[position].base_offset.0);
    // A pass that was repeated leaves a second copy, which `consume --remote` would read instead.
    let number = keys[1].rsplit('-').next().expect("a name ends with the segment's number");
    let all = tiered.store.keys(&tiered.folder_of(&manifest));
    all.iter().filter(|key| key.ends_with(number) && **key != keys[1]).for_each(|key| _ = tiered.store.delete(key));
    let intact = [tiered.store.corrupt(&keys[0], IN_FIRST_BATCH), tiered.store.delete(&keys[1])];
    assert_stuck(tiered, &written, 1, offsets[0], &keys[0]);
    assert_stuck(tiered, &written, 1, offsets[1], &keys[1]);
    eventually("the next object is read", || written.read(&tiered.cluster, 1, offsets[2]).is_ok());

    let consume = |from: u64| tiered.cli(&format!("consume after --json --offset {from} --remote {URL}"));
    assert_eq!(consume(0).expect(1, name_of(&keys[0])).rows(), written.rows(offsets[0]));
    assert_eq!(consume(offsets[1]).expect(1, &format!("offsets {} to {}", offsets[1], offsets[2] - 1)).rows(), []);
    tiered.cli(&format!("topic restore after --as copy --remote {URL}")).expect(1, "is missing");
    tiered.cli("topic describe copy").expect(1, "does not exist");

    keys.iter().zip(intact).for_each(|(key, bytes)| tiered.store.put(key, &bytes));
    written.verify(&tiered.cluster);
    assert_eq!(consume(0).expect(0, "").rows(), written.rows(manifest.end.0));
}

fn of_the_manifest(tiered: &mut Tiered) {
    let mut written = tiered.create("manifest", &[]);
    written.write_segments(1, 100);
    tiered.evict("manifest");
    written.write_segments(1, 100);
    tiered.wait_evicted("manifest");
    let manifest = tiered.manifest("manifest").expect("is intact");
    let key = tiered.manifest_key(&manifest);
    // The nodes keep manifests in memory, and each new Raft leader would replace a damaged one.
    (1..=3).for_each(|id| tiered.cluster.node_mut(id).stop());
    tiered.store.corrupt(&key, 100);
    let read = tiered.cli(&format!("consume manifest --json --remote {URL}")).expect(6, name_of(&key));
    assert_eq!(read.rows(), written.rows(manifest.end.0));
    (1..=3).for_each(|id| tiered.cluster.start_node(id));
    tiered.cluster.wait_healthy();
    written.verify(&tiered.cluster);
    written.write_segments(1, 100);
    tiered.wait_evicted("manifest");
    written.verify(&tiered.cluster);
}

/// Asserts that readers stay at `offset`, and that node `id` names the object with this `key` as the cause.
fn assert_stuck(tiered: &Tiered, written: &Written, id: u64, offset: u64, key: &str) {
    let error = eventually("the damage is reported", || {
        let error = written.read(&tiered.cluster, id, offset).expect_err("the object is damaged");
        (error.code() == Some(ErrorCode::Corrupt)).then_some(error)
    });
    assert!(error.to_string().contains(name_of(key)), "{error}");
    written.assert_consumer_stays(&tiered.cluster, offset);
}

fn name_of(key: &str) -> &str {
    key.rsplit('/').next().expect("a key has a name")
}
