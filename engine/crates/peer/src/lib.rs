//! The transport between nodes: one listener a node, connections that begin with a hello.
//!
//! A connection has one purpose: `control` (requests and replies of Raft, leases and proposals,
//! served by the metadata layer) or `data` (records, served by the log layer). The hello names the
//! cluster, the node and its run; another cluster is refused before anything else is read.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, watch};

pub mod control;
pub mod handshake;
pub mod pool;

use walrus_common::platform::lock::lock;
use walrus_common::platform::net;
use walrus_common::platform::net::{DetachedStream, TcpListener, TcpStream};

use self::control::Incoming;
use self::handshake::{Answer, Hello, Membership, Purpose, Verdict};

/// Longest wait for a connection to be opened.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// What the log of a node says whose place was taken.
pub const REPLACED: &str = "another data directory has taken the place of this one in the cluster; \
    empty this directory and start again with --join, or choose another --node-id";
/// Connections from other nodes at a time; a cluster needs a few for each of its nodes.
const CONNECTIONS_MAX: usize = 1024;
/// Data connections that nobody has taken yet.
const DATA_BACKLOG: usize = 64;

/// Why another node could not be reached.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// Metadata know no such node.
    #[error("there is no node {0}")]
    UnknownNode(u64),
    /// The connection failed or was cut.
    #[error("node {node_id} at {address} cannot be reached: {reason}")]
    Unreachable {
        /// Which node.
        node_id: u64,
        /// Where it was expected.
        address: String,
        /// What the system said.
        reason: String,
    },
    /// The other side does not belong to this cluster, or is not the node that was meant.
    #[error("node {node_id} at {address} refused: {reason}")]
    Refused {
        /// Which node was meant.
        node_id: u64,
        /// Where it was expected.
        address: String,
        /// What it said.
        reason: &'static str,
    },
}

/// A connection for records, after both hellos. Whoever holds it owns what is said on it.
#[derive(Debug)]
pub struct DataConnection {
    /// The node at the other end.
    pub node_id: u64,
    /// The run of that node.
    pub incarnation_id: u64,
    /// The generation of its data directory.
    pub generation: u64,
    /// The bytes after the hellos.
    pub stream: TcpStream,
}

/// A data connection on its way from the runtime that accepted it to the one that uses it.
struct Accepted {
    node_id: u64,
    incarnation_id: u64,
    generation: u64,
    stream: DetachedStream,
}

/// Data connections that other nodes have opened.
pub struct PeerListener {
    accepted: mpsc::Receiver<Accepted>,
}

impl PeerListener {
    /// The next connection, on the caller's runtime; `None` once the node stops.
    pub async fn accept(&mut self) -> Option<DataConnection> {
        loop {
            let Accepted { node_id, incarnation_id, generation, stream } = self.accepted.recv().await?;
            match net::attach(stream) {
                Ok(stream) => return Some(DataConnection { node_id, incarnation_id, generation, stream }),
                Err(error) => tracing::warn!(node_id, %error, "a connection could not be taken over"),
            }
        }
    }
}

/// Who this node is to others.
#[derive(Debug)]
pub struct Local {
    pub node_id: u64,
    pub incarnation_id: u64,
    /// Where it listens.
    pub address: String,
    /// Not known before the node has initialised or joined a cluster.
    pub membership: OnceLock<Membership>,
}

impl Local {
    fn membership(&self) -> Membership {
        self.membership.get().copied().unwrap_or_default()
    }
}

/// What the metadata say of a node id.
#[derive(Debug, Default)]
pub struct Known {
    /// Where it listens, if it is a member.
    pub address: Option<String>,
    /// The newest generation in which it was ever registered.
    pub generation: u64,
}

type Look = dyn Fn(u64) -> Known + Send + Sync;

/// Opens connections to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    local: Arc<Local>,
    known: Arc<Look>,
    /// Addresses that nodes gave of themselves in this run, which may be newer than those in the metadata.
    told: Arc<Mutex<HashMap<u64, String>>>,
    /// This node's id belongs to another data directory, as somebody said.
    replaced: Arc<AtomicBool>,
}

impl Peers {
    pub fn new(local: Arc<Local>, known: Arc<Look>) -> Self {
        Peers { local, known, told: Arc::default(), replaced: Arc::default() }
    }

    /// The generation of the data directory to which a node id belongs now. Whoever speaks for an older one was replaced.
    pub fn generation(&self, node_id: u64) -> u64 {
        (self.known)(node_id).generation
    }

    /// Opens a connection for records to a node, on the caller's runtime. Does not retry.
    pub async fn connect_data(&self, node_id: u64) -> Result<DataConnection, PeerError> {
        self.connect(node_id, Purpose::Data).await
    }

    /// Opens a connection to a node wherever it may be.
    pub(crate) async fn connect(&self, node_id: u64, purpose: Purpose) -> Result<DataConnection, PeerError> {
        let mut last = PeerError::UnknownNode(node_id);
        for address in self.addresses(node_id) {
            match self.connect_to(&address, node_id, purpose).await {
                Ok((stream, answer)) => {
                    let (incarnation_id, generation) = (answer.incarnation_id, answer.membership.generation);
                    return Ok(DataConnection { node_id, incarnation_id, generation, stream });
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Does nothing listen at any address of the node, as its system says? Then its process is gone.
    /// Silence is no such answer.
    pub async fn is_gone(&self, node_id: u64) -> bool {
        let addresses = self.addresses(node_id);
        for address in &addresses {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, net::connect(address)).await;
            if !matches!(connected, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused) {
                return false;
            }
        }
        !addresses.is_empty()
    }

    /// Where a node may be, the newest first.
    fn addresses(&self, node_id: u64) -> Vec<String> {
        let told = lock(&self.told).get(&node_id).cloned();
        let known = (self.known)(node_id).address.filter(|address| told.as_ref() != Some(address));
        told.into_iter().chain(known).collect()
    }

    /// Opens a connection to an address. `node_id` 0: whoever is there.
    pub async fn connect_to(
        &self,
        address: &str,
        node_id: u64,
        purpose: Purpose,
    ) -> Result<(TcpStream, Answer), PeerError> {
        let (stream, answer) = self.greet(address, node_id, purpose).await?;
        let refused = |reason| PeerError::Refused { node_id, address: address.to_owned(), reason };
        match answer.verdict {
            Verdict::Welcome if answer.membership.generation < self.generation(answer.node_id) => {
                Err(refused("its data directory was replaced by another one"))
            }
            Verdict::Welcome => Ok((stream, answer)),
            Verdict::OtherCluster => Err(refused("it belongs to another cluster")),
            Verdict::OtherNode => Err(refused("another node listens there")),
            Verdict::Replaced => {
                if !self.replaced.swap(true, Ordering::Relaxed) {
                    tracing::error!("{REPLACED}");
                }
                Err(refused("another data directory has taken the place of this one"))
            }
        }
    }

    /// Does this run of a node listen there, and wait to be let into a cluster?
    pub async fn is_waiting_at(&self, address: &str, node_id: u64, incarnation_id: u64) -> bool {
        self.found_at(address, node_id, incarnation_id).await.is_some_and(|membership| membership.cluster_id == 0)
    }

    /// Does this run of a node listen there? Then others reach it.
    pub async fn is_at(&self, address: &str, node_id: u64, incarnation_id: u64) -> bool {
        self.found_at(address, node_id, incarnation_id).await.is_some()
    }

    async fn found_at(&self, address: &str, node_id: u64, incarnation_id: u64) -> Option<Membership> {
        // Not called by its id, by which it would take itself for a member already.
        let (_, answer) = self.greet(address, 0, Purpose::Control).await.ok()?;
        ((answer.node_id, answer.incarnation_id) == (node_id, incarnation_id)).then_some(answer.membership)
    }

    /// Connects, and hears who is there.
    async fn greet(&self, address: &str, node_id: u64, purpose: Purpose) -> Result<(TcpStream, Answer), PeerError> {
        let unreachable = |reason: String| PeerError::Unreachable { node_id, address: address.to_owned(), reason };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, net::connect(address)).await;
        let mut stream = connected
            .map_err(|_| unreachable("it does not answer".into()))?
            .map_err(|error| unreachable(error.to_string()))?;
        let hello = Hello {
            purpose,
            membership: self.local.membership(),
            from: self.local.node_id,
            incarnation_id: self.local.incarnation_id,
            to: node_id,
            address: self.local.address.clone(),
        };
        let answer = handshake::greet(&mut stream, &hello).await.map_err(|error| unreachable(error.to_string()))?;
        Ok((stream, answer))
    }

    /// A node said where it listens.
    pub fn learn(&self, node_id: u64, address: &str) {
        if !address.is_empty() {
            lock(&self.told).insert(node_id, address.to_owned());
        }
    }
}

/// Where accepted connections go.
pub struct Acceptor {
    peers: Peers,
    requests: mpsc::Sender<Incoming>,
    data: mpsc::Sender<Accepted>,
    /// The last hello of another cluster that took this node for its own.
    foreign: watch::Sender<Option<Hello>>,
}

impl Acceptor {
    /// An acceptor, and the other ends of its channels.
    pub fn new(peers: Peers) -> (Self, mpsc::Receiver<Incoming>, PeerListener, watch::Receiver<Option<Hello>>) {
        let (requests, incoming) = mpsc::channel(DATA_BACKLOG);
        let (data, accepted) = mpsc::channel(DATA_BACKLOG);
        let (foreign, foreign_hellos) = watch::channel(None);
        (Acceptor { peers, requests, data, foreign }, incoming, PeerListener { accepted }, foreign_hellos)
    }

    /// Accepts for as long as the runtime lives.
    pub async fn run(self, listener: TcpListener) {
        let (this, slots) = (Arc::new(self), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        loop {
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
            match listener.accept().await {
                Ok((stream, _)) => {
                    let this = Arc::clone(&this);
                    tokio::spawn(async move {
                        if let Err(error) = this.welcome(stream).await {
                            tracing::debug!(%error, "a connection from another node ended before it began");
                        }
                        drop(slot);
                    });
                }
                Err(error) => {
                    // Too many open files, most likely: others may be closed meanwhile.
                    tracing::warn!(%error, "a connection from another node could not be accepted");
                    tokio::time::sleep(CONNECT_TIMEOUT).await;
                }
            }
        }
    }

    async fn welcome(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let hello = handshake::receive(&mut stream).await?;
        let local = &self.peers.local;
        let membership = local.membership();
        let verdict = match verdict(&hello, local.node_id, membership.cluster_id) {
            // One that asks to be let in has no generation yet.
            Verdict::Welcome
                if hello.purpose != Purpose::Join
                    && hello.membership.generation < self.peers.generation(hello.from) =>
            {
                Verdict::Replaced
            }
            verdict => verdict,
        };
        let answer = Answer { verdict, membership, node_id: local.node_id, incarnation_id: local.incarnation_id };
        handshake::answer(&mut stream, &answer).await?;
        if verdict == Verdict::OtherCluster && hello.membership.cluster_id != 0 && hello.to == local.node_id {
            self.foreign.send_replace(Some(hello.clone()));
        }
        if verdict != Verdict::Welcome {
            return Ok(());
        }
        if hello.purpose != Purpose::Join {
            self.peers.learn(hello.from, &hello.address);
        }
        match hello.purpose {
            Purpose::Control | Purpose::Join => control::serve(stream, hello, self.requests.clone()).await,
            Purpose::Data => {
                let (node_id, incarnation_id, generation) =
                    (hello.from, hello.incarnation_id, hello.membership.generation);
                let accepted = Accepted { node_id, incarnation_id, generation, stream: net::detach(stream)? };
                // Without a taker the connection is closed.
                let _ = self.data.send(accepted).await;
            }
        }
        Ok(())
    }
}

fn verdict(hello: &Hello, node_id: u64, cluster_id: u128) -> Verdict {
    let theirs = hello.membership.cluster_id;
    let joins = hello.purpose == Purpose::Join && theirs == 0 && cluster_id != 0;
    if !joins && (theirs != cluster_id || cluster_id == 0) {
        Verdict::OtherCluster
    } else if hello.to != 0 && hello.to != node_id {
        Verdict::OtherNode
    } else {
        Verdict::Welcome
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;
    use crate::control::Control;

    fn peers(node_id: u64, address: &str, of_others: &str) -> Peers {
        of_generations(node_id, address, of_others, 0, 0)
    }

    /// One whose data directory is of the generation `own`, and that knows of `newest` ones.
    fn of_generations(node_id: u64, address: &str, of_others: &str, own: u64, newest: u64) -> Peers {
        let membership = OnceLock::from(Membership { cluster_id: 7, generation: own });
        let local = Local { node_id, incarnation_id: 1, address: address.into(), membership };
        let of_others = of_others.to_owned();
        let known = move |node_id| Known { address: (node_id == 1).then(|| of_others.clone()), generation: newest };
        Peers::new(Arc::new(local), Arc::new(known))
    }

    /// A machine that was given up, and its node replaced, comes back with what it had.
    #[tokio::test]
    async fn a_replaced_data_directory_neither_hears_nor_is_heard() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (acceptor, ..) = Acceptor::new(of_generations(1, &address, "", 1, 1));
        let here = acceptor.peers.clone();
        tokio::spawn(acceptor.run(listener));
        let reason = |result: Result<DataConnection, PeerError>| result.unwrap_err().to_string();
        let old = of_generations(2, "127.0.0.1:1", &address, 0, 0);
        assert!(reason(old.connect_data(1).await).contains("has taken the place of this one"));
        assert_eq!(here.addresses(2), Vec::<String>::new(), "nobody will look for node 2 there");
        let ahead = of_generations(2, "", &address, 2, 2);
        assert!(reason(ahead.connect_data(1).await).contains("was replaced"));
        let same = of_generations(2, "127.0.0.1:2", &address, 1, 1);
        assert_eq!(same.connect_data(1).await.unwrap().generation, 1);
    }

    #[tokio::test]
    async fn a_node_is_gone_once_its_port_refuses_and_its_connection_is_lost_by_then() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (acceptor, mut requests, ..) = Acceptor::new(peers(1, &address, ""));
        let node = tokio::spawn(acceptor.run(listener));
        let asker = peers(2, "", &address);
        let control = Control::spawn(asker.clone(), 1);
        let calling = control.clone();
        let call = tokio::spawn(async move { calling.call(Vec::new()).await });
        let asked = requests.recv().await.unwrap();
        assert!(!asker.is_gone(1).await, "it listens");
        assert!(!asker.is_gone(3).await, "nobody knows where it is");
        let lost = control.lost();
        tokio::pin!(lost);
        assert!(is_pending(&mut lost).await, "the connection is open");
        node.abort();
        assert!(node.await.unwrap_err().is_cancelled());
        // What serves the connection ends with the ones who take its requests.
        drop((asked, requests));
        call.abort();
        let _ = control.call(Vec::new()).await;
        lost.await;
        assert!(asker.is_gone(1).await);
    }

    /// Polls once.
    async fn is_pending(future: &mut (impl Future<Output = ()> + Unpin)) -> bool {
        std::future::poll_fn(|context| {
            std::task::Poll::Ready(std::pin::Pin::new(&mut *future).poll(context).is_pending())
        })
        .await
    }
}
