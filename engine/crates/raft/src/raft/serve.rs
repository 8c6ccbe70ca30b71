//! Serves the requests that other nodes send on their control connections.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::{SnapshotResponse, TransferLeaderRequest};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use walrus_common::injected_bugs::{self, Bug};
use walrus_metadata::state::Incarnation;
use walrus_peer::control::Incoming;
use walrus_peer::handshake::{Hello, Purpose};

use super::messages::{Appended, RaftFailure, SnapshotChunk};
use super::types::TypeConfig;
use super::{RaftNode, flow_control};
use crate::lease::from_ms;
use crate::rpc::{Rejection, Reply, Request};

/// Timeout for handling a peer's request. The peer has retried by then, and with a full disk Raft may not respond for
/// hours.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

impl RaftNode {
    /// Serves requests from other nodes, each in its own task.
    pub(crate) async fn serve(self: Arc<Self>, mut incoming: mpsc::Receiver<Incoming>) {
        while let Some(Incoming { from, body, reply }) = incoming.recv().await {
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                let response = match Request::decode(&body) {
                    Ok(request) => {
                        timeout(this.peers.backoff().scale(REQUEST_TIMEOUT), this.handle_request(&from, request))
                            .await
                            .unwrap_or_else(|_| Reply::Bad("the request timed out".into()))
                    }
                    Err(error) => Reply::Bad(error),
                };
                // The connection may have closed.
                let _ = reply.send(response.encode());
            });
        }
    }

    async fn handle_request(&self, from: &Hello, request: Request) -> Reply {
        let sender = Incarnation { node_id: from.from, incarnation_id: from.incarnation_id };
        if from.purpose == Purpose::Join && !matches!(request, Request::Join { .. }) {
            return Reply::Bad("this connection accepts only join requests".into());
        }

        match request {
            Request::Append { target, .. }
            | Request::Vote { target, .. }
            | Request::PreVote { target, .. }
            | Request::TransferLeadership { target, .. }
            | Request::Snapshot { target, .. }
                if target != self.raft_id() =>
            {
                Reply::Bad("the request is for another Raft id".into())
            }
            // Ignore an excluded node. If it is the leader, its heartbeats would keep this node from electing one that
            // works. If it is a candidate, it must not get this node's vote.
            Request::Append { .. } | Request::Vote { .. } | Request::PreVote { .. }
                if !injected_bugs::is_on(Bug::ExcludedLeaderFollowed) && self.links.refuses(sender) =>
            {
                Reply::Bad("the sender is excluded".into())
            }
            Request::Heartbeat(target, heartbeat) => {
                let append = Request::Append { target, request: heartbeat.request() };
                let reply = Box::pin(self.handle_request(from, append)).await;
                if matches!(reply, Reply::Append(Ok(Appended::Success))) { Reply::Heartbeat } else { reply }
            }
            Request::Append { request, .. } => {
                self.election.record_term(request.vote.leader_id.term, self.peers.backoff());
                let appended = flow_control::append(&self.raft, &self.log, request).await;
                if !matches!(appended, Ok(Appended::HigherVote(_))) {
                    self.election.set_campaigning(false);
                }
                Reply::Append(appended)
            }
            Request::Vote { request, .. } => {
                let response = self.raft.vote(request.into()).await.map_err(RaftFailure::stopped);
                if let Some(granted) = response.as_ref().ok().filter(|response| response.vote_granted) {
                    self.election.record_vote(granted.vote.leader_id, self.peers.backoff());
                }
                Reply::Vote(response)
            }
            Request::PreVote { request, .. } => {
                Reply::Vote(self.raft.pre_vote(request.into()).await.map_err(RaftFailure::stopped))
            }
            Request::TransferLeadership { from, to, last_log_id, .. } => {
                // If the successor cannot take over, the voters' timeouts start an election.
                let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(from, to, last_log_id)).await;
                Reply::TransferLeadership
            }
            Request::Snapshot { chunk, .. } => Reply::Snapshot(self.receive_snapshot(chunk).await),
            Request::Propose(command) => {
                Reply::Propose(if self.leads() { self.lead(command).await } else { Err(Rejection::NotLeader) })
            }
            Request::ReadIndex => Reply::ReadIndex(self.read_index.confirm().await),
            Request::Lease { node_id, incarnation_id, full, length_ms, stopping, pressure } => {
                self.granter.record_stopping(node_id, stopping);
                self.granter.record_pressure(node_id, pressure);
                Reply::Lease(self.grant(node_id, incarnation_id, full, length_ms).await)
            }
            // A stalled node refuses probes on purpose. Otherwise a voter would count it towards the working majority
            // that must remain when the voter excludes another node.
            Request::Probe(_) if self.holder.self_check().is_stalled() => Reply::Bad("this node is stalled".into()),
            Request::Probe(text) => Reply::Probe(text),
            Request::Links { failing } => Reply::Links { is_excluded: self.links.record_report(sender, failing) },
            Request::Delays { own, majority_ms, has_given_up } => {
                if has_given_up {
                    self.granter.record_stopping(sender.node_id, true);
                }
                self.delays.record(sender.node_id, own, from_ms(majority_ms), Instant::now());
                Reply::Delays(self.delays.own())
            }
            Request::Addresses => Reply::Addresses(self.addresses_of_others()),
            Request::Join { node_id, info, has_tiering } => self
                .admit_node(node_id, info, has_tiering)
                .await
                .unwrap_or_else(|rejection| Reply::Join(Err(rejection))),
        }
    }

    async fn receive_snapshot(&self, chunk: SnapshotChunk) -> Result<SnapshotResponse<TypeConfig>, RaftFailure> {
        let vote = chunk.vote;
        match self.incoming_snapshot.add(chunk)? {
            Some(snapshot) => self.raft.install_full_snapshot(vote, snapshot).await.map_err(RaftFailure::stopped),
            // Echo the sender's vote, because Raft checks it only when the snapshot is complete. A leader that was
            // deposed during the transfer finds out from the responses to its heartbeats.
            None => Ok(SnapshotResponse::new(vote)),
        }
    }
}
