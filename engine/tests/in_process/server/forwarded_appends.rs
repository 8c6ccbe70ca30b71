//! Tests of `walrus_server::peers::forwarded_appends`.

use std::sync::Arc;
use std::time::Duration;

use walrus_broker::forward::generations::Sender;
use walrus_broker::forward::messages::{ForwardedGroup, Remainder};
use walrus_common::platform::Platform;
use walrus_common::types::TopicSettings;
use walrus_partitions::append::{Blocked, Payload};
use walrus_server::peers::forwarded_appends::append;
use walrus_store::SplitPolicy;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::WAIT_TIMEOUT;

use crate::nodes::{Running, eventually, failover_config_in};

/// Without a response, the sender cannot retry at the next leader, and its client gets `Timeout`.
#[test]
fn a_write_that_waits_for_a_stalled_disk_is_returned_once_the_lease_is_lost() {
    let (dir, disk) = (tempfile::tempdir().expect("temp dir"), Arc::new(FaultDisk::default()));
    let platform = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
    let node = Running::start_cluster_as(failover_config_in, &[platform], &[dir.path()]).remove(0);
    let settings = TopicSettings { segment_entries: Some(1 << 20), ..TopicSettings::default() };
    node.client().register("t", settings).expect("is registered");
    node.client().put("t", b"opens the segment").expect("is stored");
    let (partition, record) = (node.log().partitions().get("t").expect("exists"), vec![0; 1 << 20]);
    let (at, take) = (partition.last_at(), SplitPolicy::UpToLimit);
    let group = ForwardedGroup { partition: "t", at, take, records: vec![&record] };
    let _stall = disk.hang();
    node.runtime.block_on(async {
        eventually("the write buffers are full", || {
            let payload = Payload::Forwarded { at, records: &group.records, take };
            matches!(
                node.log().append(&partition, payload),
                Err(Blocked::BackPressure(walrus_partitions::append::BackPressure::WriteBuffers))
            )
            .then_some(())
        });
        let sender = Sender::default();
        let mut appending = std::pin::pin!(append(node.broker(), &sender, 0, &group));
        assert!(tokio::time::timeout(Duration::ZERO, &mut appending).await.is_err(), "the write must wait");
        node.context().lease.revoke();
        let appended = tokio::time::timeout(WAIT_TIMEOUT, appending).await.expect("the wait ends");
        assert_eq!((appended.accepted.len(), appended.rest), (0, Remainder::NotLeader));
    });
}
