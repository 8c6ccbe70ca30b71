//! `cluster settings`.

use serde::Serialize;
use walrus_client::protocol::NODE_SETTING_PREFIX;
use walrus_common::types::NodeId;

use crate::failure::Failure;
use crate::kafka::{Cluster, settings};
use crate::output::table::{self, Table, or_dash};
use crate::session::Session;

/// One row of the output. The field names are a public interface.
#[derive(Debug, Serialize)]
struct Row {
    setting: String,
    /// The items of a list are separated by spaces. Absent if the setting is not set.
    value: Option<String>,
    source: String,
    #[serde(skip)]
    is_default: bool,
}

pub(super) fn run(session: &Session, node_id: Option<NodeId>, all: bool) -> Result<(), Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    let nodes: Vec<i32> = cluster.metadata(Some(&[]))?.brokers.iter().map(|node| node.node_id.0).collect();
    let wanted = |node: &&i32| node_id.is_none_or(|id| id.0 == **node as u64);
    let [&node] = nodes.iter().filter(wanted).collect::<Vec<_>>()[..] else {
        return Err(Failure::Refused(format!("name one of the nodes that are reachable: {}", table::list(&nodes))));
    };
    let rows = settings::describe_node(&mut cluster, node)?.into_iter().filter_map(|it| {
        Some(Row {
            setting: it.name.strip_prefix(NODE_SETTING_PREFIX)?.to_owned(),
            value: it.value.map(|value| value.to_string()),
            source: it.documentation.unwrap_or_default().to_string(),
            is_default: it.config_source == settings::SOURCE_DEFAULT,
        })
    });
    let mut rows: Vec<Row> = rows.collect();
    if rows.is_empty() {
        return Err(Failure::Refused(format!("node {node} does not report its settings; connect to a Walrus cluster")));
    }
    rows.retain(|row| all || !row.is_default);
    if session.output.is_json() {
        return Ok(session.output.json(&rows)?);
    }
    if rows.is_empty() {
        session.output.note("all settings have their default values; --all shows them");
        return Ok(());
    }
    let mut table = Table::new(&["SETTING", "VALUE", "SOURCE"]);
    for row in rows {
        table.row(&[row.setting, or_dash(row.value), row.source]);
    }
    Ok(table.print(&session.output)?)
}
