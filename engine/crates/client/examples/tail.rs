//! Prints the records of a partition from an offset on, and then waits for new ones.
//!
//! Start a broker, then run `cargo run -p walrus-client --example tail -- 127.0.0.1:9091 events 0`.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use walrus_client::{ClientConfig, Reader, ReaderConfig, Retry};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [addr, partition, offset] = &arguments[..] else { return Err("usage: tail HOST:PORT TOPIC OFFSET".into()) };
    run(addr, partition, offset.parse()?, u64::MAX, &mut std::io::stdout())
}

/// Prints records from `offset` on, until it has reached `end`.
pub fn run(addr: &str, partition: &str, offset: u64, end: u64, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let mut reader = Reader::open(ClientConfig::new(addr), partition, ReaderConfig { offset, ..Default::default() })?;
    while reader.next_offset() < end {
        match reader.next_batch() {
            Ok(batch) => {
                for (offset, record) in batch.with_offsets() {
                    writeln!(out, "{offset}: {}", String::from_utf8_lossy(record))?;
                }
            }
            Err(error) if error.retry() == Retry::FailsAgain => return Err(error.into()),
            // A read has no side effects, and the reader resumes at the same offset.
            Err(error) => {
                eprintln!("retrying: {error}");
                std::thread::sleep(Duration::from_secs(1));
            }
        }
    }
    Ok(())
}
