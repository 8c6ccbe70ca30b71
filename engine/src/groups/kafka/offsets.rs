//! The coordinator's operations on committed offsets: committing, fetching and deleting them.

use std::collections::HashMap;

use tokio::time::Instant;
use walrus_common::types::PartitionId;

use super::coordinator::Coordinator;
use super::records::{Committed, Event};
use super::state::State;
use super::{GroupError, Positions};

impl Coordinator {
    /// Handles `OffsetCommit`. `offsets` are keyed by partition id. `member` is the member id, instance id and
    /// generation; it may be `None` only if the group has no members.
    pub async fn commit(
        &self,
        name: &str,
        member: Option<(&str, Option<&str>, i32)>,
        offsets: &[(PartitionId, Committed)],
    ) -> Result<(), GroupError> {
        self.state
            .change(|state, now| {
                match (member, state.group(name, now)) {
                    (Some((member_id, instance_id, generation)), Ok(group)) => {
                        group.check(member_id, instance_id, generation, now)?;
                    }
                    (Some(_), Err(error)) => return Err(error),
                    (None, Ok(group)) if !group.has_no_members() => return Err(GroupError::UnknownMember),
                    (None, _) => {}
                }
                if !state.has_capacity(name, offsets) {
                    return Err(GroupError::TooManyOffsets);
                }
                Ok((vec![Event::Committed { group: name.to_owned(), offsets: offsets.to_vec() }], ()))
            })
            .await
    }

    /// Handles `OffsetDelete`. The group must be empty, unless `is_unread` says that no member subscribes to these
    /// partitions.
    pub async fn delete_offsets(
        &self,
        name: &str,
        partition_ids: &[PartitionId],
        is_unread: bool,
    ) -> Result<(), GroupError> {
        self.state
            .change(|state, now| match state.group(name, now) {
                Err(_) => Err(GroupError::UnknownGroup),
                Ok(group) if !group.has_no_members() && !is_unread => Err(GroupError::NotEmpty),
                Ok(_) => {
                    tracing::info!(group = ?name, "deleting committed offsets at a client's request");
                    let offsets = partition_ids.iter().map(|id| (*id, Committed::NONE)).collect();
                    Ok((vec![Event::Committed { group: name.to_owned(), offsets }], ()))
                }
            })
            .await
    }

    /// Handles `OffsetFetch`: returns a group's committed offsets by partition id.
    pub async fn offsets(&self, name: &str) -> Result<HashMap<PartitionId, Committed>, GroupError> {
        let offsets = |state: &State| state.groups.get(name).map(|group| group.offsets.clone()).unwrap_or_default();
        let (found, last) = self.state.read(|state, _| Ok(offsets(state))).await?;
        self.state.confirm(last).await?;
        Ok(found)
    }

    /// Returns the committed offsets of all groups, or of the group named by `only`.
    pub async fn positions(&self, only: Option<&str>) -> Result<Vec<Positions>, GroupError> {
        let (found, last) = self.state.read(|state, now| Ok(state.positions(only, now))).await?;
        self.state.confirm(last).await?;
        Ok(found)
    }

    /// Returns the committed offsets held in memory, without replaying the log. They may be stale, so use them for
    /// monitoring only.
    pub fn known_positions(&self) -> Vec<Positions> {
        self.state.peek(|state| state.positions(None, Instant::now())).unwrap_or_default()
    }
}
