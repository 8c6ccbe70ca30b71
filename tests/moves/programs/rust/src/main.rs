//! Runs a Rust library as a producer or a consumer. `../../README.md` describes the arguments and the output.

mod with_kafkang;
mod with_samsa;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The default limits of both libraries are smaller than a record of the backlogs.
const FETCH_BYTES: i32 = 4 << 20;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["kafkang", brokers, "produce", "plain", topic, count] => with_kafkang::produce(brokers, topic, count.parse()?),
        ["kafkang", brokers, "consume", group, ref topics @ ..] => with_kafkang::consume(brokers, group, topics),
        ["samsa", brokers, "produce", "plain", topic, count] => with_samsa::produce(brokers, topic, count.parse()?),
        ["samsa", brokers, "consume", _, topic, ..] => with_samsa::consume(brokers, topic),
        _ => Err("unknown arguments; see README.md".into()),
    }
}

/// Calls `send` for each key of the input, and prints the outcome. `send` returns the offset in each partition.
fn send_each_key(mut send: impl FnMut(&str) -> Result<Vec<i64>>) -> Result<()> {
    for key in std::io::stdin().lines() {
        let key = key?;
        match send(&key) {
            Ok(offsets) => println!("sent {key} {}", offsets.iter().map(i64::to_string).collect::<Vec<_>>().join(" ")),
            Err(error) => println!("failed {key} {error}"),
        }
    }
    Ok(())
}
