//! Creates a topic and appends 100,000 records to it through a pipeline.
//!
//! Start a broker, then run `cargo run -p walrus-client --example produce -- 127.0.0.1:9091 events`.

use std::error::Error;

use walrus_client::{Client, ClientConfig, Outcome, Pipeline, PipelineConfig, RecordBatch, TopicSettings};

const BATCHES: u64 = 100;
const BATCH_RECORDS: u64 = 1_000;
/// The number of batches that may be unacknowledged at once.
const WINDOW: u64 = 16;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let (addr, topic) = arguments.next().zip(arguments.next()).ok_or("usage: produce HOST:PORT TOPIC")?;
    println!("appended {} records", run(&addr, &topic)?);
    Ok(())
}

/// Returns the number of records once all of them are acknowledged.
pub fn run(addr: &str, topic: &str) -> Result<u64, Box<dyn Error>> {
    Client::connect(addr)?.register(topic, TopicSettings::default())?;
    let config = ClientConfig::new(addr);
    let mut pipeline = Pipeline::connect(&config, PipelineConfig::default())?;
    let mut batch = RecordBatch::default();
    for first in (0..BATCHES).map(|number| number * BATCH_RECORDS) {
        batch.clear();
        for number in first..first + BATCH_RECORDS {
            batch.push(format!("event {number}").as_bytes());
        }
        pipeline.push_append(topic, &batch)?;
        receive_until(&mut pipeline, &config, WINDOW - 1)?;
    }
    receive_until(&mut pipeline, &config, 0)?;
    Ok(BATCHES * BATCH_RECORDS)
}

/// Receives replies until at most `in_flight` requests are left. The pipeline never retries, so a rejection is an error.
fn receive_until(pipeline: &mut Pipeline, config: &ClientConfig, in_flight: u64) -> Result<(), Box<dyn Error>> {
    while pipeline.in_flight() > in_flight {
        pipeline.flush()?;
        let mut rejection = None;
        let replies = pipeline.recv_replies(config.request_timeout, |outcome| {
            if let Outcome::Err { code, text } = outcome {
                rejection.get_or_insert_with(|| format!("{code}: {text}"));
            }
        })?;
        if let Some(rejection) = rejection {
            return Err(rejection.into());
        }
        if replies == 0 {
            return Err("the broker did not reply in time; the last batches may or may not be stored".into());
        }
    }
    Ok(())
}
