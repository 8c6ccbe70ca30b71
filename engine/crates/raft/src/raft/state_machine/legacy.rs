//! Reads the snapshots that were written before topics had a record of their own.
//!
//! In those, `topics` holds one entry per partition, named `orders`, `orders/1` and so on, each with a copy of the
//! topic's settings. `names` is an index by partition id.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use walrus_common::collections::CollectOrdered;
use walrus_common::types::split_partition;

/// Converts the JSON of such a snapshot to the current layout. Returns `None` if it is not such a snapshot.
pub(super) fn convert(mut content: Value) -> Option<Value> {
    let state = content.get_mut("state")?.as_object_mut()?;
    state.remove("names")?;
    let Value::Object(by_name) = state.remove("topics")? else { return None };
    let in_order: BTreeMap<(String, u32), Value> = by_name
        .into_iter()
        .map(|(name, partition)| {
            let (topic, index) = split_partition(&name);
            ((topic.to_owned(), index), partition)
        })
        .collect_ordered();
    let (mut topics, mut partitions) = (Map::new(), Map::new());
    for ((name, index), mut partition) in in_order {
        let fields = partition.as_object_mut()?;
        let id = fields.get("id")?.as_u64()?;
        let (config, configured) = (fields.remove("config")?, fields.remove("configured").unwrap_or(json!(0)));
        fields.extend([("topic".to_owned(), json!(name)), ("index".to_owned(), json!(index))]);
        for segment in fields.get_mut("segments")?.as_array_mut()? {
            // The oldest snapshots have this flag, which `lost` has replaced.
            segment.as_object_mut()?.remove("possible_loss");
        }
        // Partition 0 comes first, and its settings are the topic's.
        let new = || json!({ "id": id, "config": config, "configured": configured, "partitions": [] });
        topics.entry(name).or_insert_with(new)["partitions"].as_array_mut()?.push(json!(id));
        partitions.insert(id.to_string(), partition);
    }
    state.extend([("topics".to_owned(), topics.into()), ("partitions".to_owned(), partitions.into())]);
    Some(content)
}
