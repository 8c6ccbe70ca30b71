//! `CreateMirror`, `DescribeMirror`, `AppendToMirror` and `PromoteMirror`, with which `walrus-cli` copies a log and
//! keeps its offsets. All four can be repeated safely.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::{Instant, timeout_at};
use walrus_broker::settings::Change;
use walrus_broker::{Broker, mirrors};
use walrus_common::records::kafka::{BadBatch, Header, RecordBatch};
use walrus_common::types::{Offset, TopicSettings};
use walrus_context::access::{Operation, audit};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_lifecycle::retention;
use walrus_lifecycle::tiering::offload;
use walrus_partitions::append::{Accepted, Blocked};
use walrus_partitions::partition::Partition;
use walrus_server::connection::Close;
use walrus_server::kafka::errors::{ApiError, Code, api_error};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::mirrors::{
    AppendToMirrorRequest, AppendToMirrorResponse, CreateMirrorRequest, DescribeMirrorRequest, MirrorResponse,
    PartitionCopies, PartitionEnd, PromoteMirrorRequest,
};
use walrus_server::kafka::{Validator, internal_name};

use super::admin::topics::check_name;

/// Maximum number of partitions per append. Each can get an error message, which is far larger than its request.
const PARTITIONS_MAX: usize = 1000;

pub(crate) async fn create(context: &RequestContext<'_>, request: CreateMirrorRequest<'_>) -> MirrorResponse {
    let RequestContext { broker, session, .. } = context;
    let created = async {
        request.topic.new_topic(session)?;
        let name = request.topic.topic(session, Operation::Alter)?;
        check_name(name)?;
        let mut settings = TopicSettings::default();
        for pair in request.register.split_whitespace() {
            settings.set(pair).map_err(|error| (Code::InvalidConfig, error.to_string()))?;
        }
        let changes: Vec<_> = request.settings.iter().map(|it| Change::set(it.name, Some(it.value))).collect();
        let created = mirrors::create(broker, session, name, request.source, settings, &changes).await;
        if created != Ok(false) {
            audit::outcome(session, "created a mirror", name, &created);
        }
        created.map(|_| name).map_err(|rejection| api_error(&rejection))
    };
    respond(broker, created.await).await
}

pub(crate) async fn describe(context: &RequestContext<'_>, request: DescribeMirrorRequest<'_>) -> MirrorResponse {
    respond(&context.broker, request.topic.topic(&context.session, Operation::Describe)).await
}

pub(crate) async fn promote(context: &RequestContext<'_>, request: PromoteMirrorRequest<'_>) -> MirrorResponse {
    let RequestContext { broker, session, .. } = context;
    let promoted = async {
        let name = request.topic.topic(session, Operation::Alter)?;
        let ends = request.ends.iter().map(|&end| u64::try_from(end).map(Offset)).collect::<Result<_, _>>();
        let ends = ends.map_err(|_| (Code::InvalidRequest, "an end must not be negative".to_owned()))?;
        let promoted = mirrors::promote(broker, name, request.source, ends).await;
        audit::outcome(session, "promoted a mirror", name, &promoted);
        promoted.map(|()| name).map_err(|rejection| api_error(&rejection))
    };
    respond(broker, promoted.await).await
}

/// Describes the topic with this name, or reports the error.
async fn respond(broker: &Broker, name: Result<&str, ApiError>) -> MirrorResponse {
    match async { mirrors::find(broker, name?).await.map_err(|rejection| api_error(&rejection)) }.await {
        Ok(topic) => MirrorResponse {
            promoted: topic.config.mirror.as_ref().is_some_and(|mirror| mirror.promoted),
            source: topic.config.mirror.map_or_default(|mirror| mirror.source),
            partitions: topic.config.partitions as i32,
            batch_bytes_max: broker.context.config.batch_bytes_max() as i32,
            ends: topic.promoted_ends.iter().map(|end| end.0 as i64).collect(),
            ..Default::default()
        },
        Err((error_code, error_message)) => MirrorResponse { error_code, error_message, ..Default::default() },
    }
}

/// Appends copied batches to a mirror. The client needs Alter as well as Write on the topic, because copied batches
/// bypass the topic's rules for records.
pub(crate) async fn append(
    context: &RequestContext<'_>,
    request: AppendToMirrorRequest<'_>,
) -> Result<AppendToMirrorResponse, Close> {
    let RequestContext { broker, session, .. } = context;
    if request.partitions.len() > PARTITIONS_MAX {
        let text = format!("AppendToMirror is limited to {PARTITIONS_MAX} partitions");
        return Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)));
    }

    let topic =
        request.topic.topic(session, Operation::Write).and_then(|_| request.topic.topic(session, Operation::Alter));
    let timeout = broker.context.request_timeout();
    let mut appender = Appender {
        broker,
        source: request.source,
        validator: Validator::default(),
        decompression_cost: &context.decompression_cost,
        deadline: Instant::now() + timeout,
    };
    let to_api = |rejection: BrokerError| (Code::from(rejection.kind), rejection.text.to_string());

    // All partitions are appended to before any is awaited, so that they share fsyncs and round trips.
    let mut appends = Vec::new();
    for copies in &request.partitions {
        appends.push(match &topic {
            Ok(topic) => appender.append_all(topic, copies).await.map_err(to_api),
            Err(denial) => Err(denial.clone()),
        });
    }

    appender.deadline = Instant::now() + timeout;
    let mut partitions = Vec::new();
    for (copies, append) in request.partitions.iter().zip(appends) {
        let expired_end = match &append {
            Ok((partition, accepted)) if copies.batches.is_empty() => {
                let evicted = offload::expired_after_promotion(&broker.log, partition).await;
                let local = retention::expired_end(&broker.log, partition, &accepted.segment);
                evicted.max(local).map_or(0, |end| end.0 as i64)
            }
            _ => 0,
        };
        let end = match append {
            Ok((partition, accepted)) => appender.committed_end(&partition, &accepted).await.map_err(to_api),
            Err(error) => Err(error),
        };
        let index = copies.index;
        partitions.push(match end {
            Ok(end) => PartitionEnd { index, end: end.0 as i64, expired_end, ..Default::default() },
            Err((error_code, error_message)) => PartitionEnd { index, error_code, error_message, ..Default::default() },
        });
    }
    Ok(AppendToMirrorResponse { partitions })
}

/// The state of one `AppendToMirror` request.
struct Appender<'a> {
    broker: &'a Broker,
    source: &'a str,
    validator: Validator,
    decompression_cost: &'a AtomicUsize,
    deadline: Instant,
}

impl Appender<'_> {
    /// Appends the batches that continue the partition. Only the last append needs to be awaited: if a recovery drops
    /// an earlier one, the later ones no longer begin at the end.
    async fn append_all(
        &mut self,
        topic: &str,
        copies: &PartitionCopies<'_>,
    ) -> Result<(Arc<Partition>, Accepted), BrokerError> {
        let log = &self.broker.log;
        let name = internal_name(topic, copies.index).ok_or_else(|| BrokerError::unknown_topic(topic))?;
        let partition =
            timeout_at(self.deadline, log.partition(&name)).await.map_err(|_| BrokerError::no_leader())??;
        if mirrors::check_source(&partition.config(), topic, self.source).is_err() {
            // The client does not retry this error, so confirm it with up-to-date metadata. This node's copy may still
            // show a deleted topic whose name the mirror has since taken. In that case, return an error that the client
            // retries.
            let current = timeout_at(self.deadline, mirrors::find(self.broker, topic)).await;
            mirrors::check_source(&current.map_err(|_| BrokerError::no_leader())??.config, topic, self.source)?;
            return Err(BrokerError::no_leader());
        }

        let mut rest = copies.batches;
        loop {
            let copy = if rest.is_empty() { None } else { Some(self.validate_first(rest).await?) };
            rest = &rest[copy.map_or(0, |copy| copy.total_bytes())..];
            let accepted = timeout_at(self.deadline, self.append_one(&partition, copy)).await;
            let accepted = accepted.map_err(|_| BrokerError::append_outcome_unknown())??;
            if let Some(copy) =
                copy.filter(|copy| (copy.base_offset(), copy.count()) == (accepted.first_offset(), accepted.count))
            {
                self.broker.counters.add_records(copy.records());
            }

            if rest.is_empty() {
                if accepted.segment.has_other_replicas() {
                    accepted.segment.start_writing();
                }
                return Ok((partition, accepted));
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn validate_first<'b>(&mut self, batches: &'b [u8]) -> Result<RecordBatch<'b>, BrokerError> {
        let invalid = |text: String| BrokerError::new(ErrorKind::InvalidRecord, text);
        let header = Header::read(batches).ok_or_else(|| invalid(BadBatch::Corrupt.to_string()))?;
        let Header { base_offset, total_bytes, .. } = header;
        if total_bytes > self.broker.context.config.batch_bytes_max() {
            let text = format!("the batch at offset {base_offset} needs --max-frame-bytes {total_bytes} on all nodes");
            return Err(BrokerError::new(ErrorKind::MessageTooLarge, text));
        }
        let rejected = |bad: BadBatch| invalid(format!("failed to copy the batch at offset {base_offset}: {bad}"));
        let mut copy = RecordBatch::parse_copy(&batches[..total_bytes]).map_err(rejected)?;
        if copy.is_compressed() {
            let validated = self.validator.validate(self.broker.log.decoders(), &mut copy).await;
            self.decompression_cost.fetch_add(self.validator.cost(total_bytes), Ordering::Relaxed);
            validated.map_err(rejected)?;
        }
        Ok(copy)
    }

    async fn append_one(
        &self,
        partition: &Arc<Partition>,
        copy: Option<RecordBatch<'_>>,
    ) -> Result<Accepted, BrokerError> {
        let log = &self.broker.log;
        loop {
            match log.append_copy(partition, copy) {
                Ok(accepted) => return Ok(accepted),
                Err(Blocked::BackPressure(lacking)) => log.wait_for_capacity(lacking).await,
                // A recovery can take long, and would hold up the request's other partitions.
                Err(Blocked::NotReady(reason)) if !log.is_recovering(partition) => {
                    log.wait_until_ready(partition, reason).await?;
                }
                Err(Blocked::Rejected(rejection)) => return Err(rejection),
                Err(_) => return Err(BrokerError::no_leader()),
            }
        }
    }

    async fn committed_end(&self, partition: &Arc<Partition>, accepted: &Accepted) -> Result<Offset, BrokerError> {
        let outcome = timeout_at(self.deadline, accepted.outcome(&self.broker.log, partition)).await;
        let outcome = outcome.map_err(|_| BrokerError::append_outcome_unknown())?;
        outcome.rejection.map_or(Ok(accepted.first_offset() + accepted.count), Err)
    }
}
