//! Two clients copy a sparse log into a mirror, while a third keeps trying to write records of its own. The mirror is
//! promoted at a random time. It must then hold a prefix of the source with all acknowledged copies, and only after
//! that any other record.

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::records::Compression;
use walrus_cli::mirror_messages::{AppendToMirrorRequest, CreateMirrorRequest, PartitionCopies, PromoteMirrorRequest};
use walrus_client::protocol::{Reply, Request};
use walrus_common::records::kafka::copy::Copier;
use walrus_common::records::kafka::{Decoder, batches, views};
use walrus_common::sim::{random, trace};
use walrus_store::format::DATA_START;
use walrus_testkit::frames::{at_offset, batch, name};
use walrus_testkit::route::{Route, Target};

use crate::client::Client;
use crate::configure;
use crate::environment::Simulated;
use crate::features::Feature;
use crate::load::{Shared, now, pause, work};

pub const TOPIC: &str = "mirror";
const SOURCE: &str = "source";
/// The source has a batch of [`BATCH_RECORDS`] at each multiple of this offset.
const STRIDE: i64 = 3 << 30;
const BATCH_RECORDS: i64 = 4;
const FOREIGN: &[u8] = b"foreign";
const POLICY_VIOLATION: i16 = 44;

pub struct Mirror {
    shared: Rc<Shared>,
    /// The highest end that a leader has reported.
    acked_end: Cell<i64>,
    may_be_promoted: Cell<bool>,
    violation: Cell<Option<String>>,
}

/// Returns the offset of the source's record with this index. Its value is that offset.
fn offset_of(index: i64) -> i64 {
    index / BATCH_RECORDS * STRIDE + index % BATCH_RECORDS
}

impl Mirror {
    /// Creates the topic and starts its clients.
    pub async fn start(shared: &Rc<Shared>) -> Rc<Self> {
        let (acked_end, may_be_promoted, violation) = Default::default();
        let mirror = Rc::new(Mirror { shared: Rc::clone(shared), acked_end, may_be_promoted, violation });
        let register = format!("replicas=3 rotate=always durability=page-cache segment_bytes={}", DATA_START + 4096);
        let create = CreateMirrorRequest { topic: TOPIC.into(), source: SOURCE.into(), register, settings: Vec::new() };
        while mirror.route(Target::AnyNode).try_call(&create, 0, |it| it.error_code).await.is_none() {
            pause(20, 50).await;
        }
        if shared.features.has(Feature::Tiering) {
            configure::enable_tiering(shared, TOPIC, configure::KEEP_NOTHING).await;
        }
        work(shared, Rc::clone(&mirror).copy());
        work(shared, Rc::clone(&mirror).copy());
        work(shared, Rc::clone(&mirror).intrude());
        work(shared, Rc::clone(&mirror).promote());
        mirror
    }

    fn route(&self, target: Target) -> Route<Simulated> {
        Route::new(Simulated::new(&self.shared), target)
    }

    async fn copy(self: Rc<Self>) {
        let mut route = self.route(Target::Leader(TOPIC.into()));
        let mut copier = Copier::default();
        let mut end = 0;
        while !self.shared.stop.get() {
            pause(10, 100).await;
            let bases = [0, 1].map(|later| (end / STRIDE + later) * STRIDE);
            let source = bases.map(|base| {
                let values: Vec<String> = (base..base + BATCH_RECORDS).map(|offset| offset.to_string()).collect();
                at_offset(&batch(&values, Compression::None), base)
            });
            // The two clients divide batches and holes differently.
            let until = bases[1] + (random::next() % 8) as i64;
            let mut copies = Vec::new();
            copier.put(&source.concat(), end..until, &mut copies).expect("the source is valid");
            let partitions = vec![PartitionCopies { index: 0, batches: copies.into() }];
            let request = AppendToMirrorRequest { topic: TOPIC.into(), source: SOURCE.into(), partitions };
            let Some(answer) = route.send(&request, 0).await.and_then(|mut it| it.partitions.pop()) else { continue };
            match answer.error_code {
                // The clients never go back, so that they cannot hide a loss by copying the records again.
                0 => end = answer.end.max(self.acked_end.get()),
                POLICY_VIOLATION if self.may_be_promoted.get() => return,
                POLICY_VIOLATION => return self.violation.set(Some(answer.error_message)),
                _ => route.reroute(),
            }
            self.acked_end.set(self.acked_end.get().max(end));
        }
    }

    async fn intrude(self: Rc<Self>) {
        while !self.shared.stop.get() {
            if self.put().await.unwrap_or(false) && !self.may_be_promoted.get() {
                self.violation.set(Some("a PUT was acknowledged before the promotion".into()));
            }
            pause(50, 400).await;
        }
    }

    async fn put(&self) -> io::Result<bool> {
        let mut client = Client::connect(self.shared.any_node()).await?;
        let body = client.call(&Request::Put { topic: TOPIC, payload: FOREIGN }).await?;
        Ok(matches!(Reply::parse(&body), Ok(Reply::Ok)))
    }

    async fn promote(self: Rc<Self>) {
        let due = now() + (3 + random::next() % 8) * 1_000_000_000;
        while now() < due && !self.shared.stop.get() {
            pause(50, 100).await;
        }
        self.may_be_promoted.set(true);
        let request = PromoteMirrorRequest { topic: TOPIC.into(), source: SOURCE.into(), ends: Vec::new() };
        loop {
            match self.route(Target::AnyNode).send(&request, 0).await {
                Some(answer) if answer.error_code == 0 => return,
                Some(answer) if answer.error_code == POLICY_VIOLATION => {
                    return self.violation.set(Some(answer.error_message));
                }
                _ => pause(20, 50).await,
            }
        }
    }

    /// Writes one more record and reads the topic. Panics if a guarantee was violated.
    pub async fn check(&self) {
        assert_eq!(self.violation.take(), None);
        while !self.put().await.unwrap_or(false) {
            pause(20, 50).await;
        }
        let records = self.read_all().await;
        let copied = records.iter().take_while(|(_, value)| value != FOREIGN).count();
        let source = (0..copied as i64).map(offset_of).map(|offset| (offset, offset.to_string().into_bytes()));
        assert_eq!(records[..copied], source.collect::<Vec<_>>(), "the mirror differs from its source");
        assert!(offset_of(copied as i64).min(records[copied].0) >= self.acked_end.get(), "a copy was lost");
        assert!(records[copied..].iter().all(|(_, value)| value == FOREIGN), "a copy follows the promotion");
        trace::note("clients", format!("the mirror has {copied} copies among {} records", records.len()));
    }

    /// Returns the offsets and values up to the high watermark, and at least up to the first record that is no copy.
    async fn read_all(&self) -> Vec<(i64, Vec<u8>)> {
        let mut route = self.route(Target::Leader(TOPIC.into()));
        let mut records: Vec<(i64, Vec<u8>)> = Vec::new();
        let mut next = 0;
        loop {
            pause(5, 20).await;
            let partition = FetchPartition::default().with_fetch_offset(next).with_partition_max_bytes(1 << 20);
            let topic = FetchTopic::default().with_topic(name(TOPIC)).with_partitions(vec![partition]);
            let request = FetchRequest::default().with_topics(vec![topic]);
            let Some(fetched) = route.try_call(&request, 11, |it| it.responses[0].partitions[0].error_code).await
            else {
                continue;
            };
            let data = &fetched.responses[0].partitions[0];
            for (header, batch) in batches(data.records.as_deref().unwrap_or_default()) {
                for record in views(header, batch, &mut Decoder::default(), &mut Vec::new()).expect("a valid batch") {
                    let (offset, record) = record.expect("a valid record");
                    records.push((offset, record.value.unwrap_or_default().to_vec()));
                }
                next = header.base_offset + header.span() as i64;
            }
            if next >= data.high_watermark && records.iter().any(|(_, value)| value == FOREIGN) {
                return records;
            }
        }
    }
}
