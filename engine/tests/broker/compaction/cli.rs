//! `walrus-cli` reads, describes and backs up a compacted topic.

use walrus_testkit::eventually;

use super::{SPARSE_END, start_sparse};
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
    assert_eq!(run(&broker, "fetch copy --json"), run(&broker, "fetch t --json"), "the offsets are the same");
    assert_eq!(json(&broker, "topic describe copy")["cleanup_policy"], "compact");
    eventually("the progress is shown", || {
        json(&broker, "topic describe t")["partition_details"][0]["compacted_offset"] == SPARSE_END
    });
}
