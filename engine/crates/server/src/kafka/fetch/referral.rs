//! Sends a consumer to a better node (KIP-392): a follower in its rack, or a holder of the sealed segment that it reads.
//!
//! ```text
//!  leader ──▶ holder of segment 3 ──▶ holder of segment 4 ──▶ leader ──▶ follower in the consumer's rack
//! ```
//! *Invariant:* a connection is not referred twice in a row at the same offset of a partition, nor to a holder twice
//! within one segment. A consumer that comes back has failed to reach that node, was turned away, or follows no
//! referrals. This node cannot see why, and if it kept naming the other, the consumer would never get a record.
//!
//! A consumer asks for followers by naming its rack. It is sent to a holder only if it is
//! [known to follow](crate::kafka::clients), and if the change of nodes costs less than the relay: see [`Pace`].

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_context::metrics::Counters;
use walrus_partitions::Log;
use walrus_partitions::fetched_bytes::Distance;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::Isolation;

use super::bytes_of;
use super::pace::{Pace, SAMPLE_BYTES};
use super::state::Found;

/// Maximum number of partitions in each table of a connection, which then takes about 256 KiB. A full one is cleared.
const REMEMBERED_MAX: usize = 7000;
/// A consumer changes nodes only for more than this of a segment. One that follows the end of the partition never does.
const SMALL_REST_BYTES: u64 = if cfg!(feature = "sim") { 0 } else { 4 << 20 };
/// A holder reports the leader's high watermark for this long before it asks again.
const HIGH_WATERMARK_LIFETIME: Duration = Duration::from_secs(1);
/// If the leader does not answer, that high watermark serves for this long, which covers a failover.
const HIGH_WATERMARK_AGE_MAX: Duration = Duration::from_secs(10);

/// Tells a consumer to fetch from another node.
#[derive(Clone, Copy)]
pub(super) struct Referral {
    pub(super) to: NodeId,
    /// If the consumer comes back before this offset, it is served.
    until: Offset,
}

/// How a partition of a request is answered.
#[derive(Default)]
pub(super) struct Direction {
    pub(super) referral: Option<Referral>,
    /// The leader's high watermark, if this node answers only as the holder of a sealed segment.
    pub(super) high_watermark: Option<Offset>,
    /// A lower limit on the size of the records.
    pub(super) bytes_max: Option<usize>,
}

/// What a connection remembers about its partitions. It outlasts the fetch session, which a consumer closes when all
/// its partitions have moved to other nodes.
#[derive(Default)]
pub(in crate::kafka) struct Referrals {
    /// The offsets that the last referral covers.
    sent: HashMap<PartitionId, Range<Offset>>,
    /// For the partitions that this node serves as a holder: the leader's high watermark, and when it was reported.
    visits: HashMap<PartitionId, (Offset, Instant)>,
    pace: Pace,
}

impl Referrals {
    pub(super) fn begin_request(&mut self, now: Instant) {
        self.pace.begin_request(now);
    }

    /// Notes the response to the request that began at `started`.
    pub(super) fn record(&mut self, counters: &Counters, found: &Found, isolation: Isolation, started: Instant) {
        if found.iter().any(|(_, found)| !found.records.is_empty() && found.is_truncated(isolation)) {
            self.pace.record_backlog(started, bytes_of(found));
        }

        for (_, found) in found {
            if let (Some(referral), Some((partition, offset))) = (found.referral, &found.next) {
                counters.referrals.fetch_add(1, Ordering::Relaxed);
                remember(&mut self.sent, partition.id, *offset..referral.until);
                self.visits.remove(&partition.id);
            }
        }
    }

    /// Returns the high watermark that the leader has last reported. Without one, the visit ends.
    async fn high_watermark(&mut self, log: &Arc<Log>, partition: &Partition) -> Option<Offset> {
        let known = self.visits.remove(&partition.id).filter(|(_, at)| at.elapsed() < HIGH_WATERMARK_AGE_MAX);
        let visit = match known {
            Some((offset, at)) if at.elapsed() < HIGH_WATERMARK_LIFETIME => (offset, at),
            _ => Box::pin(log.ask_high_watermark(partition)).await.map(|offset| (offset, Instant::now())).or(known)?,
        };
        remember(&mut self.visits, partition.id, visit);
        Some(visit.0)
    }
}

fn remember<T>(table: &mut HashMap<PartitionId, T>, partition_id: PartitionId, value: T) {
    if table.len() == REMEMBERED_MAX && !table.contains_key(&partition_id) {
        table.clear();
    }
    table.insert(partition_id, value);
}

/// The client of a request whose version has referrals.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct ReferableClient<'a> {
    /// Empty if the client names none.
    pub(super) rack: &'a str,
    pub(super) listener: &'a str,
    /// The client is known to follow a referral to a holder.
    pub(super) visits_holders: bool,
    /// How long the client lets a fetch wait for records.
    pub(super) max_wait: Duration,
    pub(super) referrals: &'a mut Referrals,
}

impl ReferableClient<'_> {
    /// Decides which node should serve `offset`.
    pub(super) async fn direct(&mut self, log: &Arc<Log>, partition: &Partition, offset: Offset) -> Direction {
        let distance = log.distance_to(self.rack);
        let rest = if self.visits_holders { log.sealed_rest(partition, offset) } else { None };
        let may_refer = self.referrals.sent.get(&partition.id).is_none_or(|covered| !covered.contains(&offset));
        let once_to = |to| Referral { to, until: offset + 1 };

        let is_here = rest.as_ref().is_some_and(|rest| rest.is_here);
        let is_large = rest.as_ref().is_some_and(|rest| rest.bytes > SMALL_REST_BYTES);
        let holder = rest.filter(|_| may_refer && is_large).and_then(|rest| {
            Some((Referral { to: log.preferred_holder(&rest, self.rack, self.listener)?, until: rest.end }, rest.bytes))
        });
        let pace = &self.referrals.pace;
        let to_holder = holder.and_then(|(referral, bytes)| pace.outlasts(bytes, self.max_wait).then_some(referral));
        let bytes_max = (holder.is_some() && !pace.is_measured()).then_some(SAMPLE_BYTES);

        let is_visiting = self.referrals.visits.contains_key(&partition.id);
        if (is_visiting || is_large && (is_here || may_refer))
            && let Route::Node(leader) = partition.route()
            && !(distance == Distance::SameRack && log.is_follower(partition))
        {
            // Send the consumer on once it has read what is here. After an error it would pause and fetch metadata.
            let referral = confirm(log, to_holder).await.or((!is_here).then(|| once_to(leader)));
            let high_watermark = self.referrals.high_watermark(log, partition).await;
            return Direction { referral, high_watermark, bytes_max };
        }

        if is_visiting && partition.route() != Route::Wait {
            self.referrals.visits.remove(&partition.id);
        }
        let follower = (may_refer && distance == Distance::OtherRack)
            .then(|| log.preferred_follower(partition, offset, self.rack, self.listener));
        let referral = confirm(log, follower.flatten().map(once_to).or(to_holder)).await;
        Direction { referral, high_watermark: None, bytes_max }
    }
}

/// Returns the referral unless its node is stopping or does not answer.
async fn confirm(log: &Arc<Log>, referral: Option<Referral>) -> Option<Referral> {
    let referral = referral?;
    Box::pin(log.takes_consumers(referral.to)).await.then_some(referral)
}
