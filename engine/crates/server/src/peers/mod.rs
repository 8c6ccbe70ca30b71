//! Serves the data connections that other nodes open.

pub mod forwarded_appends;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use walrus_broker::status::Status;
use walrus_broker::{Broker, share_groups};
use walrus_common::types::NodeId;
use walrus_partitions::{read, rpc, transactions};
use walrus_peer::service::Purpose;
use walrus_peer::{DataConnection, PeerListener};
use walrus_security::Stream;

/// Timeout for the first byte, which identifies the connection's purpose.
const PURPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long in-flight requests from other nodes may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Accepts connections until the last shutdown stage, then gives in-flight requests `DRAIN_TIMEOUT` to finish.
pub fn run(listener: PeerListener, status: Arc<Status>) -> BoxFuture<'static, ()> {
    // Boxed, so that replication is compiled and optimised in this crate, and not in the caller's.
    Box::pin(serve_all(listener, status))
}

async fn serve_all(mut listener: PeerListener, status: Arc<Status>) {
    let mut connections = JoinSet::new();
    let mut accepted_so_far = 0;
    let mut serve_next = |connection| {
        accepted_so_far += 1;
        serve(Arc::clone(&status), connection, accepted_so_far)
    };

    let stopped = status.broker().context.shutdown.stopped();
    tokio::pin!(stopped);
    loop {
        tokio::select! {
            Some(connection) = listener.accept() => {
                connections.spawn(serve_next(connection));
            }
            // Reap finished tasks, so that the set does not grow.
            Some(_) = connections.join_next() => {}
            () = &mut stopped => break,
        }
    }

    // A peer sends its request right after the handshake. If that connection were dropped without an answer, the peer
    // could not tell whether the request has taken effect. So refuse new handshakes, and serve the completed ones.
    listener.close();
    let ended = async {
        while let Some(connection) = listener.accept().await {
            connections.spawn(serve_next(connection));
        }
        while connections.join_next().await.is_some() {}
    };
    // A peer whose request is interrupted will find the new leader.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, ended).await;
}

async fn serve(status: Arc<Status>, mut connection: DataConnection, number: u64) {
    let broker = status.broker();
    let node = connection.node_id;
    let stopped = broker.context.shutdown.stopped();
    let byte = tokio::time::timeout(PURPOSE_TIMEOUT, connection.stream.read_u8()).await;
    let Ok(Ok(byte)) = byte else { return };

    let ended = match Purpose::from_byte(byte) {
        Some(Purpose::Forward) => {
            let sender = broker.senders.get(node, connection.incarnation_id);
            forwarded_appends::serve(broker, &sender, connection.stream).await
        }
        Some(Purpose::Status) => tokio::select! {
            ended = status.serve(connection.stream) => ended,
            () = stopped => Ok(()),
        },
        Some(Purpose::Transactions) => tokio::select! {
            ended = broker.transactions.serve(connection.stream) => ended,
            () = stopped => Ok(()),
        },
        Some(Purpose::ShareGroups) => tokio::select! {
            ended = share_groups::peers::serve(broker, connection.stream) => ended,
            () = stopped => Ok(()),
        },
        Some(purpose) => tokio::select! {
            ended = serve_log(broker, node, purpose, connection.stream, number) => ended,
            () = stopped => Ok(()),
        },
        None => Ok(()),
    };

    if let Err(error) = ended {
        tracing::info!(%node, %error, "a peer connection failed");
    }
}

/// Serves a replication stream, replica requests, markers or forwarded reads, which bypass the broker.
async fn serve_log(
    broker: &Arc<Broker>,
    node: NodeId,
    purpose: Purpose,
    stream: Stream,
    number: u64,
) -> io::Result<()> {
    if purpose == Purpose::Call {
        return rpc::serve(&broker.log, stream).await;
    }
    if purpose == Purpose::Markers {
        return transactions::peers::serve(&broker.log, stream).await;
    }
    if purpose == Purpose::Reads {
        return read::forward::serve(&broker.log, stream).await;
    }
    broker.log.follow(node, stream, number).await
}
