//! Fetches the batches of a sealed segment from the nearest replica that has them, or else from the bucket.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::collections::SortCold;
use walrus_common::types::NodeId;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, SegmentInfo};
use walrus_partitions::Log;
use walrus_partitions::fetched_bytes::Distance;
use walrus_partitions::partition::Partition;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_partitions::rpc::read_ahead::ReadAhead;

use super::limits::{FETCH_BYTES, Limits};
use crate::tiering::copies;

/// The result of one fetch.
pub(super) enum Fetched {
    Batches {
        bytes: Bytes,
        /// The index after the last record.
        end_index: u64,
    },
    /// A replication throttle has refused the fetch. That says nothing about whether the records exist.
    Throttled,
}

/// The state of consecutive fetches of one segment. Dropping it cancels the requests in flight.
#[derive(Default)]
pub(super) struct Fetcher {
    ahead: Option<ReadAhead>,
    /// The node that has served the last fetch that was not read ahead. Reading ahead continues there, because the
    /// nodes before it in the order would each cost every fetch a round trip.
    fallback: Option<NodeId>,
}

impl Fetcher {
    /// Fetches whole batches from index `from` on. Later fetches will want the rest of `wanted_bytes`, so it requests
    /// some of that too. Fails with [`io::ErrorKind::NotFound`] if no copy has returned the batches.
    pub(super) async fn fetch(
        &mut self,
        log: &Arc<Log>,
        limits: &Limits,
        partition: &Partition,
        info: &SegmentInfo,
        from: u64,
        wanted_bytes: u64,
    ) -> io::Result<Fetched> {
        if !log.fetch_throttle().admits(log.throttle_rates().fetch_bytes_per_second) {
            return Ok(Fetched::Throttled);
        }

        let fetched = match self.read_ahead(log, limits, partition, info, from, wanted_bytes).await {
            Some((bytes, end_index)) => Fetched::Batches { bytes, end_index },
            None => self.ask_each(log, partition, info, from).await?,
        };
        if let Fetched::Batches { bytes, .. } = &fetched {
            log.fetch_throttle().charge(bytes.len());
        }
        Ok(fetched)
    }

    /// Returns the batches and the index after them, or `None` if reading ahead is of no use or has failed.
    async fn read_ahead(
        &mut self,
        log: &Log,
        limits: &Limits,
        partition: &Partition,
        info: &SegmentInfo,
        from: u64,
        wanted_bytes: u64,
    ) -> Option<(Bytes, u64)> {
        let active = self.ahead.take().filter(ReadAhead::is_active);
        let source = active.as_ref().map(|ahead| ahead.source).or(self.fallback);
        let source = source.or_else(|| sources(log, info).first().copied())?;
        let requests = limits.requests_in_flight(log, source, wanted_bytes);

        let ahead = match active {
            Some(ahead) => ahead,
            None if requests == 1 || log.is_unresponsive(source) => return None,
            None => ReadAhead::new(source, segment_spec(partition.id, &partition.config(), info).into(), FETCH_BYTES),
        };
        self.ahead.insert(ahead).read(log, from, requests).await
    }

    /// Asks one replica after another, and then the bucket.
    async fn ask_each(
        &mut self,
        log: &Arc<Log>,
        partition: &Partition,
        info: &SegmentInfo,
        from: u64,
    ) -> io::Result<Fetched> {
        let spec = segment_spec(partition.id, &partition.config(), info).into();
        let read = ReplicaRequest::ThrottledRead { spec, from, max_bytes: FETCH_BYTES };

        let mut is_throttled = false;
        for source in sources(log, info) {
            // Otherwise every fetch could wait for the timeout of an unreachable node while another is only throttled.
            if is_throttled && log.is_unresponsive(source) {
                continue;
            }
            match call(log, source, read.clone(), &Bytes::new()).await {
                Ok((ReplicaResponse::Batches { end_index, .. }, bytes)) if end_index > from => {
                    self.fallback = Some(source);
                    return Ok(Fetched::Batches { bytes, end_index });
                }
                Ok((ReplicaResponse::Throttled, _)) => is_throttled = true,
                _ => {}
            }
        }
        if is_throttled {
            return Ok(Fetched::Throttled);
        }

        if let Phase::Sealed { count, .. } = info.phase
            && let Some(copied) = copies::read(log, info.uid(partition.id), from..count, FETCH_BYTES).await
        {
            return Ok(Fetched::Batches { bytes: copied.bytes, end_index: copied.end_index });
        }
        Err(io::Error::new(io::ErrorKind::NotFound, "failed to read from any other copy"))
    }
}

/// Returns the other nodes with a replica: those in this node's rack first, and unresponsive ones last.
fn sources(log: &Log, info: &SegmentInfo) -> Vec<NodeId> {
    let mut sources: Vec<NodeId> = info.replicas.iter().map(|replica| replica.node_id).collect();
    sources.retain(|node_id| *node_id != log.context().config.node_id);
    sources.sort_cold_by_key(|id| (log.is_unresponsive(*id), log.distance_to_node(*id) != Distance::SameRack));
    sources
}
