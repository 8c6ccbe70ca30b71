//! `walrus-cli quota usage`, which collects from all nodes what each user holds.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use walrus_common::types::NodeId;

use super::nodes;
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::table::Table;
use crate::session::Session;
use crate::units::show_size;

/// The resources that every node reports for the whole cluster.
const OF_CLUSTER: [&str; 3] = ["partitions", "storage", "cursors"];

/// Prints each resource for the node on which the user holds the most, because that node's limit is reached first.
pub(crate) fn show(cluster: &mut Cluster, session: &Session) -> Result<(), Failure> {
    let endpoints = nodes::endpoints(cluster)?;
    let all = nodes::all_metrics(&session.config, &endpoints);
    if all.is_empty() {
        let text =
            "no node has sent its metrics; this needs Describe on the cluster, and a route to the nodes' addresses";
        return Err(Failure::Refused(text.into()));
    }
    for node_id in endpoints.keys().filter(|node_id| !all.contains_key(*node_id)) {
        session.output.note(&format!("node {node_id} did not respond, and is left out"));
    }
    let mut highest = BTreeMap::<(String, String), (u64, Option<NodeId>)>::new();
    for (node_id, status) in all {
        for row in status.broker.users {
            let node = (!OF_CLUSTER.contains(&row.resource.as_str())).then_some(node_id);
            let known = highest.entry((row.user, row.resource)).or_default();
            *known = (*known).max((row.used, node));
        }
    }
    if session.output.is_json() {
        let rows = highest.iter().map(|((user, resource), (used, node))| {
            json!({ "user": user, "resource": resource, "used": used, "node": node })
        });
        return Ok(session.output.json(&rows.collect::<Value>())?);
    }
    if highest.is_empty() {
        session.output.note("no user holds anything; admin is not counted");
        return Ok(());
    }
    let mut table = Table::new(&["USER", "RESOURCE", ">USED", "WHERE"]);
    for ((user, resource), (used, node)) in highest {
        let is_size = resource == "storage" || resource.ends_with("-bytes");
        let used = if is_size { show_size(used) } else { used.to_string() };
        table.row(&[user, resource, used, node.map_or_else(|| "cluster".into(), |node| format!("node {node}"))]);
    }
    Ok(table.print(&session.output)?)
}
