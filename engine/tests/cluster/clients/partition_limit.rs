//! `--max-partitions` holds for the cluster, not for each node.

use walrus_common::types::TopicSettings;
use walrus_testkit::cluster::Cluster;

#[test]
fn topics_that_race_through_different_nodes_stay_within_the_limit() {
    let cluster = Cluster::start_with(3, &["--max-partitions", "20"]);
    let start = std::sync::Barrier::new(3);
    let create = |id: u64| {
        let (mut client, start) = (cluster.client(id), &start);
        move || {
            start.wait();
            client
                .register(&format!("t{id}"), TopicSettings { partitions: Some(15), ..TopicSettings::default() })
                .is_ok()
        }
    };
    let created = std::thread::scope(|scope| {
        [1, 2, 3].map(|id| scope.spawn(create(id))).map(|thread| thread.join().expect("does not panic"))
    });
    assert_eq!(created.iter().filter(|is_created| **is_created).count(), 1);
}
