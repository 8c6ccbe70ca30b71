//! The request loop of a Kafka connection: parses requests, dispatches them and responds in request order.
//!
//! `Produce` requests are pipelined: they do not wait for one another. Any other request runs after all earlier ones
//! have completed, as in Apache Kafka.

use std::future::pending;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use walrus_common::records::PREFIX_BYTES;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::budget::turns;
use walrus_context::connection_number::{ConnectionNumber, WriterClaim};
use walrus_context::error::{BrokerError, ErrorKind};

use super::apis::Api;
use super::clients::Abilities;
use super::fetch::{KeptFetch, Referrals};
use super::handler::RequestContext;
use super::leader_wait::ProducedPartitions;
use super::old_routes::OldRoutes;
use super::produce::PendingProduces;
use super::produce::decompress::Validator;
use super::produce::order::{LeaderDeadline, MissedPredecessor, PendingRetries};
use super::produce::parts::{FIELDS_BYTES_MAX, Parts};
use super::produce::redirect::Redirect;
use super::reauthentication::Exchange;
use super::request::{Header, Request, peek_client_id};
use super::share::KeptSession;
use super::wire::Encode;
use super::{frame_bytes, frame_bytes_max, request_size};
use crate::connection::{Channel, Close, End, Event, PendingResponses, close_gracefully};
use crate::gate;
use crate::input::Input;

/// How long a librdkafka producer may stay silent after `AddOffsetsToTxn` before its connection is closed. See
/// `watch_for_stalled_producer` for the reason.
const ADDED_OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a revoked connection stays open for the response to its own change of users.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if the first frame, which may be incomplete, is a request of this API.
fn starts_with(bytes: &[u8], api: Api) -> bool {
    bytes.get(PREFIX_BYTES..).is_some_and(|request| request.starts_with(&(api as i16).to_be_bytes()))
}

/// Returns true if the first frame counts against `producer_byte_rate`.
fn starts_with_write(bytes: &[u8]) -> bool {
    starts_with(bytes, Api::Produce) || starts_with(bytes, Api::AppendToMirror)
}

/// A Kafka connection, owned by its task.
pub(crate) struct Connection {
    pub(super) channel: Channel<PendingProduces>,
    pub(super) number: ConnectionNumber,
    /// `None` until the first write in transaction version 1.
    pub(super) writer: Option<Box<WriterClaim>>,
    client_address: Option<IpAddr>,
    pub(super) abilities: Abilities,
    pub(super) leader_deadline: LeaderDeadline,
    pub(super) missed_predecessor: MissedPredecessor,
    pub(super) pending_retries: PendingRetries,
    pub(super) produced_to: ProducedPartitions,
    /// `None` unless the input continues a large `Produce` request.
    pub(super) parts: Option<Box<Parts>>,
    /// True if the node has caught up with the cluster's metadata since the current requests were read.
    pub(super) has_caught_up: bool,
    pub(super) redirect: Redirect,
    pub(super) validator: Validator,
    /// `None` until the first `Fetch`.
    pub(super) kept_fetch: Option<Box<KeptFetch>>,
    pub(super) referrals: Referrals,
    /// `None` unless the client has opened a share session.
    pub(super) share_session: Option<Box<KeptSession>>,
    /// `None` unless the client is logging in again.
    pub(super) exchange: Option<Box<Exchange>>,
    stage: Stage,
    /// True while a request changes users, and so may revoke this connection's own login.
    is_changing_users: Arc<AtomicBool>,
}

/// The request at the front of the input.
enum Frame {
    Incomplete,
    Complete {
        end: usize,
    },
    /// A `Produce` request that is handled in parts, and whose header has arrived.
    Large {
        end: usize,
    },
}

/// How far a connection has progressed, not counting `ApiVersions` and the login. An isolated node closes an
/// established connection in order and resets any other, for the reasons given in the `gate` module.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    /// The client may not have received any response yet.
    FirstRequests,
    /// The client has sent a request after a response.
    Established,
}

impl Connection {
    pub(crate) fn new(mut channel: Channel<PendingProduces>, number: ConnectionNumber, abilities: Abilities) -> Self {
        // Consumers prefetch, and read the response only when the application polls again.
        channel.allows_slow_reader = true;
        Connection {
            client_address: channel.client_address(),
            channel,
            number,
            writer: None,
            abilities,
            leader_deadline: LeaderDeadline::default(),
            missed_predecessor: MissedPredecessor::default(),
            pending_retries: PendingRetries::default(),
            produced_to: ProducedPartitions::default(),
            parts: None,
            has_caught_up: false,
            redirect: Redirect::default(),
            validator: Validator::default(),
            kept_fetch: None,
            referrals: Referrals::default(),
            share_session: None,
            exchange: None,
            stage: Stage::New,
            is_changing_users: Arc::default(),
        }
    }

    /// Serves the client until it disconnects, violates the protocol or times out, or the broker shuts down.
    pub(crate) async fn run(mut self) -> Result<(), Close> {
        let lease = self.channel.broker.context.lease.clone();
        let served = tokio::select! {
            biased;
            () = lease.isolation_deadline() => Err(Close::Isolated),
            () = self.revoked() => Err(Close::Revoked),
            served = self.serve() => served,
        };
        match served {
            Ok(end) => self.channel.end(end).await,
            Err(Close::Isolated) if self.stage == Stage::Established => {
                tracing::debug!("closing a Kafka connection because this node is isolated");
                close_gracefully(&mut self.channel.stream).await;
                Err(Close::Isolated)
            }
            Err(Close::Isolated) => {
                tracing::debug!("resetting a Kafka connection because this node is isolated");
                self.channel.reset();
                Err(Close::Isolated)
            }
            Err(Close::Rejected(rejection)) => {
                // The protocol has no response for an invalid request, so close the connection as Apache Kafka does.
                let client = self.client_address.map(tracing::field::display);
                if matches!(rejection.kind, ErrorKind::FrameTooLarge | ErrorKind::Overloaded) {
                    let memory = self.channel.broker.context.config.budgets.limit;
                    tracing::warn!(client, %memory, %rejection, "closing a Kafka connection at a limit of this node");
                } else {
                    tracing::info!(client, %rejection, "closing a Kafka connection after an invalid request");
                }
                self.channel.close_after_error().await
            }
            Err(close) => Err(close),
        }
    }

    /// Completes when the connection must be closed because its login has been revoked.
    fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let revoked = self.channel.session.revoked();
        let is_changing_users = Arc::clone(&self.is_changing_users);
        async move {
            revoked.await;
            if is_changing_users.load(Ordering::Relaxed) {
                Box::pin(tokio::time::sleep(LAST_RESPONSE_TIMEOUT)).await;
            }
        }
    }

    pub(super) fn old_routes(&self) -> OldRoutes {
        OldRoutes::of(self.abilities)
    }

    /// Queues a response without records.
    pub(super) fn respond(&mut self, header: Header, response: &dyn Encode) {
        let gaps = header.put_response(&self.channel.broker.counters, &mut self.channel.output.small, response);
        assert!(gaps.is_empty(), "records are sent with `send_parts`");
    }

    async fn serve(&mut self) -> Result<End, Close> {
        let mut stopping = Box::pin(self.channel.broker.context.shutdown.stopping());
        self.handle_input().await?;
        loop {
            // A request whose first parts are stored may finish while the node drains its connections. Its client would
            // otherwise send those parts again.
            let event = if self.parts.is_some() {
                self.channel.next(Pin::new(&mut pending()), &mut false).await
            } else {
                self.channel.next(stopping.as_mut(), &mut false).await
            };
            match event? {
                Event::Data { bytes } => {
                    self.handle_input().await?;
                    self.signal_redirect(bytes).await?;
                }
                Event::Idle => {}
                Event::End(end) => return Ok(end),
            }
        }
    }

    async fn handle_input(&mut self) -> Result<(), Close> {
        self.has_caught_up = false;
        let mut input = self.channel.take_input();
        let handled = self.handle_frames(&mut input).await;
        self.channel.restore_input(input, matches!(handled, Ok(true)));
        if self.parts.is_some() {
            self.channel.expect_more_of_frame();
        }
        handled.map(drop)
    }

    /// Handles all complete requests. Returns true if there was at least one.
    async fn handle_frames(&mut self, input: &mut Input) -> Result<bool, Close> {
        let mut any = false;
        loop {
            if let Some(parts) = self.parts.take() {
                if !Box::pin(self.produce_part(parts, input)).await? {
                    return Ok(any);
                }
                any = true;
                self.channel.wait_for_capacity().await?;
                continue;
            }

            self.wait_for_quotas(input).await?;
            let end = match self.first_frame(input.bytes())? {
                Frame::Incomplete => return Ok(any),
                Frame::Complete { end } => end,
                Frame::Large { .. } if self.channel.broker.context.shutdown.is_stopping() => return Ok(any),
                Frame::Large { end } => {
                    self.begin_parts(input, end)?;
                    any = true;
                    continue;
                }
            };
            any = true;

            let bytes = &input.bytes()[PREFIX_BYTES..end];
            let request = Request::parse(bytes)?;
            self.admit(&request)?;

            if request.header.api == Api::Produce {
                self.produce(request.with_limits(&self.channel.broker.context.config, end), end).await?;
                input.consume(end);
            } else if self.redirect == Redirect::Signalled {
                input.consume(end);
            } else {
                // The request may wait a long time, so copy it and release the read buffer.
                let request = request.with_limits(&self.channel.broker.context.config, end);
                let memory = self.reserve_request(request, bytes.len()).await?;
                if request.header.api == Api::AppendToMirror {
                    self.channel.charge(QuotaKind::Produce, end);
                }

                let is_fetch = matches!(request.header.api, Api::Fetch | Api::ShareFetch);
                let bytes = bytes.to_vec();
                input.consume(end);
                input.release_memory();

                self.channel.drain().await?;
                if is_fetch && self.channel.must_pause(QuotaKind::Consume) {
                    Box::pin(self.channel.pause(QuotaKind::Consume, input)).await?;
                }

                let request = Request::parse(&bytes)?.with_limits(&self.channel.broker.context.config, end);
                let dispatching = Box::pin(self.dispatch(request));
                if memory.as_ref().is_some_and(|memory| request_size::has_many_elements(memory, bytes.len())) {
                    Box::pin(turns::on_one_thread(dispatching)).await?;
                } else {
                    dispatching.await?;
                }
            }

            // Charge the time that has not been charged yet: that of encoding the response, and that of requests whose
            // response has no `throttle_time_ms`.
            self.channel.charge_time();
            self.channel.wait_for_capacity().await?;
        }
    }

    /// Fails if the connection must end before this request.
    pub(super) fn admit(&mut self, request: &Request<'_>) -> Result<(), Close> {
        self.check_lifetime(request.header.api)?;
        if request.header.api == Api::Versions {
            return Ok(());
        }

        self.stage = match self.stage {
            Stage::New => {
                self.abilities = Abilities::of_own_client(request).unwrap_or(self.abilities);
                Stage::FirstRequests
            }
            _ if self.channel.pending_responses.is_empty() => Stage::Established,
            stage => stage,
        };
        if self.channel.broker.context.lease.is_isolated() { Err(Close::Isolated) } else { Ok(()) }
    }

    /// Pauses before the first request, which may be incomplete, while its client is over a quota.
    async fn wait_for_quotas(&mut self, input: &mut Input) -> Result<(), Close> {
        let Some(client_id) = peek_client_id(input.bytes()) else { return Ok(()) };
        self.channel.meter.set_client_id(&self.channel.session, &self.channel.broker.quota_usage, client_id);
        for kind in [QuotaKind::RequestTime, QuotaKind::Produce] {
            if self.channel.must_pause(kind) && (kind != QuotaKind::Produce || starts_with_write(input.bytes())) {
                Box::pin(self.channel.pause(kind, input)).await?;
                self.channel.pending_responses.restart_failure_window();
            }
        }
        Ok(())
    }

    /// Looks at the first frame, and records how many more bytes it needs.
    fn first_frame(&mut self, bytes: &[u8]) -> Result<Frame, Close> {
        let Some(prefix) = bytes.first_chunk::<PREFIX_BYTES>() else {
            self.channel.missing = PREFIX_BYTES - bytes.len();
            return Ok(Frame::Incomplete);
        };
        let most = frame_bytes_max(&self.channel.broker.context.config);
        let bytes_announced = u32::from_be_bytes(*prefix);
        let end = PREFIX_BYTES
            + frame_bytes(*prefix, most).ok_or_else(|| {
                let text = format!("invalid request size of {bytes_announced} bytes; this node allows {most}");
                Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text))
            })?;
        // Requests other than `Produce` have a lower size limit. Check it as soon as the API key has arrived, so that
        // an oversized request is rejected before it is read into memory.
        let has_key = bytes.len() >= PREFIX_BYTES + size_of::<Api>();
        let config = &self.channel.broker.context.config;
        let is_copy = starts_with(bytes, Api::AppendToMirror);
        let limit = if is_copy { request_size::copy_bytes_max(config) } else { request_size::bytes_max(config) };
        let is_large = end > PREFIX_BYTES + limit;
        if is_large && has_key && !starts_with(bytes, Api::Produce) {
            let text = format!("requests other than Produce are limited to {limit} bytes; split the request");
            return Err(Close::Rejected(BrokerError::new(ErrorKind::FrameTooLarge, text)));
        }

        self.channel.missing = if is_large { FIELDS_BYTES_MAX } else { end }.saturating_sub(bytes.len());
        Ok(match self.channel.missing {
            0 if is_large => Frame::Large { end },
            0 => Frame::Complete { end },
            _ => Frame::Incomplete,
        })
    }

    /// Holds a request while this node has no lease. See [`gate`].
    async fn pass_gate(&mut self) -> Result<(), Close> {
        if self.channel.broker.context.lease.is_valid() {
            return Ok(());
        }
        let context = Arc::clone(&self.channel.broker.context);
        let has_lease = self.channel.send_while(Box::pin(gate::wait_for_lease(&context))).await?;
        self.channel.pending_responses.restart_failure_window();
        if has_lease { Ok(()) } else { Err(Close::Isolated) }
    }

    /// Sets a short timeout that closes the connection of a librdkafka producer if it falls silent between
    /// `AddOffsetsToTxn` and `EndTxn`.
    ///
    /// This works around a stall in librdkafka 2.16, which keeps a group's coordinator cached even after `Metadata` has
    /// stopped listing that node. It then holds back its `TxnOffsetCommit`, regardless of any timeout, until one of its
    /// connections opens or closes. Closing this connection ends the stall. A producer that is merely slow reconnects
    /// and continues its transaction. librdkafka is recognized by its use of version 0 of `AddOffsetsToTxn`.
    fn watch_for_stalled_producer(&mut self, header: Header) {
        match (header.api, header.version) {
            (Api::AddOffsetsToTxn, 0) => self.channel.next_request_timeout = Some(ADDED_OFFSETS_TIMEOUT),
            // librdkafka sends these in the background even while it is stalled, so they must not cancel the timeout.
            (Api::AddPartitionsToTxn | Api::SaslHandshake | Api::SaslAuthenticate, _) => {}
            _ => self.channel.next_request_timeout = None,
        }
    }

    /// Serves any request but `Produce`.
    async fn dispatch(&mut self, request: Request<'_>) -> Result<(), Close> {
        self.watch_for_stalled_producer(request.header);
        if !matches!(request.header.api, Api::Fetch | Api::ShareFetch) {
            self.wait_for_readers().await?;
        }

        let _turn = match request_size::queue_of(request.header.api) {
            Some(queue) => self.channel.send_while(Box::pin(turns::take(queue))).await?,
            None => None,
        };
        if request.header.api == Api::Versions {
            self.abilities = Abilities::reported_in(&request.decode()?);
        } else {
            self.pass_gate().await?;
        }
        self.channel.session.refresh();

        match request.header.api {
            Api::Fetch => return self.fetch(request).await,
            Api::ShareFetch => return Box::pin(self.share_fetch(request)).await,
            Api::ShareAcknowledge => return Box::pin(self.share_acknowledge(request)).await,
            Api::SaslHandshake | Api::SaslAuthenticate => return Box::pin(self.reauthenticate(request)).await,
            Api::TxnOffsetCommit if !request.header.api.is_transaction_version_2(request.header.version) => {
                self.check_not_closed()?;
            }
            _ => {}
        }

        let context = RequestContext {
            broker: Arc::clone(&self.channel.broker),
            session: self.channel.session.clone(),
            port: Arc::clone(&self.channel.port),
            connection: self.number,
            client_address: self.client_address,
            client_id: request.client_id,
            version: request.header.version,
            old_routes: self.old_routes(),
            access: OnceLock::new(),
            decompression_cost: AtomicUsize::new(0),
        };
        let changes_users = request.header.api == Api::AlterUserScramCredentials;
        self.is_changing_users.store(changes_users, Ordering::Relaxed);
        let outcome = self.channel.send_while(context.port.handlers.start(&context, request)?).await;
        self.channel.charge_decompression(context.decompression_cost.load(Ordering::Relaxed));

        let mut response = outcome??;
        response.throttle(self.channel.charge_time());
        self.respond(request.header, &*response);

        // A client that has changed its own password must learn that it did, and may do nothing more.
        if changes_users && self.channel.session.is_revoked() {
            self.channel.close_after_error().await?;
            return Err(Close::Revoked);
        }
        self.is_changing_users.store(false, Ordering::Relaxed);
        Ok(())
    }
}
