//! The page of a share group. Offsets are strings, because JavaScript's numbers have only 53 bits.

use hyper::StatusCode;
use serde_json::{Value, json};

use super::snapshot::Snapshot;
use super::{Api, page_of};
use crate::access::Session;
use crate::admin::peers::{MEMBERS_MAX, clip};
use crate::admin::routes::Failure;

/// Maximum number of locks on the page.
const LOCKS_MAX: usize = 100;

impl Api {
    /// Adds the members, partitions, locks and settings to the group's `row` of the list.
    pub(super) async fn share_group(
        &self,
        session: &Session,
        name: &str,
        mut row: Value,
        snapshot: &Snapshot,
        page: usize,
    ) -> Result<Value, Failure> {
        let group = Box::pin(self.broker.report_share_group(session, name)).await;
        let group = group.map_err(|error| Failure(StatusCode::SERVICE_UNAVAILABLE, error.text.to_string()))?;
        let group = group.ok_or_else(|| Failure::not_found(format!("the group `{name}` has been deleted")))?;
        row["partition_list"] = page_of(&group.partitions, page, |it| {
            let next_offset = self.broker.context.metadata.view(|state| {
                state.partition(&it.topic, it.partition as u32).map(|info| snapshot.high_watermark(info).to_string())
            });
            json!({
                "topic": it.topic,
                "index": it.partition,
                "start_offset": it.start_offset.to_string(),
                "next_offset": next_offset,
                "lag": it.lag,
                "unfinished": it.unfinished,
            })
        });
        let locks = group.partitions.iter().flat_map(|it| it.locks.iter().map(move |lock| (it, lock)));
        row["locks"] = locks.clone().count().into();
        let locks = locks.take(LOCKS_MAX).map(|(it, lock)| {
            json!({
                "topic": it.topic,
                "index": it.partition,
                "first_offset": lock.first_offset.to_string(),
                "last_offset": lock.last_offset.to_string(),
                "delivery_count": lock.delivery_count,
                "age_ms": lock.age_ms,
                "member_id": lock.member.and_then(|index| group.members.get(index)).map(|it| clip(it.id.clone())),
            })
        });
        row["lock_list"] = locks.collect();
        // The row comes from a cache, and would not match the tables.
        row["lag"] = group.partitions.iter().filter_map(|it| it.lag).sum::<u64>().into();
        row["members"] = group.members.len().into();
        row["state"] = group.state.into();
        row["settings"] = json!(group.settings);
        let members = group.members.into_iter().take(MEMBERS_MAX).map(|member| {
            json!({
                "id": clip(member.id),
                "client_id": clip(member.client_id),
                "address": member.host,
                "assignment": Vec::from_iter(member.assignment),
            })
        });
        row["member_list"] = members.collect();
        Ok(row)
    }
}
