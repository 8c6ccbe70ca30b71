//! Reads a sealed segment from another node with several requests in flight, so that a copy does not wait for a round
//! trip per request.
//!
//! Only the sender knows at which record a response will end. All requests but the first are therefore
//! [`ReplicaRequest::ReadOn`], which continues where the last read on the same connection has ended.

use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use walrus_common::types::NodeId;
use walrus_peer::pipeline::Pipeline;

use super::messages::{ReplicaRequest, ReplicaResponse};
use crate::Log;
use crate::replication::messages::Spec;

/// The reads in flight for one segment and one source.
pub struct ReadAhead {
    pub source: NodeId,
    spec: Spec,
    /// Soft limit on the size of each response.
    max_bytes: usize,
    /// The index at which the next response begins.
    next: u64,
    /// `None` while no request is in flight.
    pipeline: Option<Pipeline<ReplicaRequest>>,
}

impl ReadAhead {
    /// Sends nothing yet.
    pub fn new(source: NodeId, spec: Spec, max_bytes: usize) -> Self {
        ReadAhead { source, spec, max_bytes, next: 0, pipeline: None }
    }

    /// Returns true if responses are on their way.
    pub fn is_active(&self) -> bool {
        self.pipeline.is_some()
    }

    /// Returns the batches from index `from` on and the index after them, and keeps up to `requests` in flight.
    ///
    /// Returns `None` if the source is throttled, lacks the records or does not respond. That does not tell whether the
    /// records exist, so the caller must then ask each replica with an ordinary call.
    pub fn read<'a>(&'a mut self, log: &'a Log, from: u64, requests: usize) -> BoxFuture<'a, Option<(Bytes, u64)>> {
        Box::pin(async move {
            let read = self.try_read(log, from, requests).await;
            log.liveness.record(self.source, read.is_ok());
            read.ok().flatten()
        })
    }

    async fn try_read(&mut self, log: &Log, from: u64, requests: usize) -> io::Result<Option<(Bytes, u64)>> {
        let ReadAhead { source, spec, max_bytes, .. } = *self;
        let services = &log.context.services;
        let mut pipeline = match self.pipeline.take() {
            Some(pipeline) if self.next == from => pipeline,
            _ => {
                let mut pipeline = services.pipeline(source).await?;
                pipeline.send(services, &ReplicaRequest::ThrottledRead { spec, from, max_bytes }).await?;
                pipeline
            }
        };
        while pipeline.in_flight() < requests {
            pipeline.send(services, &ReplicaRequest::ReadOn { spec, max_bytes }).await?;
        }

        // A refused read does not move the source's position, so a later response may still have these batches.
        let mut found = None;
        while found.is_none() && pipeline.in_flight() > 0 {
            if let (ReplicaResponse::Batches { base_index, end_index }, bytes) = pipeline.receive(services).await?
                && (base_index..end_index).contains(&from)
            {
                self.next = end_index;
                found = Some((bytes, end_index));
            }
        }

        if pipeline.in_flight() > 0 {
            self.pipeline = Some(pipeline);
        } else {
            pipeline.release(services);
        }
        Ok(found)
    }
}
