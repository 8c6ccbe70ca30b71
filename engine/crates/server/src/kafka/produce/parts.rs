//! Handles a large `Produce` request in parts while it arrives, so that only one batch has to fit into memory.
//!
//! ```text
//! │ header, acks │ topic │ batch │ batch │ batch │ topic │ batch │ … │
//!      kept       └─── part 1 ───┘└─ part 2 ─────────────┘└─ part 3 ─┘
//! ```
//! Each part is appended like a request of its own, and the queue of responses joins their results. A request is not
//! atomic in Kafka either, so a client that loses its connection cannot know which of its batches were stored.

use tokio::time::Instant;
use walrus_client::protocol::MAX_NAME_BYTES;
use walrus_common::records::PREFIX_BYTES;

use super::Extent;
use crate::connection::Close;
use crate::input::Input;
use crate::kafka::authorize::{Guarded, OwnedGuarded};
use crate::kafka::connection::Connection;
use crate::kafka::messages::records::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::kafka::request::Request;
use crate::kafka::wire::{Malformed, Reader};

/// The fields between two batches, or before the first, take at most this. They include two strings of up to 32 KiB.
pub(in crate::kafka) const FIELDS_BYTES_MAX: usize = 96 << 10;
/// The input to wait for if those fields are incomplete, so that their length is unknown.
const FIELDS_BYTES_MIN: usize = 1 << 10;
/// A part has at most this many topics and batches, because no budget covers it until it has been decoded.
const PART_ELEMENTS_MAX: usize = 128;
/// A whole request may have this many, however few partitions the cluster allows.
const ELEMENTS_MIN: usize = 2048;

/// A request of which only some parts have been handled.
pub(in crate::kafka) struct Parts {
    /// The request up to its first topic, without the length prefix.
    head: Box<[u8]>,
    /// The topic in which the previous part ended.
    topic: OwnedGuarded,
    cursor: Cursor,
    /// When the first part was appended.
    began: Option<Instant>,
}

/// The position in a request.
#[derive(Clone, Copy)]
struct Cursor {
    next: Next,
    topics_left: usize,
    /// Of the current topic.
    batches_left: usize,
    /// The number of batches that later topics may have together.
    elements_left: usize,
    bytes_left: usize,
    /// A larger batch is skipped.
    batch_bytes_max: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Topic,
    Batch,
    /// This many bytes of an oversized batch.
    Skipped(usize),
    /// The tagged fields after a batch.
    BatchEnd,
    /// Whatever follows the last topic.
    Trailer,
}

/// What one step of the cursor has found.
enum Item<'a> {
    Nothing,
    Topic(Guarded<'a>),
    Batch(PartitionProduceData<'a>),
    Oversized { index: i32, bytes: usize },
    Incomplete { missing: usize },
}

/// The topics and batches that have arrived in full.
#[derive(Default)]
struct Part<'a> {
    topics: Vec<TopicProduceData<'a>>,
    /// The size of the last batch, if that is oversized. It then has no records here.
    skipped_bytes: usize,
    /// The input that the part takes up.
    bytes: usize,
    /// The further input that the next part needs.
    missing: usize,
}

/// Decodes the fields before the topics. Returns them, and the number of topics.
fn decode_head<'a>(body: &mut Reader<'a>) -> Result<(ProduceRequest<'a>, usize), Malformed> {
    let transactional_id = if body.version >= 3 { body.read()? } else { None };
    let request =
        ProduceRequest { transactional_id, acks: body.read()?, timeout_ms: body.read()?, topic_data: Vec::new() };
    Ok((request, body.length::<i32>()?.ok_or(Malformed)?))
}

impl Connection {
    /// Begins a request that ends at `end` of the input. Its first [`FIELDS_BYTES_MAX`] must have arrived.
    pub(in crate::kafka) fn begin_parts(&mut self, input: &mut Input, end: usize) -> Result<(), Close> {
        let bytes = &input.bytes()[PREFIX_BYTES..FIELDS_BYTES_MAX];
        let request = Request::parse(bytes)?;
        self.admit(&request)?;

        let mut body = request.body();
        let (_, topics_left) = decode_head(&mut body)?;
        let head: Box<[u8]> = bytes[..bytes.len() - body.rest_bytes()].into();
        let config = &self.channel.broker.context.config;
        // The results of all parts are kept until the last. A client sends at most one batch for each partition, so this
        // bounds them without failing any real request.
        let elements_max = config.max_partitions.saturating_mul(2).max(ELEMENTS_MIN);
        let cursor = Cursor {
            next: Next::Topic,
            topics_left,
            batches_left: 0,
            elements_left: elements_max.checked_sub(topics_left).ok_or(Malformed)?,
            bytes_left: end - PREFIX_BYTES - head.len(),
            batch_bytes_max: config.batch_bytes_max().max(config.max_frame_bytes),
        };

        input.consume(PREFIX_BYTES + head.len());
        self.parts = Some(Box::new(Parts { head, topic: Guarded::default().into(), cursor, began: None }));
        Ok(())
    }

    /// Handles the next part of a request. Returns false if more input is needed first.
    pub(in crate::kafka) async fn produce_part(
        &mut self,
        mut parts: Box<Parts>,
        input: &mut Input,
    ) -> Result<bool, Close> {
        let request = Request::parse(&parts.head)?;
        let (mut sent, _) = decode_head(&mut request.body())?;
        let Part { topics, skipped_bytes, bytes, missing } =
            parts.cursor.next_part(request.body().over(input.bytes()), parts.topic.get())?;
        let is_last = parts.cursor.is_at_end();
        let last_topic = topics.last().map(|topic| OwnedGuarded::from(topic.name));

        if is_last || !topics.is_empty() {
            let extent = Extent { bytes, skipped_bytes, first_part_at: parts.began, is_last };
            parts.began.get_or_insert_with(Instant::now);
            sent.topic_data = topics;
            let needed = self.reply_bytes(&sent);
            let memory = match self.try_reserve_reply(needed) {
                Some(memory) => memory,
                None => self.wait_for_reply_memory(needed).await?,
            };
            self.append_request(request.header, sent, memory, extent).await?;
        }

        input.consume(bytes);
        self.channel.missing = missing;
        if let Some(topic) = last_topic {
            parts.topic = topic;
        }
        self.parts = (!is_last).then_some(parts);
        Ok(bytes > 0 || is_last)
    }
}

impl Cursor {
    fn is_at_end(&self) -> bool {
        self.next == Next::Trailer && self.bytes_left == 0
    }

    /// Moves past what has arrived in full. `topic` is the one in which the previous part ended.
    fn next_part<'a>(&mut self, input: Reader<'a>, topic: Guarded<'a>) -> Result<Part<'a>, Malformed> {
        let mut reader = input.first(self.bytes_left);
        let unsent_bytes = self.bytes_left - reader.rest_bytes();
        let mut part = Part::default();
        let mut elements = 0;

        while !self.is_at_end() && elements < PART_ELEMENTS_MAX && part.skipped_bytes == 0 {
            let (mut moved, rest) = (*self, reader.rest_bytes());
            let item = match moved.step(&mut reader) {
                // A reader cannot tell incomplete fields from invalid ones. They are invalid once no more can come.
                Err(Malformed) if unsent_bytes > 0 && rest < FIELDS_BYTES_MAX => {
                    Item::Incomplete { missing: rest.max(FIELDS_BYTES_MIN).min(unsent_bytes) }
                }
                item => item?,
            };

            let batch = match item {
                Item::Incomplete { missing } if missing > unsent_bytes => return Err(Malformed),
                Item::Incomplete { missing } => return Ok(Part { missing, ..part }),
                Item::Nothing => None,
                Item::Topic(name) if name.echo().len() > MAX_NAME_BYTES => return Err(Malformed),
                Item::Topic(name) => {
                    part.topics.push(TopicProduceData { name, partition_data: Vec::new() });
                    elements += 1;
                    None
                }
                Item::Batch(batch) => Some(batch),
                Item::Oversized { index, bytes } => {
                    part.skipped_bytes = bytes;
                    Some(PartitionProduceData { index, records: None })
                }
            };
            if let Some(batch) = batch {
                match part.topics.last_mut() {
                    Some(last) => last.partition_data.push(batch),
                    None => part.topics.push(TopicProduceData { name: topic, partition_data: vec![batch] }),
                }
                elements += 1;
            }

            let taken = rest - reader.rest_bytes();
            *self = Cursor { bytes_left: self.bytes_left - taken, ..moved };
            part.bytes += taken;
        }
        Ok(part)
    }

    /// Reads the next item. The cursor and the reader are unusable after an error or an incomplete item.
    fn step<'a>(&mut self, reader: &mut Reader<'a>) -> Result<Item<'a>, Malformed> {
        let rest = reader.rest_bytes();
        match self.next {
            Next::Topic if self.topics_left == 0 => self.next = Next::Trailer,
            Next::Topic => {
                let name = reader.read()?;
                self.batches_left = reader.length::<i32>()?.ok_or(Malformed)?;
                self.elements_left = self.elements_left.checked_sub(self.batches_left).ok_or(Malformed)?;
                self.topics_left -= 1;
                self.next = Next::Batch;
                return Ok(Item::Topic(name));
            }
            Next::Batch if self.batches_left == 0 => {
                reader.end()?;
                self.next = Next::Topic;
            }
            Next::Batch => return self.step_into_batch(reader),
            Next::Skipped(_) | Next::Trailer if rest == 0 => return Ok(Item::Incomplete { missing: 1 }),
            Next::Skipped(bytes) => {
                reader.take(bytes.min(rest))?;
                self.next = if bytes > rest { Next::Skipped(bytes - rest) } else { Next::BatchEnd };
            }
            Next::BatchEnd => {
                reader.end()?;
                self.next = Next::Batch;
            }
            Next::Trailer => _ = reader.take(rest)?,
        }
        Ok(Item::Nothing)
    }

    fn step_into_batch<'a>(&mut self, reader: &mut Reader<'a>) -> Result<Item<'a>, Malformed> {
        let index = reader.read()?;
        self.batches_left -= 1;
        self.next = Next::BatchEnd;
        Ok(match reader.length::<i32>()? {
            Some(bytes) if bytes > self.batch_bytes_max => {
                self.next = Next::Skipped(bytes);
                Item::Oversized { index, bytes }
            }
            Some(bytes) if bytes > reader.rest_bytes() => Item::Incomplete { missing: bytes - reader.rest_bytes() },
            length => {
                Item::Batch(PartitionProduceData { index, records: length.map(|it| reader.take(it)).transpose()? })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Topic `a` with batches of 3 and 9 bytes, topic `b` with none, topic `c` with one of 2 bytes, and a stray byte.
    const TOPICS: &[u8] = b"\0\x01a\0\0\0\x02\0\0\0\x05\0\0\0\x03abc\0\0\0\x06\0\0\0\x09123456789\
                            \0\x01b\0\0\0\0\0\x01c\0\0\0\x01\0\0\0\x07\0\0\0\x02de!";

    fn cursor_of(request: &[u8]) -> Cursor {
        Cursor {
            next: Next::Topic,
            topics_left: 3,
            batches_left: 0,
            elements_left: 3,
            bytes_left: request.len(),
            batch_bytes_max: 8,
        }
    }

    /// Reads `request` as it arrives in steps of `step` bytes. Returns each batch with its topic and its skipped bytes.
    fn read(request: &[u8], step: usize) -> Result<Vec<String>, Malformed> {
        let mut cursor = cursor_of(request);
        let (mut batches, mut topic) = (Vec::new(), Guarded::default());
        let (mut start, mut end) = (0, 0);
        while !cursor.is_at_end() {
            let part = cursor.next_part(Reader::new(&request[start..end]), topic)?;
            assert!(end + part.missing <= request.len(), "it waits for bytes that never come");
            assert!(part.bytes > 0 || part.missing > 0 || cursor.is_at_end(), "it is stuck");
            for sent in &part.topics {
                topic = sent.name;
                batches.extend(sent.partition_data.iter().map(|batch| match batch.records {
                    Some(records) => format!("{}/{} {}", topic.echo(), batch.index, records.escape_ascii()),
                    None => format!("{}/{} skipped {}", topic.echo(), batch.index, part.skipped_bytes),
                }));
            }
            start += part.bytes;
            end = request.len().min(end + step);
        }
        assert_eq!(start, request.len());
        Ok(batches)
    }

    #[test]
    fn the_batches_are_the_same_however_a_request_arrives() {
        for step in 1..=TOPICS.len() {
            assert_eq!(read(TOPICS, step).unwrap(), ["a/5 abc", "a/6 skipped 9", "c/7 de"], "in steps of {step}");
        }
    }

    #[test]
    fn the_elements_of_a_part_and_the_names_of_its_topics_are_bounded() {
        let first_part = |name_bytes: usize| {
            let name = [&(name_bytes as u16).to_be_bytes()[..], &vec![b'a'; name_bytes]].concat();
            let topics = [&name[..], b"\0\0\0\x01\0\0\0\0\0\0\0\0"].concat().repeat(PART_ELEMENTS_MAX);
            let mut cursor =
                Cursor { topics_left: PART_ELEMENTS_MAX, elements_left: PART_ELEMENTS_MAX, ..cursor_of(&topics) };
            cursor.next_part(Reader::new(&topics), Guarded::default()).map(|part| part.topics.len())
        };
        assert_eq!([MAX_NAME_BYTES, MAX_NAME_BYTES + 1].map(first_part), [Ok(PART_ELEMENTS_MAX / 2), Err(Malformed)]);
    }

    #[test]
    fn a_request_that_ends_early_is_malformed() {
        for length in 0..TOPICS.len() - 1 {
            assert_eq!(
                [1, 100].map(|step| read(&TOPICS[..length], step)),
                [Err(Malformed), Err(Malformed)],
                "{length}"
            );
        }
    }
}
