//! Producers that commit, abort, stall, give up and fence each other. Functions return `None` once they must stop.
//!
//! Transaction version 1 cannot keep a delayed `Produce` or `TxnOffsetCommit` out of the producer's next transaction. As
//! `docs/transactions.md` advises, a producer therefore takes a new epoch if such a request could do harm. In version 2
//! it just continues. Each producer draws its version again with every `InitProducerId`, if the cluster offers both.

use std::ops::Range;
use std::time::Duration;

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, ApiVersionsRequest, DescribeTransactionsRequest, EndTxnRequest,
    InitProducerIdRequest, ProduceRequest, ProduceResponse, TransactionalId, TxnOffsetCommitRequest,
};
use walrus_common::types::split_partition;

use super::consumer::read_offset;
use super::records::{self, Identity};
use super::{Clients, Decision, Rejection, Transaction, Write, id_name};
use crate::environment::Environment;
use crate::frames::{name, produce_to};
use crate::route::{DELAY_MAX_MS, Route, Target};

/// `INVALID_PRODUCER_EPOCH` and `PRODUCER_FENCED`.
const FENCED: [i16; 2] = [47, 90];
/// Few keys, so that most records are superseded soon. Rare keys keep old records alive.
const COMMON_KEYS: u64 = 5;
const RARE_KEYS: u64 = 40;
/// A transaction timeout that is often reached, and one that only a fault reaches.
const SHORT_TIMEOUT_MS: u64 = 500;
const LONG_TIMEOUT_MS: u64 = 3000;
/// Number of producer ids that each idempotent producer may use up.
const PLAIN_IDS: i64 = 10_000;

/// A transaction version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    One,
    Two,
}

impl Version {
    /// Returns the version of `Produce`.
    fn of_produce(self) -> i16 {
        if self == Version::One { 7 } else { 12 }
    }

    /// Returns the version of `EndTxn` and `TxnOffsetCommit`.
    fn of_others(self) -> i16 {
        if self == Version::One { 3 } else { 5 }
    }
}

/// Writes batches with sequence numbers.
struct Writer<'a, E: Environment> {
    clients: &'a Clients<E>,
    transactional_id: Option<TransactionalId>,
    identity: Identity,
    version: Version,
    /// The route to each partition, and its next sequence number.
    partitions: Vec<(Route<E>, i32)>,
}

impl<'a, E: Environment> Writer<'a, E> {
    fn new(clients: &'a Clients<E>, transactional_id: Option<TransactionalId>) -> Self {
        let partitions =
            clients.partitions.iter().map(|name| (clients.route(Target::Leader(name.clone())), 0)).collect();
        Writer {
            clients,
            transactional_id,
            identity: Identity { id: -1, epoch: -1 },
            version: Version::One,
            partitions,
        }
    }

    fn restart_as(&mut self, identity: Identity) {
        self.identity = identity;
        self.partitions.iter_mut().for_each(|(_, sequence)| *sequence = 0);
    }

    fn any_partition(&self) -> usize {
        self.clients.environment.below(self.partitions.len() as u64) as usize
    }

    /// Adds a few writes to the history. Returns their indexes, and the request that stores them.
    fn prepare(&mut self, transaction: usize, partition: usize) -> (Range<usize>, ProduceRequest) {
        let environment = &self.clients.environment;
        let clients = self.clients;
        let write = |_| {
            let key = environment.below(if environment.one_in(3) { RARE_KEYS } else { COMMON_KEYS }) as u32;
            Write { transaction, partition, key, is_tombstone: environment.one_in(5), offset: None }
        };
        let writes: Vec<Write> = (0..=environment.below(3)).map(write).collect();
        let (mut history, sequence) = (clients.history(), &mut self.partitions[partition].1);
        let first = history.writes.len();
        let batch = records::batch(&writes, first, self.identity, *sequence, self.transactional_id.is_some());
        *sequence += writes.len() as i32;
        history.writes.extend(writes);
        let (topic, index) = split_partition(&clients.partitions[partition]);
        let request = produce_to(topic, index as i32, batch, -1).with_transactional_id(self.transactional_id.clone());
        (first..history.writes.len(), request)
    }

    /// Writes a batch. Returns whether a copy of the request may yet arrive, or the fatal error.
    async fn write(&mut self, transaction: usize, partition: usize) -> Option<Result<bool, Rejection>> {
        let (writes, request) = self.prepare(transaction, partition);
        let version = self.version.of_produce();
        let route = &mut self.partitions[partition].0;
        let code_of = |response: &ProduceResponse| response.responses[0].partition_responses[0].error_code;
        // Act as if a response was lost, and retry much later. Compaction may have removed the batch's records by then,
        // and the leader must still recognize the duplicate.
        if self.transactional_id.is_none() && self.clients.environment.one_in(12) {
            route.call(&request, version, code_of).await?;
            self.clients.environment.pause(500, 2000).await;
        }
        let answer = route.call(&request, version, code_of).await?;
        if answer.code != 0 {
            return Some(Err(Rejection { api: "Produce", code: answer.code, partition: Some(partition) }));
        }
        let base_offset = answer.response.responses[0].partition_responses[0].base_offset as u64;
        for (offset, write) in (base_offset..).zip(&mut self.clients.history().writes[writes]) {
            write.offset = Some(offset);
        }
        Some(Ok(answer.has_strays))
    }
}

fn begin<E: Environment>(clients: &Clients<E>, transaction: Transaction) -> usize {
    let mut history = clients.history();
    history.transactions.push(transaction);
    history.transactions.len() - 1
}

/// Runs an idempotent producer without transactions.
pub(super) async fn produce_plainly<E: Environment>(clients: &Clients<E>, number: usize) -> Option<()> {
    let (mut writer, environment) = (Writer::new(clients, None), &clients.environment);
    writer.restart_as(Identity { id: 1 + PLAIN_IDS * number as i64, epoch: 0 });
    loop {
        let plain = Transaction { is_plain: true, commit_sent_at: Some(environment.now()), ..Transaction::default() };
        let transaction = begin(clients, plain);
        match writer.write(transaction, writer.any_partition()).await? {
            Ok(_) => clients.history().transactions[transaction].answers.push((environment.now(), Decision::Commit)),
            Err(rejection) => {
                clients.history().rejections.push(rejection);
                writer.restart_as(Identity { id: writer.identity.id + 1, epoch: 0 });
            }
        }
        clients.environment.pause(10, 80).await;
    }
}

/// Runs a transactional producer. A rival waits for a while whenever it has lost the id.
pub(super) async fn transact<E: Environment>(clients: &Clients<E>, id: usize, is_rival: bool) -> Option<()> {
    let mut producer = Producer {
        clients,
        id,
        writer: Writer::new(clients, Some(id_name(id).into())),
        coordinator: clients.route(Target::TransactionCoordinator(id_name(id))),
        group: clients.route(Target::GroupCoordinator(id_name(id))),
        timeout_ms: 0,
    };
    loop {
        if is_rival {
            clients.environment.pause(500, 2500).await;
        }
        producer.init().await?;
        while producer.run_transaction().await? {
            clients.environment.pause(0, 20).await;
        }
    }
}

struct Producer<'a, E: Environment> {
    clients: &'a Clients<E>,
    id: usize,
    writer: Writer<'a, E>,
    coordinator: Route<E>,
    group: Route<E>,
    timeout_ms: u64,
}

/// The requests of a transaction that were not answered, and may yet arrive.
#[derive(Default)]
struct Strays {
    /// Copies of acknowledged batches. They are duplicates, unless the partition loses the original.
    batches: bool,
    offsets: bool,
}

impl<E: Environment> Producer<'_, E> {
    /// Takes a new epoch, either as the same instance or as a new one.
    async fn init(&mut self) -> Option<()> {
        self.timeout_ms = if self.clients.environment.one_in(3) { SHORT_TIMEOUT_MS } else { LONG_TIMEOUT_MS };
        let offered = self.coordinator.call(&ApiVersionsRequest::default(), 3, |it| it.error_code).await?.response;
        let has_two = offered.finalized_features.iter().any(|feature| &*feature.name == "transaction.version");
        self.writer.version = if has_two && self.clients.environment.one_in(2) { Version::Two } else { Version::One };
        let mut claimed = self.clients.environment.one_in(2).then_some(self.writer.identity);
        loop {
            let request = InitProducerIdRequest::default()
                .with_transactional_id(Some(id_name(self.id).into()))
                .with_transaction_timeout_ms(self.timeout_ms as i32)
                .with_producer_id(claimed.map_or(-1, |claimed| claimed.id).into())
                .with_producer_epoch(claimed.map_or(-1, |claimed| claimed.epoch));
            let answer = self.coordinator.call(&request, 4, |it| it.error_code).await?;
            if answer.code == 0 {
                let given = answer.response;
                self.writer.restart_as(Identity { id: given.producer_id.0, epoch: given.producer_epoch });
                return Some(());
            }
            if claimed.take().is_none() || !FENCED.contains(&answer.code) {
                self.report(Rejection { api: "InitProducerId", code: answer.code, partition: None });
            }
        }
    }

    /// Runs one transaction. Returns false if the producer needs a new epoch.
    async fn run_transaction(&mut self) -> Option<bool> {
        let environment = &self.clients.environment;
        let clients = self.clients;
        let group = environment.one_in(2).then_some(self.id);
        let transaction = begin(clients, Transaction { group, ..Transaction::default() });
        // Only a transaction's first write to a partition is verified.
        if environment.one_in(10) {
            return self.abort_during_write(transaction).await;
        }
        let strays = match self.fill(transaction, group.is_some()).await? {
            Ok(strays) => strays,
            Err(rejection) => {
                // Unless the coordinator has raised the epoch, there was no reason for the error.
                if self.has_current_epoch().await? {
                    self.report(rejection);
                }
                return self.abort(transaction).await;
            }
        };
        match environment.below(12) {
            0 => return Some(false),
            1 => return self.abort_during_write(transaction).await,
            2 | 3 if self.timeout_ms == SHORT_TIMEOUT_MS => {
                environment.pause(SHORT_TIMEOUT_MS / 2, SHORT_TIMEOUT_MS).await;
            }
            _ => {}
        }
        let decision = if environment.one_in(3) { Decision::Abort } else { Decision::Commit };
        let mut next = self.end(transaction, decision, self.writer.version).await?;
        // Flink repeats commits in version 1, also after a failover.
        if environment.one_in(if next.is_some() { 6 } else { 2 }) {
            environment.pause(0, if next.is_some() { 50 } else { 1500 }).await;
            next = self.end(transaction, decision, Version::One).await?.and(next);
        }
        if group.is_some() {
            read_offset(clients, &mut self.group, self.id).await;
        }
        Some(self.continue_as(next, strays.offsets || strays.batches && decision == Decision::Abort))
    }

    /// Prepares the next transaction after [`Producer::end`]. Returns false if the producer needs a new epoch first.
    fn continue_as(&mut self, next: Option<Identity>, has_harmful_strays: bool) -> bool {
        match (next, self.writer.version) {
            (None, _) => false,
            (Some(_), Version::One) => !has_harmful_strays,
            (Some(next), Version::Two) => {
                self.writer.restart_as(next);
                true
            }
        }
    }

    /// Aborts while a write may be in flight. Returns false if the producer needs a new epoch.
    async fn abort(&mut self, transaction: usize) -> Option<bool> {
        let next = self.end(transaction, Decision::Abort, self.writer.version).await?;
        Some(self.continue_as(next, true))
    }

    /// Writes the offset and the records of a transaction.
    async fn fill(&mut self, transaction: usize, has_offset: bool) -> Option<Result<Strays, Rejection>> {
        let (mut strays, mut added) = (Strays::default(), Vec::new());
        if has_offset {
            match self.write_offset(transaction).await? {
                Ok(has_strays) => strays.offsets = has_strays,
                Err(rejection) => return Some(Err(rejection)),
            }
        }
        for _ in 0..=self.clients.environment.below(3) {
            let partition = self.writer.any_partition();
            if !added.contains(&partition) {
                if let Err(rejection) = self.add(partition).await? {
                    return Some(Err(rejection));
                }
                added.push(partition);
            }
            match self.writer.write(transaction, partition).await? {
                Ok(has_strays) => strays.batches |= has_strays,
                Err(rejection) => return Some(Err(rejection)),
            }
        }
        Some(Ok(strays))
    }

    /// Aborts without waiting for the last write, so that its verification races with the marker. In version 2, the
    /// write may also arrive during the next transaction.
    async fn abort_during_write(&mut self, transaction: usize) -> Option<bool> {
        let environment = &self.clients.environment;
        let version = self.writer.version;
        let is_late = version == Version::Two && environment.one_in(2);
        let delay = Duration::from_millis(if is_late { environment.below(DELAY_MAX_MS) } else { 0 });
        let partition = self.writer.any_partition();
        if self.add(partition).await?.is_ok() {
            let (_, request) = self.writer.prepare(transaction, partition);
            self.writer.partitions[partition].0.abandon(&request, version.of_produce(), delay).await;
            self.clients.environment.pause(0, 20).await;
        }
        self.abort(transaction).await
    }

    async fn add(&mut self, partition: usize) -> Option<Result<(), Rejection>> {
        if self.writer.version == Version::Two {
            return Some(Ok(()));
        }
        let (topic, index) = split_partition(&self.clients.partitions[partition]);
        let topic = AddPartitionsToTxnTopic::default().with_name(name(topic)).with_partitions(vec![index as i32]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id_name(self.id).into())
            .with_v3_and_below_producer_id(self.writer.identity.id.into())
            .with_v3_and_below_producer_epoch(self.writer.identity.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let answer = self
            .coordinator
            .call(&request, 3, |it| it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code);
        Some(result_of("AddPartitionsToTxn", answer.await?.code))
    }

    /// Like [`Writer::write`], for the offset of the producer's group.
    async fn write_offset(&mut self, transaction: usize) -> Option<Result<bool, Rejection>> {
        let Identity { id, epoch } = self.writer.identity;
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(id_name(self.id).into())
            .with_producer_id(id.into())
            .with_producer_epoch(epoch)
            .with_group_id(id_name(self.id).into());
        let version = self.writer.version;
        if version == Version::One {
            let added = self.coordinator.call(&add, 3, |it| it.error_code).await?;
            if let Err(rejection) = result_of("AddOffsetsToTxn", added.code) {
                return Some(Err(rejection));
            }
        }
        let (topic, index) = split_partition(&self.clients.partitions[0]);
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_partition_index(index as i32)
            .with_committed_offset(transaction as i64);
        let topic = TxnOffsetCommitRequestTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
        let commit = TxnOffsetCommitRequest::default()
            .with_transactional_id(add.transactional_id)
            .with_producer_id(id.into())
            .with_producer_epoch(epoch)
            .with_group_id(add.group_id)
            .with_topics(vec![topic]);
        let answer = self.group.call(&commit, version.of_others(), |it| it.topics[0].partitions[0].error_code).await?;
        Some(result_of("TxnOffsetCommit", answer.code).map(|()| answer.has_strays))
    }

    /// Sends `EndTxn`, and returns the identity in the response if it succeeds. Only version 2 has a valid one.
    async fn end(&mut self, transaction: usize, decision: Decision, version: Version) -> Option<Option<Identity>> {
        let environment = &self.clients.environment;
        let is_first_commit = decision == Decision::Commit && {
            let sent_at = &mut self.clients.history().transactions[transaction].commit_sent_at;
            let is_first = sent_at.is_none();
            sent_at.get_or_insert(environment.now());
            is_first
        };
        let request = EndTxnRequest::default()
            .with_transactional_id(id_name(self.id).into())
            .with_producer_id(self.writer.identity.id.into())
            .with_producer_epoch(self.writer.identity.epoch)
            .with_committed(decision == Decision::Commit);
        let answer = self.coordinator.call(&request, version.of_others(), |it| it.error_code).await?;
        let made = match answer.code {
            0 => Some(decision),
            // An earlier attempt may have committed before the producer was fenced.
            code if FENCED.contains(&code) => (is_first_commit && answer.is_first).then_some(Decision::Abort),
            code => {
                self.report(Rejection { api: "EndTxn", code, partition: None });
                None
            }
        };
        self.clients.history().transactions[transaction].answers.extend(made.map(|made| (environment.now(), made)));
        let next = Identity { id: answer.response.producer_id.0, epoch: answer.response.producer_epoch };
        Some((answer.code == 0).then_some(next))
    }

    async fn has_current_epoch(&mut self) -> Option<bool> {
        let request = DescribeTransactionsRequest::default().with_transactional_ids(vec![id_name(self.id).into()]);
        let answer = self.coordinator.call(&request, 0, |it| it.transaction_states[0].error_code).await?;
        let current = &answer.response.transaction_states[0];
        let Identity { id, epoch } = self.writer.identity;
        Some(current.producer_id.0 == id && current.producer_epoch == epoch)
    }

    fn report(&self, rejection: Rejection) {
        self.clients.history().rejections.push(rejection);
    }
}

fn result_of(api: &'static str, code: i16) -> Result<(), Rejection> {
    if code == 0 { Ok(()) } else { Err(Rejection { api, code, partition: None }) }
}
