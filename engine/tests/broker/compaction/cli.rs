//! `walrus-cli` reads, describes and backs up a compacted topic.

use std::fs;

use walrus_testkit::eventually;

use super::{SPARSE_END, compact, start, start_sparse, wait_for_offsets, write};
use crate::read_committed::cli::{json, run};

#[test]
fn removed_offsets_are_neither_a_loss_nor_the_end() {
    let ((broker, _client), dir) = (start_sparse(), tempfile::tempdir().expect("a directory"));
    let all = ("first\nsecond\nthird\nlast\n".to_owned(), String::new());
    assert_eq!(run(&broker, "consume t"), all);
    assert_eq!(run(&broker, "fetch t"), all);
    assert_eq!(run(&broker, "consume t --last 2").0, "third\nlast\n");
    let backup = json(&broker, &format!("topic backup t --to {}", dir.path().display()));
    assert_eq!((&backup["records"], &backup["deleted_meanwhile"]), (&4.into(), &0.into()));
    run(&broker, &format!("topic restore t --from {} --as copy", dir.path().display()));
    assert_eq!(run(&broker, "consume copy"), all);
    assert_eq!(json(&broker, "topic describe copy")["cleanup_policy"], "compact");
    eventually("the progress is shown", || {
        json(&broker, "topic describe t")["partition_details"][0]["compacted_offset"] == SPARSE_END
    });
}

#[test]
fn a_backup_has_a_key_that_was_replaced_and_compacted_while_it_ran() {
    let ((broker, mut client), dir) = (start(1000), tempfile::tempdir().expect("a directory"));
    compact(&mut client);
    write(&mut client, &["a=1", "b=1"]);
    let backup = format!("topic backup t --to {}", dir.path().display());
    run(&broker, &backup);
    // The directory is now that of a backup that has chosen its end, but copied nothing.
    fs::rename(dir.path().join("manifest.json"), dir.path().join("incomplete.json")).expect("is renamed");
    fs::remove_dir_all(dir.path().join("topics")).expect("is removed");
    write(&mut client, &["a=2"]);
    wait_for_offsets(&mut client, &[1, 2]);
    run(&broker, &backup);
    run(&broker, &format!("topic restore t --from {} --as copy", dir.path().display()));
    assert_eq!(run(&broker, "consume copy").0, "1\n2\n");
}
