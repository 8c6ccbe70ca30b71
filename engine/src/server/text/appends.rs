//! The writing half of a connection: its `PUT`s and `APPEND`s go to the open segments here, or on to
//! the nodes that lead their topics.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::records::Records;
use walrus_store::SplitPolicy;

use super::connection::Connection;
use super::pending_acks::Batch;
use crate::broker::route_appends::AppendRouter;
use crate::broker::topics::find_or_create;
use crate::log::append::{Blocked, try_append, try_append_list};
use crate::log::partition::Partition;
use crate::server::connection::Close;

/// Where the records of a group went.
enum Stored {
    /// All of them were stored, or refused, here.
    Here,
    /// Another node leads the topic; the first `taken` are stored here.
    Elsewhere { taken: usize },
}

impl Connection {
    /// Appends the collected `PUT`s, topic by topic. Those for topics that another node leads are
    /// passed on.
    pub(super) async fn store_writes(&mut self, bytes: &[u8]) -> Result<(), Close> {
        let records = self.writes.len();
        let slices = self.writes.slices(bytes);
        let mut batch = self.channel.pending_responses.puts(records);
        self.gathered.appends += self.writes.groups();
        for group in 0..self.writes.groups() {
            let stored = self.store_group(group, &slices[self.writes.range(group)], &mut batch).await?;
            if let Stored::Elsewhere { taken } = stored {
                Box::pin(self.store_elsewhere(group, taken, &slices, &mut batch)).await?;
                break;
            }
        }
        if self.writes.groups() > 1 || batch.is_split() {
            batch.set_order(self.writes.order(), self.writes.counts());
        }
        self.channel.broker.counters.add_records(batch.stored_here());
        self.channel.pending_responses.push(batch);
        self.writes.finish(slices);
        Ok(())
    }

    async fn store_group(&mut self, group: usize, records: &[&[u8]], batch: &mut Batch) -> Result<Stored, Close> {
        let mut rest = records;
        while !rest.is_empty() {
            let topic = match self.writes.topic(group) {
                Ok(topic) => Arc::clone(topic),
                Err(name) => {
                    let found = Box::pin(find_or_create(&self.channel.broker, name)).await;
                    if let Err(rejection) = found {
                        batch.refused(rest.len() as u32, rejection);
                        return Ok(Stored::Here);
                    }
                    self.writes.look_up_again(&self.channel.broker.log.partitions, group);
                    continue;
                }
            };
            match try_append(&self.channel.broker.log, &topic, rest, SplitPolicy::UpToLimit) {
                Ok(accepted) => {
                    rest = &rest[accepted.count as usize..];
                    batch.accepted(&topic, accepted);
                }
                Err(Blocked::Deleted) => self.writes.look_up_again(&self.channel.broker.log.partitions, group),
                Err(Blocked::Elsewhere(_)) => return Ok(Stored::Elsewhere { taken: records.len() - rest.len() }),
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&topic, blocked).await? {
                        batch.refused(rest.len() as u32, rejection);
                        return Ok(Stored::Here);
                    }
                }
            }
        }
        Ok(Stored::Here)
    }

    /// From `group` on (of which the first `taken` records are stored here), some groups want
    /// another node. What this node leads goes first; the rest is passed on, all nodes at once.
    async fn store_elsewhere(
        &mut self,
        group: usize,
        taken: usize,
        slices: &[&[u8]],
        batch: &mut Batch,
    ) -> Result<(), Close> {
        let mut router = AppendRouter::new(Duration::from_millis(self.channel.broker.log.config.write_wait_ms));
        for index in group..self.writes.groups() {
            let records = &slices[self.writes.range(index)];
            let records = if index == group { &records[taken..] } else { records };
            router.add(self.writes.topic(index).map(Arc::clone).map_err(str::to_owned), records);
        }
        let broker = Arc::clone(&self.channel.broker);
        self.channel.settling(Box::pin(router.store(&broker))).await?;
        batch.add_parts(router.into_parts());
        Ok(())
    }

    /// `APPEND`: one batch, all or none.
    pub(super) async fn append(&mut self, name: &str, records: Records<'_>) -> Result<(), Close> {
        self.gathered.appends += 1;
        loop {
            let Some(topic) = self.writes.pick(&self.channel.broker.log.partitions, name) else {
                match find_or_create(&self.channel.broker, name).await {
                    Ok(()) => continue,
                    Err(rejection) => {
                        self.channel.pending_responses.push_rejection(rejection);
                        return Ok(());
                    }
                }
            };
            match try_append_list(&self.channel.broker.log, &topic, records) {
                Ok(accepted) => {
                    self.channel.broker.counters.add_records(accepted.count);
                    self.channel.pending_responses.push_append(&topic, accepted);
                    return Ok(());
                }
                Err(Blocked::Elsewhere(_)) => return Box::pin(self.append_elsewhere(&topic, records)).await,
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&topic, blocked).await? {
                        self.channel.pending_responses.push_rejection(rejection);
                        return Ok(());
                    }
                }
            }
        }
    }

    /// An `APPEND` that another node stores, all or none.
    async fn append_elsewhere(&mut self, topic: &Arc<Partition>, records: Records<'_>) -> Result<(), Close> {
        let slices: Vec<&[u8]> = records.iter().collect();
        let mut router = AppendRouter::new(Duration::from_millis(self.channel.broker.log.config.write_wait_ms));
        router.add_whole(topic, &slices);
        let broker = Arc::clone(&self.channel.broker);
        self.channel.settling(Box::pin(router.store(&broker))).await?;
        self.channel.broker.counters.add_records(router.stored_here());
        self.channel.pending_responses.push_settled_append(router.into_parts().next());
        Ok(())
    }
}
