//! The threads that copy records. Each has a fixed share of the partitions, and holds one fetch response at a time.

mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::FetchTopic;
use walrus_common::collections::SmallMap;

use self::topic::TopicCopy;
use super::is_temporary;
use super::run::Shared;
use super::source::Source;
use super::topics::{self, Stage};
use crate::failure::Failure;
use crate::kafka::{KafkaError, READ_COMMITTED, To, check, topic_name};
use crate::records::destination::Destination;
use crate::units::{now_ms, show_duration};

/// Maximum size of a response, apart from its first batch.
const FETCH_BYTES: i32 = 4 << 20;
/// How long one round over all leaders waits for new records.
const ROUND_WAIT: Duration = Duration::from_millis(250);
/// Shorter outages, such as a change of leader, are not reported.
const QUIET_OUTAGE: Duration = Duration::from_secs(3);
/// The version of `Fetch` from which the source checks the leader epoch of the last fetched batch (KIP-595).
const FETCH_WITH_EPOCH: i16 = 12;

pub(super) struct Copier<'a> {
    /// The number of this thread.
    number: usize,
    shared: &'a Shared,
    source: Source,
    destination: Destination,
    topics: BTreeMap<String, TopicCopy>,
    rounds: usize,
    /// The latest temporary failure of this round, which does not hold up the other topics and leaders.
    failure: Option<Failure>,
    /// Whether a partition has advanced in this round.
    has_advanced: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(number: usize, shared: &'a Shared, source: Source, destination: Destination) -> Self {
        Copier {
            number,
            shared,
            source,
            destination,
            topics: BTreeMap::new(),
            rounds: 0,
            failure: None,
            has_advanced: true,
        }
    }

    /// Copies until the run stops. A single pass ends when it has caught up, and fails if it stops making progress.
    pub(super) fn run(mut self) -> Result<(), Failure> {
        let timeout = self.shared.timeout;
        let mut advanced = Instant::now();
        let mut healthy = Some(Instant::now());
        let mut failed: Option<Instant> = None;
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let started = Instant::now();
            let was_busy = self.has_advanced;
            let result = self.round();
            self.tolerate(result)?;
            self.shared.is_failing[self.number].store(self.failure.is_some(), Ordering::Relaxed);
            if self.has_advanced {
                advanced = Instant::now();
            }
            if self.shared.is_single_pass {
                match self.topics.values().find_map(TopicCopy::unfinished) {
                    None if self.failure.is_none() => break,
                    stuck if advanced.elapsed() > timeout => {
                        return Err(self.failure.unwrap_or(Failure::Refused(format!(
                            "the source has not returned {} for {}; check that a consumer can read it",
                            stuck.unwrap_or_default(),
                            show_duration(timeout)
                        ))));
                    }
                    _ => {}
                }
            }
            if let Some(failure) = &self.failure {
                failed = Some(Instant::now());
                if healthy.take_if(|since| since.elapsed() > QUIET_OUTAGE).is_some() {
                    self.shared.output.note(&format!("retrying: {failure}"));
                }
            } else if self.has_advanced || failed.is_none_or(|at| at.elapsed() > QUIET_OUTAGE) {
                // One empty response does not end an outage. A broker sends those between its attempts at the bucket.
                healthy = Some(Instant::now());
            }
            // Errors come at once, and so does the response to a fetch from beyond the last stable offset.
            if !was_busy && !self.has_advanced {
                std::thread::sleep(ROUND_WAIT.saturating_sub(started.elapsed()));
            }
        }
        Ok(())
    }

    /// Fetches once from each leader.
    fn round(&mut self) -> Result<(), Failure> {
        let was_busy = std::mem::take(&mut self.has_advanced);
        let has_failed = self.failure.take().is_some();
        self.follow_plan()?;
        if has_failed {
            self.refresh(|_| true)?;
        }
        let requests = self.requests()?;
        let wait_ms = if was_busy { 0 } else { ROUND_WAIT.as_millis().div_ceil(requests.len().max(1) as u128) };
        for (leader, topics) in requests {
            let request = FetchRequest::default()
                .with_max_wait_ms(wait_ms as i32)
                .with_min_bytes(1)
                .with_max_bytes(FETCH_BYTES)
                .with_isolation_level(READ_COMMITTED)
                .with_topics(topics);
            let result = self.copy(leader, &request);
            self.tolerate(result)?;
        }
        Ok(())
    }

    /// Takes up this thread's new partitions, and drops the topics that are no longer mirrored.
    fn follow_plan(&mut self) -> Result<(), Failure> {
        let plan = self.shared.plan.lock().clone();
        self.topics.retain(|name, copy| plan.get(name).is_some_and(|planned| copy.follows(planned)));
        for (name, planned) in plan.iter() {
            let mut share = planned.share(self.number, self.shared.threads).peekable();
            if share.peek().is_some() && !self.topics.contains_key(name) {
                let opened = TopicCopy::open(planned, share, &mut self.destination);
                let result = opened.map(|copy| drop(self.topics.insert(name.clone(), copy)));
                self.tolerate_promotion(name, result)?;
            }
        }
        Ok(())
    }

    /// Reads the leaders of the selected topics, and fails if one of those topics is no longer the same.
    fn refresh(&mut self, is_selected: impl Fn(&str) -> bool) -> Result<(), Failure> {
        let names: Vec<&str> = self.topics.keys().map(String::as_str).filter(|name| is_selected(name)).collect();
        let current = topics::from_metadata(&self.source.query(|cluster| cluster.metadata(Some(&names)))?)?;
        self.topics.iter_mut().try_for_each(|(name, copy)| current.get(name).map_or(Ok(()), |it| copy.refresh(it)))
    }

    /// Returns what to fetch, by leader.
    fn requests(&mut self) -> Result<SmallMap<i32, Vec<FetchTopic>>, Failure> {
        let with_epoch = self.source.query(|cluster| Ok(cluster.supports::<FetchRequest>(FETCH_WITH_EPOCH)))?;
        let mut requests = SmallMap::<i32, Vec<FetchTopic>>::new();
        for (name, copy) in &self.topics {
            for (leader, partitions) in copy.requests(with_epoch, self.shared.is_single_pass) {
                if leader < 0 {
                    let partition = partitions[0].partition;
                    self.failure = Some(Failure::Source(KafkaError::NoLeader { topic: name.clone(), partition }));
                } else {
                    let topic = FetchTopic::default().with_topic(topic_name(name)).with_partitions(partitions);
                    requests.entry(leader).or_default().push(topic);
                }
            }
        }
        // The first partition can fill the response, so each one gets its turn at the front.
        self.rounds += 1;
        for (_, topics) in &mut requests {
            let count = topics.len();
            topics.rotate_left(self.rounds % count);
            for topic in topics {
                let first = self.rounds / count % topic.partitions.len();
                topic.partitions.rotate_left(first);
            }
        }
        Ok(requests)
    }

    fn copy(&mut self, leader: i32, request: &FetchRequest) -> Result<(), Failure> {
        let sent_ms = now_ms();
        let response = self.source.query(|cluster| cluster.call(To::Node(leader), request))?;
        check(response.error_code, None).map_err(Failure::Source)?;

        // A fetch names its topics, so the response could be about a new topic with the same name. Only metadata that
        // is read after the response can rule that out.
        let changed = response.responses.iter().filter(|fetched| {
            self.topics.get(fetched.topic.as_str()).is_some_and(|copy| copy.is_changed_by(&fetched.partitions))
        });
        let changed: BTreeSet<&str> = changed.map(|fetched| fetched.topic.as_str()).collect();
        if !changed.is_empty() {
            self.refresh(|name| changed.contains(name))?;
        }

        for fetched in response.responses {
            let name = fetched.topic.as_str();
            let Some(copy) = self.topics.get_mut(name) else { continue };
            let before = copy.position();
            let result = copy.store(fetched.partitions, sent_ms, &mut self.source, &mut self.destination, self.shared);
            self.has_advanced |= copy.position() != before;
            self.tolerate_promotion(name, result)?;
        }
        Ok(())
    }

    /// Records a temporary failure, and returns any other.
    fn tolerate(&mut self, result: Result<(), Failure>) -> Result<(), Failure> {
        match result {
            Err(failure) if is_temporary(&failure) => self.failure = Some(failure),
            result => result?,
        }
        Ok(())
    }

    /// Like [`Copier::tolerate`], but also accepts the failure of a topic that the next plan will no longer have.
    fn tolerate_promotion(&mut self, name: &str, result: Result<(), Failure>) -> Result<(), Failure> {
        let Err(failure) = self.tolerate(result) else { return Ok(()) };
        let planned = self.shared.plan.lock().get(name).cloned();
        if let Some(planned) = planned
            && !matches!(failure, Failure::Source(KafkaError::NoTopic(_)))
            && planned.topic.stage(&mut self.destination)? != Stage::Promoted
        {
            return Err(failure);
        }
        self.failure = Some(failure);
        Ok(())
    }
}
