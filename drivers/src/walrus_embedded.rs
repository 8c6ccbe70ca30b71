//! The embedded Walrus log, through the public API of `walrus-embedded`.
//!
//! With one record in flight, each append waits for its write. Otherwise appends are pipelined.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use walrus_embedded::{Appender, Log, Options, Topic};

use crate::settings::Settings;
use crate::{Ack, Consumer, Deployment, DriverError, Durability, Producer, Server, Session, Setup, System, Tools};

/// The `walrus-embedded` library.
#[derive(Debug, Default)]
pub struct WalrusEmbedded;

impl System for WalrusEmbedded {
    fn name(&self) -> &'static str {
        "walrus-embedded"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Embedded
    }

    fn version(&self, _tools: &Tools) -> String {
        env!("CARGO_PKG_VERSION").to_owned()
    }

    fn check(&self, _tools: &Tools) -> Result<(), DriverError> {
        Ok(())
    }

    fn has_retention(&self) -> bool {
        true
    }

    fn start(&self, _setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        Ok(None)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(LogSession::open(setup)?))
    }
}

/// Supported settings. All except `fetch_bytes` become [`Options`].
const SETTINGS: [&str; 6] =
    ["pool_bytes", "flush_interval_ms", "disable_io_uring", "segment_entries", "segment_bytes", "fetch_bytes"];

struct LogSession {
    log: Log,
    names: Vec<String>,
    fetch_bytes: usize,
    send_and_wait: bool,
}

impl LogSession {
    fn open(setup: &Setup) -> Result<LogSession, DriverError> {
        let settings = Settings::new(setup, &SETTINGS)?;
        let defaults = Options::default();
        let flush_interval_ms = settings.number("flush_interval_ms", defaults.flush_interval.as_millis() as u64)?;
        let options = Options {
            durability: match setup.durability {
                Durability::Memory => return Err(no_memory_durability()),
                Durability::PageCache => walrus_embedded::Durability::PageCache,
                Durability::Synced => walrus_embedded::Durability::Synced,
            },
            segment_records: settings.number("segment_entries", defaults.segment_records)?,
            segment_bytes: setup.segment_bytes.unwrap_or(settings.number("segment_bytes", defaults.segment_bytes)?),
            retention_bytes: setup.retention_bytes,
            write_buffer_bytes: settings.size("pool_bytes", defaults.write_buffer_bytes)?,
            flush_interval: Duration::from_millis(flush_interval_ms),
            io_uring: !settings.flag("disable_io_uring", false)?,
            ..defaults
        };
        Ok(LogSession {
            fetch_bytes: settings.size("fetch_bytes", 1 << 20)?,
            log: Log::open(&setup.data_dir, options).map_err(failed)?,
            names: setup.topics.clone(),
            send_and_wait: setup.one_in_flight,
        })
    }

    fn topic(&self, name: &str) -> Result<Topic, DriverError> {
        self.log.topic(name).ok_or_else(|| DriverError::System(format!("log: topic {name} does not exist")))
    }
}

impl Session for LogSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        self.log.create_topics(&self.names).map(drop).map_err(failed)
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        let appenders = self.names.iter().map(|name| self.topic(name).map(|topic| topic.appender()));
        Ok(Box::new(LogProducer {
            appenders: appenders.collect::<Result<_, _>>()?,
            send_and_wait: self.send_and_wait,
            waiting: VecDeque::with_capacity(1024),
            first_sequence: 0,
        }))
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let topic = self.topic(&self.names[topic])?;
        let offset = if at_end { topic.end_offset() } else { topic.start_offset() };
        Ok(Box::new(LogConsumer { topic, offset, fetch_bytes: self.fetch_bytes }))
    }

    fn start_offset(&self, topic: usize) -> Result<u64, DriverError> {
        Ok(self.topic(&self.names[topic])?.start_offset())
    }

    fn reported_loss(&self) -> Result<Option<String>, DriverError> {
        let count = self.log.topics().iter().filter(|topic| !topic.gaps().is_empty()).count();
        Ok((count > 0).then(|| format!("gaps in {count} topics")))
    }
}

struct LogProducer {
    /// One for each topic.
    appenders: Vec<Appender>,
    send_and_wait: bool,
    /// The topics and offsets of the unacknowledged records, in sequence order.
    waiting: VecDeque<(usize, Range<u64>)>,
    /// Sequence number of the first record in `waiting`.
    first_sequence: u64,
}

impl LogProducer {
    /// Reports the acknowledged records, oldest first, up to the first one that is not.
    fn collect(&mut self, acks: &mut Vec<Ack>) {
        let mut count = 0;
        while let Some((topic, offsets)) = self.waiting.front_mut() {
            let end = self.appenders[*topic].acknowledged_end().clamp(offsets.start, offsets.end);
            count += end - offsets.start;
            offsets.start = end;
            if !offsets.is_empty() {
                break;
            }
            self.waiting.pop_front();
        }
        if count > 0 {
            acks.push(Ack { first_sequence: self.first_sequence, count, ok: true });
            self.first_sequence += count;
        }
    }
}

impl Producer for LogProducer {
    fn send(&mut self, topic: usize, _sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let appender = &mut self.appenders[topic];
        let offset = appender.enqueue(record).map_err(failed)?;
        if self.send_and_wait {
            appender.flush().map_err(failed)?;
        }
        match self.waiting.back_mut() {
            Some((last_topic, offsets)) if (*last_topic, offsets.end) == (topic, offset) => offsets.end += 1,
            _ => self.waiting.push_back((topic, offset..offset + 1)),
        }
        Ok(())
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let before = acks.len();
        self.collect(acks);
        if acks.len() > before || wait.is_zero() {
            return Ok(());
        }
        if let Some((topic, offsets)) = self.waiting.front() {
            self.appenders[*topic].wait_for(offsets.start, wait).map_err(failed)?;
            self.collect(acks);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        Ok(())
    }
}

struct LogConsumer {
    topic: Topic,
    offset: u64,
    fetch_bytes: usize,
}

impl Consumer for LogConsumer {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        loop {
            let records = match self.topic.read(self.offset, self.fetch_bytes) {
                // The records behind a gap are counted too, and `reported_loss` finds the gap.
                Err(walrus_embedded::Error::Corrupt { offsets, .. }) if self.topic.gaps().contains(&offsets) => {
                    self.offset = offsets.end;
                    continue;
                }
                records => records.map_err(failed)?,
            };
            records.iter().for_each(|(_, record)| sink(record));
            self.offset = records.next_offset();
            if !records.is_empty() || wait.is_zero() || !self.topic.wait_for(self.offset, wait).map_err(failed)? {
                return Ok(records.len());
            }
        }
    }
}

fn no_memory_durability() -> DriverError {
    DriverError::Unavailable {
        cause: "Walrus never acknowledges from process memory".into(),
        remedy: "use page-cache or synced durability".into(),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "fits `map_err`")]
fn failed(error: walrus_embedded::Error) -> DriverError {
    DriverError::System(format!("log: {error}"))
}
