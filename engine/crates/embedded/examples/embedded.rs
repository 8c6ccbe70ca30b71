//! Appends to a topic on one thread and follows it on another. Each run continues where the last one ended.
//!
//! Run it with `cargo run -p walrus-embedded --example embedded -- /tmp/events`.

use std::path::Path;
use std::time::Duration;

use walrus_embedded::{Error, Log, Options, Topic};

const COUNT: u64 = 100_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::args().nth(1).ok_or("usage: embedded DIRECTORY")?;
    println!("{}", run(Path::new(&dir))?);
    Ok(())
}

/// Returns a description of the last record.
pub fn run(dir: &Path) -> Result<String, Error> {
    let options = Options { segment_bytes: 16 << 20, retention_bytes: Some(256 << 20), ..Options::default() };
    let log = Log::open(dir, options)?;
    let events = log.create_topic("events")?;
    let topic = events.clone();
    let start = events.end_offset();
    let follower = std::thread::spawn(move || follow(&topic, start, start + COUNT));

    let mut appender = events.appender();
    for number in 0..COUNT {
        appender.enqueue(format!("event {number}").as_bytes())?;
    }
    appender.flush()?;

    let last = follower.join().expect("the follower does not panic")?;
    log.close()?;
    Ok(last)
}

/// Reads the records from `offset` to `end` as they arrive, and describes the last one.
fn follow(topic: &Topic, mut offset: u64, end: u64) -> Result<String, Error> {
    let mut description = String::new();
    while offset < end {
        topic.wait_for(offset, Duration::MAX)?;
        let records = topic.read(offset, 1 << 20)?;
        if let Some((offset, record)) = records.iter().last() {
            description = format!("offset {offset}: {}", String::from_utf8_lossy(record));
        }
        offset = records.next_offset();
    }
    Ok(description)
}
