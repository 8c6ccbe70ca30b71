//! `topic trim`: advances the log start offset.

use std::collections::BTreeMap;

use serde_json::json;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::Offset;

use crate::admin::count;
use crate::admin::partitions::Partitions;
use crate::admin::position::{Position, Selection};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::kafka::trim::delete_records;
use crate::session::Session;
use crate::units::show_time;

#[derive(Debug, clap::Args)]
pub(crate) struct TrimArgs {
    /// A topic such as orders, or one partition such as orders/3
    #[arg(value_parser = Selection::parse)]
    topic: Selection,
    /// Delete the records before this: an offset, an ISO time, an age such as 7d, or `last` for all records
    #[arg(long, value_name = "POSITION", value_parser = Position::parse)]
    before: Position,
    /// Only count the records that would be deleted
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(session: &mut Session, args: &TrimArgs) -> Result<(), Failure> {
    let selection = &args.topic;
    let topic = args.topic.topic.as_str();
    let mut cluster = Cluster::connect(&session.config)?;
    if cluster.topic(topic)?.is_internal {
        return Err(Failure::Refused(format!("`{topic}` is an internal topic, which the cluster trims by itself")));
    }

    let mut offsets: BTreeMap<i32, u64> =
        selection.resolve(&mut cluster, args.before, "--before")?.into_iter().collect_ordered();
    let partitions = Partitions::load(session)?;
    let doomed =
        |index: i32, offset: u64| partitions.get(topic, index).map_or(0, |it| it.records_in(Offset(0)..Offset(offset)));
    let records: u64 = offsets.iter().map(|(index, offset)| doomed(*index, *offset)).sum();

    let starts: Vec<_> =
        offsets.iter().map(|(index, offset)| json!({ "partition": index, "first_offset": offset })).collect();
    let fields = json!({ "topic": topic, "records": records, "partitions": starts, "dry_run": args.dry_run });
    let what = format!("{} from `{selection}`", count(records, "record"));
    if args.dry_run {
        return Ok(session.output.done(fields, &format!("would delete {what}"))?);
    }

    offsets.retain(|index, offset| partitions.get(topic, *index).is_none_or(|it| it.first_offset.0 < *offset));
    if !offsets.is_empty() {
        let when = match args.before {
            Position::Time(ms) => format!(", written before {}", show_time(ms)),
            _ => String::new(),
        };
        session.confirm(&format!("Delete {what}{when}?"))?;
        cluster.retry(|cluster| delete_records(cluster, topic, &mut offsets))?;
    }
    Ok(session.output.done(fields, &format!("deleted {what}"))?)
}
