//! `topic repair`: has a node verify a topic's objects in the bucket, one after the other.

use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use walrus_client::protocol::status::{ObjectState, VerifiedObject};
use walrus_client::{Client, ClientConfig};

use crate::admin::position::Selection;
use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError};
use crate::session::Session;

/// Timeout for one object, which the node downloads and may upload again.
const OBJECT_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// A topic such as orders, or one partition such as orders/3
    #[arg(value_parser = Selection::parse)]
    topic: Selection,
    /// Verify only the object with this offset; by default, the node downloads all of them
    #[arg(long, value_name = "N")]
    offset: Option<u64>,
    /// Give up the evicted records of missing or damaged objects; they become a gap, which consumers skip
    #[arg(long)]
    accept_loss: bool,
}

/// An object that is not intact, and the offset by which it was found.
struct Finding {
    partition: i32,
    offset: u64,
    object: VerifiedObject,
}

impl Finding {
    fn has_lost_records(&self) -> bool {
        self.object.state == ObjectState::Damaged && !self.object.lost.is_empty()
    }
}

pub(super) fn run(session: &mut Session, args: &RepairArgs) -> Result<(), Failure> {
    let topic = args.topic.topic.as_str();
    let partitions = select(session, args)?;

    let mut client = Client::with_config(ClientConfig { request_timeout: OBJECT_TIMEOUT, ..session.config.clone() })?;
    let bar = if session.output.is_json() { ProgressBar::hidden() } else { ProgressBar::no_length() };
    let bar = bar.with_style(ProgressStyle::with_template("Verifying {msg}: {human_pos} objects").expect("is valid"));

    let mut objects = 0;
    let mut findings = Vec::new();
    for partition in partitions {
        let name = format!("{topic}/{partition}");
        let mut offset = args.offset.unwrap_or(0);
        bar.set_message(name.clone());
        while let Some(reply) = client.repair(&name, offset, false)? {
            let object: VerifiedObject = parse_reply(reply)?;
            bar.inc(1);
            objects += 1;
            let asked = std::mem::replace(&mut offset, object.next_offset.0);
            if let Some(line) = describe(&object) {
                bar.suspend(|| session.output.note(&format!("{name}: {line}")));
                findings.push(Finding { partition, offset: asked, object });
            }

            if session.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::Refused("interrupted".into()));
            }
            if args.offset.is_some() {
                break;
            }
        }
    }
    bar.finish_and_clear();

    if objects == 0 {
        let text = "the bucket has no such object. Records on disk are repaired when they are read, and `walrus verify` \
                    checks them";
        return Err(Failure::Refused(text.into()));
    }

    if args.accept_loss {
        give_up(session, &mut client, topic, &mut findings)?;
    }
    let damaged = findings.iter().filter(|it| it.object.state == ObjectState::Damaged).count() as u64;
    let row = |Finding { partition, object, .. }: &Finding| json!({ "partition": partition, "state": object.state, "error": object.error, "lost": object.lost });
    let rows: Vec<_> = findings.iter().map(row).collect();

    let message = format!("verified {} of `{}`; {} had damage", count(objects, "object"), args.topic, rows.len());
    if damaged == 0 || session.output.is_json() {
        session.output.done(json!({ "topic": topic, "objects": objects, "damaged": rows }), &message)?;
    }
    if damaged > 0 {
        let remedy = if findings.iter().any(Finding::has_lost_records) {
            "add --accept-loss to give up its evicted records"
        } else {
            "resume offloading with remote.storage.enable=true and remote.log.copy.disable=false"
        };
        return Err(Failure::Refused(format!(
            "{} cannot be replaced; put an intact copy back under the same key, or {remedy}",
            count(damaged, "damaged object")
        )));
    }
    Ok(())
}

/// Asks for confirmation, and gives up the lost records of `findings`.
fn give_up(session: &Session, client: &mut Client, topic: &str, findings: &mut [Finding]) -> Result<(), Failure> {
    let lost: Vec<&mut Finding> = findings.iter_mut().filter(|it| it.has_lost_records()).collect();
    if lost.is_empty() {
        return Ok(());
    }
    let offsets = lost.iter().flat_map(|it| &it.object.lost).map(|gap| gap.next.0 - gap.from.0).sum();
    session.confirm(&format!("Give up the {} of `{topic}` that the bucket has lost?", count(offsets, "record")))?;

    for finding in lost {
        let name = format!("{topic}/{}", finding.partition);
        let Some(reply) = client.repair(&name, finding.offset, true)? else { continue };
        finding.object = parse_reply(reply)?;
        describe(&finding.object).inspect(|line| session.output.note(&format!("{name}: {line}")));
    }
    Ok(())
}

fn select(session: &Session, args: &RepairArgs) -> Result<Vec<i32>, Failure> {
    let topic = &args.topic.topic;
    let count = Cluster::connect(&session.config)?.topic(topic)?.partitions.len();
    match args.topic.partition {
        Some(partition) if partition as usize >= count => {
            Err(KafkaError::NoPartition { topic: topic.clone(), partition, count }.into())
        }
        Some(partition) => Ok(vec![partition]),
        None if args.offset.is_some() && count > 1 => Err(Failure::Usage(format!(
            "--offset: each partition has its own offsets; name one of {topic}/0 to {topic}/{}",
            count - 1
        ))),
        None => Ok((0..count as i32).collect()),
    }
}

/// Returns `None` for an intact object.
fn describe(object: &VerifiedObject) -> Option<String> {
    let lost: Vec<String> = object.lost.iter().map(|gap| format!("{} to {}", gap.from, gap.next.0 - 1)).collect();
    let result = match object.state {
        ObjectState::Intact => return None,
        ObjectState::Readable => "all its records can still be read".to_owned(),
        ObjectState::Replaced => "replaced it with an intact copy".to_owned(),
        ObjectState::GivenUp => format!("gave up offsets {}", lost.join(", ")),
        ObjectState::Damaged if lost.is_empty() => "its records are on disk, but offloading is turned off".to_owned(),
        ObjectState::Damaged => format!("offsets {} cannot be read", lost.join(", ")),
    };
    Some(format!("{}; {result}", object.error.as_deref()?))
}
