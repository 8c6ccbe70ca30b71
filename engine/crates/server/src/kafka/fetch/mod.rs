//! `Fetch`: reads record batches from several partitions, and waits for new records if there are too few.
//!
//! ```text
//! request ─▶ session ─▶ state: the connection's partitions ─┬─▶ changed: find, read ─┬─▶ response
//!                                                           └─▶ idle: kept offsets ──┘
//! ```
//!
//! *Invariant:* a partition that is not read gets the answer that a read would give.
//! `docs/decisions/021-fetch-sessions.md` lists what that answer depends on.

mod entry;
pub mod find;
mod forward;
mod hints;
mod holes;
pub mod min_bytes;
mod pace;
pub mod read;
mod referral;
mod response;
mod session;
pub mod state;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::types::Offset;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::budget::Budget;
use walrus_partitions::fetched_bytes::{Distance, Hop};
use walrus_partitions::partition::Route;
use walrus_partitions::read::{ConsumerOffsets, Reader};

use self::entry::Slot;
use self::find::Finder;
use self::forward::Reports;
use self::read::{PartitionData, read};
pub(super) use self::read::{code_of, code_of_read};
pub(super) use self::referral::Referrals;
use self::referral::{Direction, ReferableClient};
pub(super) use self::session::KeptFetch;
use self::session::Scope;
use self::state::{FetchState, Found};
use super::Isolation;
use super::connection::Connection;
use super::errors::Code;
use super::leader_wait::LeaderWait;
use super::messages::records::{FetchRequest, FetchResponse};
use super::old_routes::OldRoutes;
use super::produce::PendingProduces;
use super::request::Request;
use crate::connection::{Channel, Close};
use crate::kafka::isolation;
use crate::reply_memory::ReplyMemory;

/// How long a fetch waits for a partition without a leader. A rollover usually finishes within this time.
#[cfg_attr(feature = "testing", visibility::make(pub))]
const ROLLOVER_TIMEOUT: Duration = Duration::from_millis(200);
/// While reply memory is scarce, a response that has reached this size gets no records from further partitions. If the
/// client were slow, those records would only be released from memory and read again.
const SCARCE_REPLY_BYTES: usize = 512 << 10;
/// The longest that an empty response is held back if its fetch had no memory to wait for records.
const UNCHARGED_PAUSE_MAX: Duration = Duration::from_millis(500);
/// From this version on, a response can refer the client to another node, and followers serve consumers.
const REFERRAL_VERSION: i16 = 11;
/// From this version on, a request has topic ids instead of names.
const TOPIC_ID_VERSION: i16 = 13;

impl Connection {
    pub(super) async fn fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let started = Instant::now();
        let sent: FetchRequest<'_> = request.decode()?;
        let broker = Arc::clone(&self.channel.broker);
        let has_topic_ids = request.header.version >= TOPIC_ID_VERSION;
        let old_routes = self.old_routes();

        // A state that the budget does not cover exists only during a turn, and never waits for records. Otherwise idle
        // consumers would take memory in proportion to their number times their partitions.
        let kept = self.kept_fetch.get_or_insert_default();
        let mut turn = None;
        if !kept.is_charged() && self.channel.memory.fetch_state.is_scarce() {
            let turns = Arc::clone(&self.channel.memory.fetch_turns);
            turn = self.channel.send_while(Box::pin(turns.acquire_owned())).await?.ok();
        }
        let scope = match kept.begin(&sent, has_topic_ids, &self.channel.memory.fetch_state) {
            Ok(scope) => scope,
            Err(error_code) => {
                self.respond(request.header, &FetchResponse { error_code, ..Default::default() });
                return Ok(());
            }
        };

        let is_charged = kept.is_charged();
        turn.take_if(|_| is_charged);

        let port = Arc::clone(&self.channel.port);
        let distance = broker.log.distance_to(sent.rack_id);
        let mut fetch = Fetch::new(&broker, &self.channel, &mut kept.state, &sent, has_topic_ids);
        fetch.old_routes = old_routes;
        fetch.hides_markers = request.header.version >= holes::MARKER_VERSION;
        if request.header.version >= REFERRAL_VERSION {
            let is_same_rack = distance == Distance::SameRack;
            if is_same_rack || old_routes != OldRoutes::Rejected {
                fetch.reader = Reader::NearbyConsumer;
            }
            if old_routes != OldRoutes::Rejected {
                fetch.old_routes = OldRoutes::FormerReplicas { is_same_rack };
            }

            self.referrals.begin_request(started);
            fetch.referable = Some(ReferableClient {
                rack: sent.rack_id,
                listener: &port.name,
                visits_holders: self.abilities.referrals,
                max_wait: fetch.max_wait,
                referrals: &mut self.referrals,
            });
        }

        let pause_end = fetch.deadline.min(started + UNCHARGED_PAUSE_MAX);
        if !is_charged {
            fetch.deadline = started;
        }

        let mut found = fetch.run(&mut self.channel).await?;
        let must_pause = !is_charged && sent.min_bytes > 0 && bytes_of(&found) == 0;
        fetch.read_ahead(&found);
        let Fetch { memory, waited, isolation, .. } = fetch;

        found.iter().for_each(|(_, found)| found.count_as_consumed());
        self.referrals.record(&broker.counters, &found, isolation, started);
        broker.log.fetched_bytes().add(Hop::Client, distance, bytes_of(&found));
        if old_routes != OldRoutes::Rejected {
            count_forwarded(&broker, &found, distance);
        }

        // The quota may have changed during the wait.
        self.channel.session.refresh();
        let throttle_time_ms =
            self.channel.charge(QuotaKind::Consume, bytes_of(&found)).max(self.channel.charge_time());

        let node_endpoints = hints::add(&self.channel, request.header.version, &kept.state, &mut found);
        let session_id = kept.session_id();
        let responses = match scope {
            Scope::Full(listed) => response::full(&mut kept.state, &sent, &listed, &mut found),
            Scope::Incremental => {
                response::keep_news(&mut kept.state, &mut found);
                response::incremental(&kept.state, &mut found)
            }
        };
        let served = found.iter().filter(|(_, found)| !found.records.is_empty()).map(|(slot, _)| *slot).collect();
        let response = FetchResponse { throttle_time_ms, session_id, responses, node_endpoints, ..Default::default() };
        let parts = response::encode(&broker.counters, request.header, &response, found);
        drop(response);

        kept.finish(served);
        drop(turn);
        broker.counters.kafka.observe_fetch(started.elapsed(), waited);
        if must_pause {
            // Otherwise the client would ask again at once.
            self.channel.send_while(Box::pin(tokio::time::sleep_until(pause_end))).await?;
        }
        self.channel.send_parts(parts, memory).await
    }
}

/// A request while it reads and waits.
#[cfg_attr(feature = "testing", visibility::make(pub))]
struct Fetch<'a> {
    pub broker: &'a Broker,
    pub state: &'a mut FetchState,
    pub finder: Finder<'a>,
    /// How long the request may wait for records.
    pub max_wait: Duration,
    pub deadline: Instant,
    pub min_bytes: usize,
    pub max_bytes: usize,
    pub isolation: Isolation,
    pub zero_copy: bool,
    /// True if the client does not pass transaction markers on to its application.
    pub hides_markers: bool,
    pub reader: Reader,
    pub old_routes: OldRoutes,
    /// `None` until a partition of the current round of reads needs its leader.
    pub reports: Option<Reports>,
    pub referable: Option<ReferableClient<'a>>,
    /// The user's share of the reply memory.
    pub replies: Arc<Budget>,
    /// Covers the records that were read. A request reserves none while it waits for records.
    pub memory: ReplyMemory,
    /// The time spent waiting for records.
    pub waited: Duration,
}

impl<'a> Fetch<'a> {
    fn new(
        broker: &'a Broker,
        channel: &Channel<PendingProduces>,
        state: &'a mut FetchState,
        request: &FetchRequest<'_>,
        has_topic_ids: bool,
    ) -> Self {
        let config = &broker.context.config;
        let mut max_bytes = request.max_bytes.max(0) as usize;
        if let Some(rate) = channel.meter.rate(QuotaKind::Consume) {
            // Limit the response to what the quota allows per second, so that the pause after it is short.
            max_bytes = max_bytes.min(rate.get() as usize);
        }
        let max_wait = Duration::from_millis(config.max_fetch_wait_ms.min(request.max_wait_ms.max(0) as u64));

        Fetch {
            broker,
            state,
            finder: Finder::new(broker, channel.session.clone(), has_topic_ids),
            max_wait,
            deadline: Instant::now() + max_wait,
            min_bytes: (request.min_bytes.max(0) as usize).min(max_bytes.min(config.max_frame_bytes).max(1)),
            max_bytes,
            isolation: isolation(request.isolation_level),
            zero_copy: channel.can_send_files(),
            hides_markers: true,
            reader: Reader::KafkaConsumer,
            old_routes: OldRoutes::Rejected,
            reports: None,
            referable: None,
            replies: Arc::clone(&channel.memory.replies),
            memory: ReplyMemory::default(),
            waited: Duration::ZERO,
        }
    }

    /// Reads and waits until the response is due. Returns the entries that were read; all others are idle.
    async fn run(&mut self, channel: &mut Channel<PendingProduces>) -> Result<Found, Close> {
        let counts_bytes = self.min_bytes > 1;
        let mut missing_bytes = self.min_bytes;
        let mut has_capacity = true;
        let mut has_caught_up = false;

        loop {
            if missing_bytes > 1 {
                let since = Instant::now();
                channel.send_while(Box::pin(self.wait_for_bytes(std::mem::take(&mut missing_bytes)))).await?;
                self.waited += since.elapsed();
            }

            let found = channel.send_while(Box::pin(self.read_changed(has_capacity))).await?;
            if !has_caught_up && hints::is_any_misdirected(self.state, &found) {
                has_caught_up = true;
                let gained = hints::has_gained_any(self.broker, self.state, &found, self.old_routes);
                if channel.send_while(Box::pin(gained)).await? {
                    continue;
                }
            }

            // A read can take long, and the permission may have been revoked meanwhile.
            if self.state.apply_acls(self.finder.refresh()) {
                continue;
            }

            if counts_bytes {
                self.count_behind(&found);
            }
            let bytes = bytes_of(&found);
            let is_final = |(_, found): &(Slot, PartitionData)| {
                !found.is_served() || bytes > 0 && found.is_truncated(self.isolation)
            };
            if bytes < self.min_bytes && !found.iter().any(is_final) && self.may_wait() {
                self.poll_leaders(&found);
                drop(found);
                self.memory = ReplyMemory::default();
                missing_bytes = self.min_bytes - bytes;
                if bytes > 0 {
                    // The records that were just dropped will be read again after the wait. Respond after that second
                    // read even if it falls short, for example because a rollover has ended the wait early. Otherwise
                    // the same records could be read over and over.
                    self.min_bytes = 1;
                }
                let since = Instant::now();
                channel.send_while(Box::pin(self.state.wait(self.broker, self.deadline))).await?;
                self.waited += since.elapsed();
            } else if self.memory.grow(&self.replies, bytes).is_ok() {
                return Ok(found);
            } else {
                drop(found);
                if channel.wait_for_memory(&mut self.memory, bytes).await?.is_err() {
                    // Slow clients hold the reply memory. Respond without records, so that this client retries.
                    has_capacity = false;
                    self.deadline = Instant::now();
                }
            }
        }
    }

    /// Starts to relay the records that follow those in the response.
    fn read_ahead(&self, found: &Found) {
        for (_, found) in found.iter().filter(|(_, found)| found.is_truncated(self.isolation)) {
            if let (Some((partition, next)), Some(source)) = (&found.next, &found.source) {
                self.broker.log.read_ahead(partition, *next, source.max_bytes, &self.replies);
            }
        }
    }

    fn may_wait(&self) -> bool {
        // Answer a fetch without partitions at once. A Java consumer sends one when it closes, and waits for the
        // response.
        !self.state.is_empty() && Instant::now() < self.deadline && !self.broker.context.shutdown.is_stopping()
    }

    fn collect_changes(&mut self) {
        self.state.collect_changes(&self.broker.log, self.reader);
        self.state.apply_acls(self.finder.refresh());
    }

    /// Reads the changed partitions in order until the size limit is reached. The first batch is returned even if it
    /// exceeds the limit. Without `has_capacity`, only offsets and errors are returned.
    ///
    /// The memory reservation grows after each partition's read. Otherwise a request that waits for its next partition
    /// would hold records that do not count against the budget.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    async fn read_changed(&mut self, mut has_capacity: bool) -> Found {
        self.collect_changes();
        self.reports = None;
        let broker = self.broker;
        // Regardless of the client's limit, a response exceeds `--max-frame-bytes` by at most one batch.
        let mut bytes_left = self.max_bytes.min(broker.context.config.max_frame_bytes);
        let leader_wait = LeaderWait::new(ROLLOVER_TIMEOUT, self.state.len(), self.old_routes);

        let mut all = Found::new();
        let mut bytes = 0;
        for slot in self.state.changed() {
            if self.state.entry(slot).is_idle() {
                continue;
            }

            let mut found = self.read_entry(slot, has_capacity.then_some(bytes_left), leader_wait).await;
            // Only the first partition with records may exceed the client's size limit. A client that cannot receive
            // more than it asked for would otherwise fail, and repeat the same fetch forever.
            let exceeds = bytes > 0 && bytes + found.bytes() > self.max_bytes;
            if !found.records.is_empty() && (exceeds || self.memory.grow(&self.replies, bytes + found.bytes()).is_err())
            {
                has_capacity = false;
                // If these are the first records, the caller waits for memory. Otherwise leave them for the next fetch.
                if bytes > 0 {
                    // A failed `grow` has released the reservation for the earlier records.
                    let _ = self.memory.grow(&self.replies, bytes);
                    found = self.read_entry(slot, None, leader_wait).await;
                }
            }

            bytes += found.bytes();
            bytes_left = bytes_left.saturating_sub(found.bytes());
            has_capacity &= bytes_left > 0 || found.records.is_empty();
            has_capacity &= bytes < SCARCE_REPLY_BYTES || !self.replies.is_scarce();
            all.push((slot, found));
        }
        all
    }

    /// See [`read()`] for `capacity`.
    async fn read_entry(&mut self, slot: Slot, capacity: Option<usize>, leader_wait: LeaderWait) -> PartitionData {
        let partition = match self.finder.partition(self.state.entry(slot)).await {
            Ok(partition) => partition,
            Err(code) => {
                self.state.entry_mut(slot).invalidate();
                return PartitionData::error(code);
            }
        };
        self.state.watch(slot, &partition);
        let mut position = self.state.entry(slot).position();
        let Direction { referral, high_watermark, bytes_max } =
            match (&mut self.referable, u64::try_from(position.offset)) {
                (Some(client), Ok(offset)) => client.direct(&self.broker.log, &partition, Offset(offset)).await,
                _ => Direction::default(),
            };
        position.max_bytes = position.max_bytes.min(bytes_max.unwrap_or(usize::MAX));

        // Read no records if the client is referred, because librdkafka drops records that come with a preferred read
        // replica.
        let capacity = capacity.filter(|_| referral.is_none());
        let reader = if high_watermark.is_some() { Reader::ReferredConsumer } else { self.reader };
        let mut found = if self.leader_to_ask(&partition, leader_wait).is_some() {
            Box::pin(self.read_forwarded(&partition, position, capacity, leader_wait)).await
        } else {
            read(self.broker, &partition, position, capacity, leader_wait, self.zero_copy, reader).await
        };
        if found.has_added_marker && self.hides_markers {
            found.make_room_for_marker();
        } else if found.has_added_marker {
            Box::pin(found.omit_last_marker(self.broker, self.isolation)).await;
        }
        if found.code == Code::None {
            found.referral = referral;
            if let Some(high_watermark) = high_watermark {
                // Without transactions, the high watermark is the last stable offset too.
                let last_stable_offset = (!partition.is_transactional()).then_some(high_watermark);
                found.offsets.advance_to(ConsumerOffsets {
                    log_start_offset: Offset(0),
                    high_watermark,
                    last_stable_offset,
                });
            }
        }

        self.state.entry_mut(slot).record_read(&found, capacity.is_some());
        found
    }
}

/// Counts the records of partitions that another node leads, except those that a follower serves within its rack.
fn count_forwarded(broker: &Broker, found: &Found, distance: Distance) {
    for (_, found) in found.iter().filter(|(_, found)| !found.records.is_empty()) {
        let is_led_elsewhere = || found.next.as_ref().is_some_and(|(it, _)| matches!(it.route(), Route::Node(_)));
        if found.at_leader.is_some() || distance != Distance::SameRack && is_led_elsewhere() {
            broker.counters.forwarded_fetch_bytes.fetch_add(found.bytes() as u64, Ordering::Relaxed);
        }
    }
}

fn bytes_of(found: &Found) -> usize {
    found.iter().map(|(_, found)| found.bytes()).sum()
}
