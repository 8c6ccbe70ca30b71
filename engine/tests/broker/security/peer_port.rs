//! What a stranger who speaks the peer protocol can achieve in open mode.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use walrus_common::level::{LevelTracker, Levels};
use walrus_common::platform::net;
use walrus_common::types::NodeId;
use walrus_peer::backoff::Backoff;
use walrus_peer::handshake::{Membership, Purpose};
use walrus_peer::{Acceptor, Claim, Local, NodeRecord, Peers};

/// Starts a peer port. Returns its address, and the claims that it receives.
async fn start(node_id: u64, cluster_id: u128, configured: &[&str]) -> (Peers, String, watch::Receiver<Option<Claim>>) {
    let listener = net::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("is bound").to_string();
    let local = Local {
        node_id: NodeId(node_id),
        incarnation_id: 1,
        address: address.clone(),
        membership: OnceLock::from(Membership { cluster_id, generation: 0 }),
        former_clusters: OnceLock::new(),
        level: Arc::new(LevelTracker::new(Levels::SUPPORTED)),
        tls: None,
    };
    let peers = Peers::new(Arc::new(local), Arc::new(|_| NodeRecord::default()), Backoff::default());
    let (acceptor, _, _, claims) = Acceptor::new(peers.clone(), configured.iter().map(|&it| it.to_owned()).collect());
    tokio::spawn(acceptor.run(listener));
    (peers, address, claims)
}

#[tokio::test]
async fn a_claim_is_trusted_only_if_a_configured_address_confirms_its_cluster() {
    let (_, seed, _) = start(2, 8 << 96, &[]).await;
    let (_, address, mut claims) = start(1, 7 << 96, &[&seed]).await;
    // The second caller names the seed's fingerprint, which anyone can learn.
    for (cluster_id, is_trusted) in [(9 << 96, false), ((8 << 96) + 1, false), (8 << 96, true)] {
        let (caller, own_address, _) = start(3, cluster_id, &[]).await;
        caller.connect_to(&address, NodeId(1), Purpose::Control).await.expect_err("the clusters differ");
        let reported = tokio::time::timeout(walrus_testkit::WAIT_TIMEOUT, claims.changed()).await;
        reported.expect("in time").expect("the acceptor runs");
        let member = if is_trusted { seed.clone() } else { own_address };
        assert_eq!(*claims.borrow_and_update(), Some(Claim { member, caller: NodeId(3), is_trusted }));
    }
}
