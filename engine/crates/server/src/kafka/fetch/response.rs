//! Builds the response to a `Fetch` from the partitions that were read and those that are idle.

use bytes::Bytes;
use walrus_context::metrics::Counters;
use walrus_store::RecordBytes;

use super::entry::Slot;
use super::read::{PartitionData, PartitionOffsets};
use super::state::{FetchState, Found};
use crate::kafka::messages::records::{
    FetchRequest, FetchResponse, FetchablePartitionResponse, FetchableTopicResponse,
};
use crate::kafka::request::Header;
use crate::kafka::wire::{Records, Tagged, broker_id};
use crate::stored_reply::Part;

/// Answers every partition of a full request. `listed` has their slots.
pub(super) fn full<'a>(
    state: &mut FetchState,
    request: &FetchRequest<'a>,
    listed: &[Slot],
    found: &mut Found,
) -> Vec<FetchableTopicResponse<'a>> {
    let mut listed = listed.iter();
    let mut found = found.iter_mut().peekable();
    let topics = request.topics.iter().map(|topic| {
        let partitions = listed.by_ref().take(topic.partitions.len()).map(|slot| {
            let entry = state.entry_mut(*slot);
            if let Some((_, found)) = found.next_if(|(read, _)| read == slot) {
                entry.report(found);
                read_partition(entry.index, found)
            } else {
                entry.report_idle();
                idle_partition(entry.index, entry.idle_offsets())
            }
        });
        FetchableTopicResponse { topic: topic.topic.echo(), topic_id: topic.topic_id, partitions: partitions.collect() }
    });
    let topics = topics.collect();
    assert!(found.next().is_none(), "partitions are read in the order of the request");
    topics
}

/// Leaves in `found` only the partitions that an incremental response includes.
pub(super) fn keep_news(state: &mut FetchState, found: &mut Found) {
    let mut read = std::mem::take(found).into_iter().peekable();
    for slot in state.changed() {
        let entry = state.entry_mut(slot);
        // An entry that became idle earlier in this request was skipped by the last round of reads. Its offsets may
        // still differ from those that the client has, so check it too.
        let answer = read.next_if(|(read, _)| *read == slot);
        let answer = answer.map_or_else(|| PartitionData::idle(entry.idle_offsets()), |(_, answer)| answer);
        if entry.report(&answer) {
            found.push((slot, answer));
        }
    }
    assert!(read.next().is_none(), "only changed partitions are read");
}

/// Answers the partitions in `found`. A topic appears once for each run of its partitions, as in Kafka.
pub(super) fn incremental<'a>(state: &'a FetchState, found: &mut Found) -> Vec<FetchableTopicResponse<'a>> {
    let runs = found.chunk_by_mut(|(one, _), (next, _)| state.entry(*one).topic == state.entry(*next).topic);
    let topics = runs.map(|run| {
        let topic = &state.entry(run[0].0).topic;
        let partitions = run.iter_mut().map(|(slot, found)| read_partition(state.entry(*slot).index, found));
        FetchableTopicResponse { topic: topic.name.get().echo(), topic_id: topic.id, partitions: partitions.collect() }
    });
    topics.collect()
}

fn idle_partition(index: i32, offsets: PartitionOffsets) -> FetchablePartitionResponse {
    FetchablePartitionResponse {
        partition_index: index,
        high_watermark: offsets.high_watermark,
        last_stable_offset: offsets.last_stable_offset,
        log_start_offset: offsets.log_start_offset,
        ..Default::default()
    }
}

fn read_partition(index: i32, found: &mut PartitionData) -> FetchablePartitionResponse {
    FetchablePartitionResponse {
        error_code: found.code,
        current_leader: Tagged(found.leader.take()),
        aborted_transactions: std::mem::take(&mut found.aborted),
        preferred_read_replica: found.referral.map_or(-1, |referral| broker_id(referral.to)),
        records: Records { bytes: found.bytes() },
        ..idle_partition(index, found.offsets)
    }
}

/// Returns the parts of a response. The records are not copied, so the fields between them are separate parts.
pub(super) fn encode(counters: &Counters, header: Header, response: &FetchResponse<'_>, found: Found) -> Vec<Part> {
    let partitions = response.responses.iter().map(|topic| topic.partitions.len()).sum::<usize>();
    // Usually enough for the fields, so that the buffer is allocated once.
    let mut fields = Vec::with_capacity(64 * (1 + partitions));
    let gaps = header.put_response(counters, &mut fields, response);
    let fields = Bytes::from(fields);
    let mut parts = Vec::with_capacity(2 * gaps.len() + 1);
    let mut start = 0;
    let with_records = found.into_iter().map(|(_, found)| found).filter(|found| found.bytes() > 0);
    for ((position, _), mut found) in gaps.into_iter().zip(with_records) {
        parts.push(Part::literal(fields.slice(start..position)));
        let marker = found.records.pop_if(|_| found.has_added_marker);
        let source = found.source.filter(|_| !found.records.is_empty());
        parts.extend(source.map(|source| Part::records(found.records, 0, source)));
        parts.extend(marker.as_ref().and_then(RecordBytes::in_memory).cloned().map(Part::literal));
        start = position;
    }
    parts.push(Part::literal(fields.slice(start..)));
    parts
}
