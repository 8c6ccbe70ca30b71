//! Reads requests, and answers them in their order.
//!
//! `Produce` requests are taken without waiting for one another. Any other request runs once everything before it is
//! settled, as with Kafka's own broker.

use std::sync::Arc;

use walrus_common::records::PREFIX_BYTES;

use super::leader_wait::ProducedPartitions;
use super::produce::{Awaited, Patience, Produced};
use super::validation::Validator;
use super::versions::{Api, put_versions};
use super::wire::{Malformed, Reader};
use super::{frame_bytes, frame_bytes_max};
use crate::error::{BrokerError, ErrorKind};
use crate::server::connection::{Channel, Close, End, Event};
use crate::server::gate;
use crate::server::input::Input;

/// Bytes of a request that brings no records. Lists take several times their bytes once they are read, so this is far less
/// than records may have; the positions of 10,000 partitions have a fifth of it.
const PLAIN_BYTES_MAX: usize = 1 << 20;

/// A request: what its header says, and what follows it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) api: Api,
    pub(super) version: i16,
    /// The reply bears it, too.
    pub(super) correlation_id: i32,
    /// What the client calls itself.
    pub(super) client_id: Option<&'a str>,
    pub(super) body: Reader<'a>,
}

impl<'a> Request<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, Close> {
        let mut body = Reader::new(bytes);
        let (key, version, correlation_id) = (body.i16()?, body.i16()?, body.i32()?);
        let (api, encoding) = Api::find(key, version).ok_or_else(|| {
            Close::Refused(BrokerError::new(
                ErrorKind::BadRequest,
                format!("request {key} is not served in version {version}"),
            ))
        })?;
        if api != Api::Produce && bytes.len() > PLAIN_BYTES_MAX {
            let text = format!("a request without records has at most {PLAIN_BYTES_MAX} bytes");
            return Err(Close::Refused(BrokerError::new(ErrorKind::FrameTooLarge, text)));
        }
        let client_id = body.nullable_string()?;
        body.encoding = encoding;
        body.end()?;
        Ok(Request { api, version, correlation_id, client_id, body })
    }
}

impl From<Malformed> for Close {
    fn from(malformed: Malformed) -> Self {
        Close::Refused(BrokerError::new(ErrorKind::BadRequest, malformed.to_string()))
    }
}

/// One connection. Its task is the only one that touches it.
pub(in crate::server) struct Connection {
    pub(super) channel: Channel<Produced>,
    /// How long its batches still wait for leaders.
    pub(super) patience: Patience,
    /// Numbered batches that have to come again.
    pub(super) awaited: Awaited,
    pub(super) produced_to: ProducedPartitions,
    pub(super) validator: Validator,
}

impl Connection {
    pub(in crate::server) fn new(mut channel: Channel<Produced>) -> Self {
        // Consumers ask ahead, and take the reply when their application wants more.
        channel.is_patient = true;
        Connection {
            channel,
            patience: Patience::default(),
            awaited: Awaited::default(),
            produced_to: ProducedPartitions::default(),
            validator: Validator::default(),
        }
    }

    /// Serves the client until it leaves, misbehaves, or the broker stops.
    pub(in crate::server) async fn run(mut self) -> Result<(), Close> {
        let lease = self.channel.broker.log.lease.clone();
        let served = tokio::select! {
            biased;
            () = lease.isolation_deadline() => Err(Close::Isolated),
            served = self.serve() => served,
        };
        match served {
            Ok(end) => self.channel.end(end).await,
            Err(Close::Isolated) => {
                tracing::debug!("resetting a Kafka connection because this node is isolated");
                self.channel.reset();
                Err(Close::Isolated)
            }
            Err(Close::Refused(rejection)) => {
                // The protocol has no reply for it: as with Kafka's broker, the end must do.
                tracing::info!(%rejection, "a Kafka client is cut off");
                self.channel.farewell().await
            }
            Err(close) => Err(close),
        }
    }

    async fn serve(&mut self) -> Result<End, Close> {
        let mut stopping = Box::pin(self.channel.broker.log.shutdown.stopping());
        self.handle_input().await?;
        loop {
            match self.channel.next(stopping.as_mut(), &mut false).await? {
                Event::Data { .. } => self.handle_input().await?,
                Event::Idle => {}
                Event::End(end) => return Ok(end),
            }
        }
    }

    async fn handle_input(&mut self) -> Result<(), Close> {
        let mut input = self.channel.take_input();
        let handled = self.handle_frames(&mut input).await;
        self.channel.handled(input, matches!(handled, Ok(true)));
        handled.map(drop)
    }

    /// Handles every whole request; says whether there was one.
    async fn handle_frames(&mut self, input: &mut Input) -> Result<bool, Close> {
        let mut any = false;
        while let Some(end) = self.frame_end(input.bytes())? {
            any = true;
            let bytes = &input.bytes()[PREFIX_BYTES..end];
            let request = Request::parse(bytes)?;
            if request.api != Api::Versions && self.channel.broker.log.lease.is_isolated() {
                return Err(Close::Isolated);
            }
            if request.api == Api::Produce {
                self.produce(request).await?;
                input.consume(end);
            } else {
                // It may wait long, and must not hold memory that others need meanwhile.
                let bytes = bytes.to_vec();
                input.consume(end);
                input.park();
                self.channel.settle().await?;
                Box::pin(self.answer(Request::parse(&bytes)?)).await?;
            }
            self.channel.make_room().await?;
        }
        Ok(any)
    }

    /// Where the first frame ends, if it is whole.
    fn frame_end(&mut self, bytes: &[u8]) -> Result<Option<usize>, Close> {
        let Some(prefix) = bytes.first_chunk::<PREFIX_BYTES>() else {
            self.channel.missing = PREFIX_BYTES - bytes.len();
            return Ok(None);
        };
        let most = frame_bytes_max(&self.channel.broker.log.config);
        let bytes_announced = u32::from_be_bytes(*prefix);
        let end = PREFIX_BYTES
            + frame_bytes(*prefix, most).ok_or_else(|| {
                let text = format!("a request of {bytes_announced} bytes; --connection-bytes allows {most}");
                Close::Refused(BrokerError::new(ErrorKind::BadRequest, text))
            })?;
        self.channel.missing = end.saturating_sub(bytes.len());
        Ok((end <= bytes.len()).then_some(end))
    }

    /// Holds a request while this node has no lease. See [`gate`].
    async fn pass_gate(&mut self) -> Result<(), Close> {
        if self.channel.broker.log.lease.is_valid() {
            return Ok(());
        }
        let log = Arc::clone(&self.channel.broker.log);
        let has_lease = self.channel.settling(Box::pin(gate::wait_for_lease(&log))).await?;
        self.channel.pending_responses.restart_failure_window();
        if has_lease { Ok(()) } else { Err(Close::Isolated) }
    }

    async fn answer(&mut self, request: Request<'_>) -> Result<(), Close> {
        if request.api != Api::Versions {
            self.pass_gate().await?;
        }
        match request.api {
            Api::Versions => {
                put_versions(&mut self.channel.output.small, request.correlation_id, request.version);
                Ok(())
            }
            Api::Metadata => self.metadata(request).await,
            Api::ListOffsets => self.list_offsets(request).await,
            Api::CreateTopics => self.create_topics(request).await,
            Api::DeleteTopics => self.delete_topics(request).await,
            Api::InitProducerId => self.init_producer_id(request),
            Api::FindCoordinator => self.find_coordinator(request).await,
            Api::JoinGroup => self.join_group(request).await,
            Api::SyncGroup => self.sync_group(request).await,
            Api::Heartbeat => self.heartbeat(request).await,
            Api::ConsumerGroupHeartbeat => {
                self.consumer_group_heartbeat(request.correlation_id);
                Ok(())
            }
            Api::LeaveGroup => self.leave_group(request).await,
            Api::OffsetCommit => self.offset_commit(request).await,
            Api::OffsetFetch => self.offset_fetch(request).await,
            Api::OffsetDelete => self.offset_delete(request).await,
            Api::ListGroups => self.list_groups(request).await,
            Api::DescribeGroups => self.describe_groups(request).await,
            Api::DeleteGroups => self.delete_groups(request).await,
            Api::DeleteRecords => self.delete_records(request).await,
            Api::DescribeAcls => {
                self.describe_acls(request.correlation_id);
                Ok(())
            }
            Api::DescribeConfigs => self.describe_configs(request).await,
            Api::AlterConfigs => self.alter_configs(request).await,
            Api::IncrementalAlterConfigs => self.incremental_alter_configs(request).await,
            Api::CreatePartitions => self.create_partitions(request).await,
            Api::DescribeLogDirs => self.describe_log_dirs(request),
            Api::Fetch => self.fetch(request).await,
            // It was taken before this is called.
            Api::Produce => Ok(()),
        }
    }
}
