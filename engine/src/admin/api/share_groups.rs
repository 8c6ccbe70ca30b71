//! The page of a share group.

use hyper::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use walrus_broker::status::groups::Group;
use walrus_broker::status::peers::{MEMBERS_MAX, clip};
use walrus_client::protocol::share_group::Unfinished;
use walrus_common::types::Offset;
use walrus_context::access::Session;
use walrus_metadata::state::State;
use walrus_partitions::ends::Ends;

use super::groups::{group_row, partition_lag_ms};
use super::{Api, Exact, page_of};
use crate::admin::routes::Failure;

/// Maximum number of locks on the page.
const LOCKS_MAX: usize = 100;

/// A partition on the page.
#[derive(Serialize)]
struct ProgressView {
    topic: String,
    index: u32,
    start_offset: Exact,
    next_offset: Option<Exact>,
    lag: Option<u64>,
    lag_ms: Option<u64>,
    unfinished: Unfinished,
}

impl Api {
    /// Adds the members, partitions, locks and settings to the group's row of the list.
    pub(super) async fn share_group(
        &self,
        session: &Session,
        listed: &Group,
        ends: &Ends,
        page: usize,
    ) -> Result<Value, Failure> {
        let name = &listed.summary.name;
        let mut row = group_row(listed, session);
        let group = Box::pin(self.broker.report_share_group(session, name)).await;
        let group = group.map_err(|error| Failure(StatusCode::SERVICE_UNAVAILABLE, error.text.to_string()))?;
        let group = group.ok_or_else(|| Failure::not_found(format!("the group `{name}` has been deleted")))?;

        row["partition_list"] = page_of(&group.partitions, page, |it| {
            let index = it.partition as u32;
            let end = |state: &State| Some(Exact(ends.get(state.partition(&it.topic, index)?).high_watermark));
            ProgressView {
                topic: it.topic.clone(),
                index,
                start_offset: Exact(Offset(it.start_offset)),
                next_offset: self.broker.context.metadata.view(end),
                lag: it.lag,
                lag_ms: partition_lag_ms(listed, &it.topic, index),
                unfinished: it.unfinished,
            }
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

        // Overwrite these fields with current values. The row comes from a cache, and might not match the tables.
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
