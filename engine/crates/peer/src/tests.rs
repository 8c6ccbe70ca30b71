//! Tests of the handshake and of control connections, over real sockets.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use walrus_common::platform::net::TcpListener;

use super::*;
use crate::control::Control;

fn peers(node_id: NodeId, address: &str, of_others: &str) -> Peers {
    of_generations(node_id, address, of_others, 0, 0)
}

/// Creates a node of generation `own` whose metadata lists every node at generation `newest`.
fn of_generations(node_id: NodeId, address: &str, of_others: &str, own: u64, newest: u64) -> Peers {
    let membership = OnceLock::from(Membership { cluster_id: 7, generation: own });
    let level = Arc::new(LevelTracker::new("6-7".parse().expect("a range")));
    let local = Local {
        node_id,
        incarnation_id: 1,
        address: address.into(),
        membership,
        former_clusters: OnceLock::new(),
        level,
        tls: None,
    };
    // Nodes 1 and 2 know each other.
    let (own_id, of_others) = (node_id.0, of_others.to_owned());
    let known = move |node_id: NodeId| NodeRecord {
        address: (node_id.0 + own_id == 3 && !of_others.is_empty()).then(|| of_others.clone()),
        generation: newest,
    };
    Peers::new(Arc::new(local), Arc::new(known), Backoff::default())
}

async fn bind() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    (listener, address)
}

#[tokio::test]
async fn a_stranger_at_a_learned_address_cannot_stop_a_node() {
    let (listener, address) = bind().await;
    let (node, stranger) = (peers(NodeId(1), "", ""), peers(NodeId(2), &address, ""));
    stranger.level().set_applied(Level(8));
    tokio::spawn(Acceptor::new(stranger, Vec::new()).0.run(listener));
    node.learn(NodeId(2), &address);
    assert!(node.connect_data(NodeId(2)).await.unwrap_err().to_string().contains("feature level"));
    assert_eq!(node.level().refusal(), None);
}

/// A machine that was declared dead and replaced comes back with its old data.
#[tokio::test]
async fn a_replaced_data_directory_is_rejected_in_both_directions() {
    let (listener, address) = bind().await;
    let here = of_generations(NodeId(1), &address, "", 1, 1);
    let (acceptor, _, _connections, _) = Acceptor::new(here.clone(), Vec::new());
    tokio::spawn(acceptor.run(listener));
    let reason = |result: Result<DataConnection, PeerError>| result.unwrap_err().to_string();
    let old = of_generations(NodeId(2), "127.0.0.1:1", &address, 0, 0);
    assert!(reason(old.connect_data(NodeId(1)).await).contains("has replaced this one"));
    assert_eq!(here.addresses(NodeId(2)), Vec::<String>::new(), "the replaced node's address is not recorded");
    let ahead = of_generations(NodeId(2), "", &address, 2, 2);
    assert!(reason(ahead.connect_data(NodeId(1)).await).contains("was replaced"));
    let same = of_generations(NodeId(2), "127.0.0.1:2", &address, 1, 1);
    assert_eq!(same.connect_data(NodeId(1)).await.unwrap().generation, 1);
}

#[tokio::test]
async fn a_node_learns_from_either_side_of_a_handshake_that_it_is_too_old() {
    for listener_is_old in [false, true] {
        let ((listener, address), (back, back_address)) = (bind().await, bind().await);
        let (listening, calling) = (peers(NodeId(1), &address, &back_address), peers(NodeId(2), "", &address));
        tokio::spawn(Acceptor::new(calling.clone(), Vec::new()).0.run(back));
        let (old, new) = if listener_is_old { (&listening, &calling) } else { (&calling, &listening) };
        // Bypasses the range of this node, as if it were a newer release.
        new.level().set_applied(Level(8));
        tokio::spawn(Acceptor::new(listening.clone(), Vec::new()).0.run(listener));
        assert!(calling.connect_data(NodeId(1)).await.unwrap_err().to_string().contains("feature level"));
        assert_eq!(old.level().refused().await.level, Level(8));
        assert_eq!(new.level().refusal(), None);
    }
}

/// That release exits when it reads the level in the reply. A closed connection would tell it nothing.
#[tokio::test]
async fn a_node_of_0_5_0_that_asks_to_join_is_told_the_level_and_gets_no_connection() {
    let (listener, address) = bind().await;
    let node = peers(NodeId(1), &address, "");
    node.level().set_applied(Level(6));
    let (acceptor, _requests, ..) = Acceptor::new(node.clone(), Vec::new());
    tokio::spawn(acceptor.run(listener));

    let version_and_purpose = [10, Purpose::Join as u32].map(u32::to_le_bytes).concat();
    let levels = [4, 5, 1].map(u32::to_le_bytes).concat();
    let hello = [b"WALRPEER".as_slice(), &version_and_purpose, &[0; 52], &levels].concat();
    let mut stream = net::connect(&address, Duration::MAX).await.unwrap();
    stream.write_all(&hello).await.unwrap();

    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).await.unwrap();
    assert_eq!(reply[12], Verdict::Incompatible as u8);
    assert_eq!(reply[64..], 6_u32.to_le_bytes());
    assert_eq!(node.level().refusal(), None);
}

#[tokio::test]
async fn a_stopped_node_drops_its_connection_and_is_reported_gone() {
    let (listener, address) = bind().await;
    let (acceptor, mut requests, ..) = Acceptor::new(peers(NodeId(1), &address, ""), Vec::new());
    let node = tokio::spawn(acceptor.run(listener));
    let client = peers(NodeId(2), "", &address);
    let control = Control::spawn(client.clone(), NodeId(1));
    let calling = control.clone();
    let call = tokio::spawn(async move { calling.call(Vec::new()).await });
    let asked = requests.recv().await.unwrap();
    assert!(!client.is_gone(NodeId(1)).await, "it listens");
    assert!(!client.is_gone(NodeId(3)).await, "its address is unknown");
    let lost = control.lost();
    tokio::pin!(lost);
    assert!(is_pending(&mut lost).await, "the connection is open");
    node.abort();
    assert!(node.await.unwrap_err().is_cancelled());
    // The task that serves the connection ends when the request receiver is dropped.
    drop((asked, requests));
    call.abort();
    let _ = control.call(Vec::new()).await;
    lost.await;
    assert!(client.is_gone(NodeId(1)).await);
}

#[tokio::test]
async fn a_closed_listener_yields_exactly_the_connections_whose_handshake_succeeded() {
    let (listener, address) = bind().await;
    let (acceptor, _, mut connections, _) = Acceptor::new(peers(NodeId(1), &address, ""), Vec::new());
    tokio::spawn(acceptor.run(listener));
    let client = peers(NodeId(2), "", &address);
    let _early = client.connect_data(NodeId(1)).await.unwrap();
    connections.close();
    assert!(client.connect_data(NodeId(1)).await.unwrap_err().to_string().contains("may be stopping"));
    assert!(client.connect(NodeId(1), Purpose::Control).await.is_ok(), "Raft stops later");
    assert!(connections.accept().await.is_some());
    assert!(connections.accept().await.is_none());
}

/// Polls once.
async fn is_pending(future: &mut (impl Future<Output = ()> + Unpin)) -> bool {
    std::future::poll_fn(|context| std::task::Poll::Ready(std::pin::Pin::new(&mut *future).poll(context).is_pending()))
        .await
}

#[tokio::test]
async fn one_timeout_ends_the_idle_connections_of_all_pools() {
    let (listener, address) = bind().await;
    let (acceptor, _, _unanswered, _) = Acceptor::new(peers(NodeId(1), &address, ""), Vec::new());
    tokio::spawn(acceptor.run(listener));
    let caller = peers(NodeId(2), "", &address);
    let purposes = [service::Purpose::Forward, service::Purpose::Status];
    let pools = purposes.map(|purpose| rpc::RpcPool::new(caller.clone(), purpose));
    for pool in pools.iter().chain(&pools) {
        pool.keep(pool.connect(NodeId(1)).await.expect("connects"));
    }

    let mut connection = pools[0].take(NodeId(1)).expect("is idle");
    pools[0].exchange(&mut connection, b"request", Duration::from_millis(100)).await.expect_err("nothing answers");
    assert!(pools.iter().all(|pool| pool.take(NodeId(1)).is_none()));

    pools[1].keep(pools[1].connect(NodeId(1)).await.expect("connects"));
    assert!(pools[1].take(NodeId(1)).is_some(), "a later connection is kept");
}

#[tokio::test]
async fn an_exchange_lasts_as_long_as_bytes_move() {
    const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
    let (listener, address) = bind().await;
    let (acceptor, _, mut accepted, _) = Acceptor::new(peers(NodeId(1), &address, ""), Vec::new());
    tokio::spawn(acceptor.run(listener));
    let pool = rpc::RpcPool::new(peers(NodeId(2), "", &address), service::Purpose::Call);
    let mut connection = pool.connect(NodeId(1)).await.expect("connects");
    let mut server = accepted.accept().await.expect("is accepted").stream;

    let trickle = async {
        for byte in [&frame::WORKING_FRAME[..], &[6, 0, 0, 0, 7], b"reply"].concat() {
            tokio::time::sleep(IDLE_TIMEOUT / 10).await;
            server.send(&[byte]).await.expect("is sent");
        }
    };
    let (response, ()) = tokio::join!(pool.exchange(&mut connection, b"request", IDLE_TIMEOUT), trickle);
    assert_eq!(response.expect("takes longer than the timeout, but moves"), (7, "reply".into()));
}
