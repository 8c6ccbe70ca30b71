//! Validates the acknowledgements of a partition.

use walrus_common::types::Offset;
use walrus_coordinators::groups::share::{Ack, AckType};

use crate::kafka::messages::share::AcknowledgementBatch;

/// Converts Kafka's acknowledgement batches to ranges of offsets. A batch has either one type for all its offsets, or
/// one type for each. The type Renew is rejected unless `may_renew` is set.
pub(super) fn parse(batches: &[AcknowledgementBatch], may_renew: bool) -> Result<Vec<Ack>, &'static str> {
    let mut acks: Vec<Ack> = Vec::new();
    let mut previous = -1;
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types } in batches {
        if *first_offset <= previous || last_offset < first_offset {
            return Err("acknowledged offsets must be ascending, and must not overlap");
        }
        previous = *last_offset;
        let count = last_offset.abs_diff(*first_offset) + 1;
        let offsets_per_type = match acknowledge_types.len() as u64 {
            1 => count,
            types if types == count => 1,
            _ => return Err("an acknowledgement needs one type, or one for each offset"),
        };
        for (first, code) in (*first_offset as u64..).map(Offset).zip(acknowledge_types) {
            let kind = match code {
                // Type 0 is Kafka's Gap, with which the client says that the offset has no record.
                0 | 1 => AckType::Accept,
                2 => AckType::Release,
                3 => AckType::Reject,
                4 if may_renew => AckType::Renew,
                _ => return Err("unknown type of acknowledgement; a renewal needs IsRenewAck"),
            };
            match acks.last_mut() {
                Some(last) if last.kind == kind && last.offsets.end == first => last.offsets.end += offsets_per_type,
                _ => acks.push(Ack { offsets: first..first + offsets_per_type, kind }),
            }
        }
    }
    Ok(acks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(batches: &[(i64, i64, &[i8])], may_renew: bool) -> Option<Vec<(u64, u64, AckType)>> {
        let batches = batches.iter().map(|&(first_offset, last_offset, types)| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: types.to_vec(),
        });
        let acks = parse(&batches.collect::<Vec<_>>(), may_renew).ok()?;
        Some(acks.iter().map(|ack| (ack.offsets.start.0, ack.offsets.end.0, ack.kind)).collect())
    }

    #[test]
    fn adjacent_offsets_of_one_type_become_one_acknowledgement() {
        use AckType::{Accept, Reject, Release, Renew};
        let found = parsed(&[(0, 3, &[1, 0, 2, 3]), (4, 6, &[3]), (8, 8, &[3]), (9, i64::MAX, &[4])], true);
        assert_eq!(
            found.unwrap(),
            [(0, 2, Accept), (2, 3, Release), (3, 7, Reject), (8, 9, Reject), (9, 1 << 63, Renew)]
        );
    }

    #[test]
    fn malformed_acknowledgements_are_rejected() {
        for batch in [(-1, 0, &[1][..]), (3, 2, &[1]), (0, 2, &[1, 1]), (0, 0, &[]), (0, 0, &[5]), (0, 0, &[4])] {
            assert_eq!(parsed(&[batch], false), None, "{batch:?}");
        }
        assert_eq!(parsed(&[(0, 2, &[1]), (2, 3, &[1])], false), None);
    }
}
