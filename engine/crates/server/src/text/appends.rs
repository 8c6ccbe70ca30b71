//! Handles `PUT` and `APPEND`: appends the records locally, or forwards them to the partition's leader.

use std::sync::Arc;

use walrus_broker::route_appends::AppendRouter;
use walrus_broker::topics::find_or_create;
use walrus_client::protocol::Verb;
use walrus_common::records::Records;
use walrus_context::error::ErrorKind;
use walrus_partitions::append::{Blocked, Payload};
use walrus_partitions::partition::Partition;
use walrus_store::SplitPolicy;

use super::authorize::authorize_write;
use super::connection::Connection;
use super::pending_acks::{Batch, Started};
use crate::connection::Close;

/// The result of appending one group of `PUT`s locally.
enum Stored {
    /// This node accepted or rejected every record.
    Here,
    /// Another node leads the partition. This node accepted only the first `taken` records.
    Elsewhere { taken: usize },
}

impl Connection {
    /// Appends the collected `PUT`s group by group, and forwards those for partitions that other nodes lead.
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
        if let Err(rejection) = authorize_write(&self.channel.session, self.writes.name(group)) {
            batch.rejected(records.len() as u32, rejection);
            return Ok(Stored::Here);
        }

        let mut rest = records;
        while !rest.is_empty() {
            let partition = match self.writes.partition(group) {
                Ok(partition) => Arc::clone(partition),
                Err(name) => {
                    let found = Box::pin(find_or_create(&self.channel.broker, &self.channel.session, name)).await;
                    if let Err(rejection) = found {
                        batch.rejected(rest.len() as u32, rejection);
                        return Ok(Stored::Here);
                    }
                    self.writes.look_up_again(self.channel.broker.log.partitions(), group);
                    continue;
                }
            };

            match self.channel.broker.log.append(&partition, Payload::Records(rest, SplitPolicy::UpToLimit)) {
                Ok(accepted) => {
                    rest = &rest[accepted.count as usize..];
                    batch.accepted(&partition, accepted);
                }
                Err(Blocked::Deleted) => self.writes.look_up_again(self.channel.broker.log.partitions(), group),
                Err(Blocked::Rejected(rejection)) if rejection.kind == ErrorKind::MessageTooLarge => {
                    rest = &rest[1..];
                    batch.rejected(1, rejection);
                }
                Err(Blocked::Elsewhere(_)) => return Ok(Stored::Elsewhere { taken: records.len() - rest.len() }),
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&partition, blocked).await? {
                        batch.rejected(rest.len() as u32, rejection);
                        return Ok(Stored::Here);
                    }
                }
            }
        }
        Ok(Stored::Here)
    }

    /// Routes the groups from `group` on, skipping the first `taken` records, which were already accepted. Local groups
    /// are appended first, and the others are then forwarded to all their leaders concurrently.
    async fn store_elsewhere(
        &mut self,
        group: usize,
        taken: usize,
        slices: &[&[u8]],
        batch: &mut Batch,
    ) -> Result<(), Close> {
        let mut router = AppendRouter::new(self.channel.broker.context.request_timeout());
        for index in group..self.writes.groups() {
            let records = &slices[self.writes.range(index)];
            let records = if index == group { &records[taken..] } else { records };
            match authorize_write(&self.channel.session, self.writes.name(index)) {
                Ok(()) => router.add(self.writes.partition(index).map(Arc::clone).map_err(str::to_owned), records),
                Err(rejection) => router.add_rejected(records, rejection),
            }
        }

        let broker = Arc::clone(&self.channel.broker);
        let session = self.channel.session.clone();
        self.channel.send_while(Box::pin(router.store(&broker, &session))).await?;
        batch.add_parts(router.into_parts());
        Ok(())
    }

    /// Handles `APPEND`, which stores its records atomically as one batch.
    pub(super) async fn append(&mut self, name: &str, records: Records<'_>) -> Result<(), Close> {
        self.gathered.appends += 1;
        let started = Started::now(Some(Verb::Append));
        if let Err(rejection) = authorize_write(&self.channel.session, name) {
            self.channel.pending_responses.push_rejection(started, rejection);
            return Ok(());
        }

        loop {
            let Some(partition) = self.writes.pick(self.channel.broker.log.partitions(), name) else {
                match find_or_create(&self.channel.broker, &self.channel.session, name).await {
                    Ok(()) => continue,
                    Err(rejection) => {
                        self.channel.pending_responses.push_rejection(started, rejection);
                        return Ok(());
                    }
                }
            };

            match self.channel.broker.log.append(&partition, Payload::List(records)) {
                Ok(accepted) => {
                    self.channel.broker.counters.add_records(accepted.count);
                    self.channel.pending_responses.push_append(started, &partition, accepted);
                    return Ok(());
                }
                Err(Blocked::Elsewhere(_)) => {
                    return Box::pin(self.append_elsewhere(started, &partition, records)).await;
                }
                Err(blocked) => {
                    if let Err(rejection) = self.channel.unblock(&partition, blocked).await? {
                        self.channel.pending_responses.push_rejection(started, rejection);
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Forwards an `APPEND` to the partition's leader.
    async fn append_elsewhere(
        &mut self,
        started: Started,
        partition: &Arc<Partition>,
        records: Records<'_>,
    ) -> Result<(), Close> {
        let slices: Vec<&[u8]> = records.iter().collect();
        let mut router = AppendRouter::new(self.channel.broker.context.request_timeout());
        router.add_atomic(partition, &slices);
        let broker = Arc::clone(&self.channel.broker);
        let session = self.channel.session.clone();
        self.channel.send_while(Box::pin(router.store(&broker, &session))).await?;
        self.channel.broker.counters.add_records(router.stored_here());
        self.channel.pending_responses.push_routed_append(started, router.into_parts().next());
        Ok(())
    }
}
