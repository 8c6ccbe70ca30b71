//! Serves the data connections that other nodes open.

mod forwarded_appends;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use walrus_common::platform::net::TcpStream;
use walrus_peer::{DataConnection, PeerListener};

use crate::broker::Broker;
use crate::log::replication::follower;
use crate::log::replication::messages::Purpose;
use crate::log::rpc;

/// Longest wait for the byte that says what a connection is for.
const PURPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long requests of other nodes that are under way may take when this one stops.
const FAREWELL_TIME: Duration = Duration::from_millis(200);

/// Accepts until the broker stops. Requests that are under way then are brought to an end, if that takes a moment.
pub async fn run(mut listener: PeerListener, broker: Arc<Broker>) {
    let (mut connections, mut accepted_so_far) = (JoinSet::new(), 0);
    let stopped = broker.log.shutdown.stopped();
    tokio::pin!(stopped);
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Some(connection) => {
                    accepted_so_far += 1;
                    connections.spawn(serve(Arc::clone(&broker), connection, accepted_so_far));
                }
                None => break stopped.await,
            },
            // Finished tasks are taken out as they finish, so that the set stays as small as it is.
            Some(_) = connections.join_next() => {}
            () = &mut stopped => break,
        }
    }
    let ended = async { while connections.join_next().await.is_some() {} };
    // Whoever is cut off finds another leader.
    let _ = tokio::time::timeout(FAREWELL_TIME, ended).await;
}

async fn serve(broker: Arc<Broker>, mut connection: DataConnection, number: u64) {
    let node = connection.node_id;
    let stopped = broker.log.shutdown.stopped();
    let byte = tokio::time::timeout(PURPOSE_TIMEOUT, connection.stream.read_u8()).await;
    let Ok(Ok(byte)) = byte else { return };
    let ended = match Purpose::from_byte(byte) {
        Some(Purpose::Forward) => {
            let sender = broker.senders.get(node, connection.incarnation_id);
            forwarded_appends::serve(&broker, &sender, connection.stream).await
        }
        Some(purpose) => tokio::select! {
            ended = serve_log(&broker, purpose, connection.stream, number) => ended,
            () = stopped => Ok(()),
        },
        None => Ok(()),
    };
    if let Err(error) = ended {
        tracing::info!(node, %error, "a connection of another node ended");
    }
}

/// Serves what concerns segments, not topics.
async fn serve_log(broker: &Arc<Broker>, purpose: Purpose, stream: TcpStream, number: u64) -> io::Result<()> {
    if purpose == Purpose::Call {
        return rpc::serve(&broker.log, stream).await;
    }
    // This run has forgotten its promises for segments of which nothing is left here. The
    // metadata show these as ended, but an earlier run's metadata may not yet.
    broker.log.metadata.was_ready().await;
    follower::serve(&broker.log.copies, &broker.log.metadata, stream, number).await
}
