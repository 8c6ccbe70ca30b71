// The overview: health, traffic, nodes, and the groups with most lag.

import { chart } from "./chart.js";
import { el, get, meter, nodeBadge, notice, pill, quiet, show, table, tiles } from "./dom.js";
import { compact, count, counted, duration, latency, size, visible } from "./format.js";
import { groupTable } from "./groups.js";
import { runbookLink, withCode } from "./runbook.js";

const GROUPS_SHOWN = 5;
const HEALTH = {
  healthy: ["good", "Healthy"],
  degraded: ["warning", "Degraded"],
  unavailable: ["critical", "Unavailable"],
};
const CHARTS = [
  { title: "Records per second", series: { Produced: "records_in" }, format: compact, least: 10 },
  { title: "Bytes per second", series: { In: "bytes_in", Out: "bytes_out" }, format: size, least: 1024, base: 1024 },
  { title: "p99 latency", series: { Produce: "produce_p99", Fetch: "fetch_p99" }, format: latency, least: 0.001 },
];

/** Returns the severity and the name of the cluster's state. */
export const health = (cluster) => HEALTH[cluster.health];

const sentence = (text) => visible(text.replace(/^(node|the|all|a) /, (word) => word[0].toUpperCase() + word.slice(1)));

function problemList(problems) {
  const item = ({ text, runbook }) => el("li", withCode(sentence(text)), " ", runbookLink(runbook));
  return el("ul", problems.map(item));
}

function nodeState(node) {
  if (node.problem) return pill(node.reachable ? "warning" : "critical", node.problem);
  if (!node.reachable) return pill("critical", "down");
  if (node.leaving) return pill("warning", "leaving");
  if (node.lagging_partitions) return pill("warning", "catching up", counted(node.lagging_partitions, "partition"));
  return pill("good", node.ready ? "ready" : "reachable");
}

function disk({ stored_bytes, free_bytes, incoming_bytes }) {
  const share = stored_bytes / (stored_bytes + free_bytes);
  return [
    size(stored_bytes),
    incoming_bytes > 0 && quiet(` + ${size(incoming_bytes)} to come`),
    free_bytes != null && meter(share, share > 0.9 ? "critical" : ""),
  ];
}

function nodeTable(cluster) {
  const version = ({ version, feature_levels: { max } }) => [
    version ?? "–",
    max > cluster.feature_level && quiet(` supports level ${max}`),
  ];
  return table(cluster.nodes, "This node is joining the cluster.", [
    [
      "Node",
      "",
      (node) => [nodeBadge(node.node_id), " ", node.client_address, node.rack && quiet(` rack ${node.rack}`)],
    ],
    ["State", "", nodeState],
    ["Raft", "", (node) => (node.node_id === cluster.raft.leader ? "leader" : quiet(node.raft_role ?? "–"))],
    ["Partitions led", "number", (node) => count(node.leads)],
    ["Segments", "number", (node) => count(node.segments)],
    ["Stored", "number", disk],
    ["Disk free", "number", (node) => size(node.free_bytes)],
    ["Pressure", "number", ({ pressure }) => (pressure == null ? "–" : `${pressure}%`)],
    ["Clients", "number", (node) => count(node.connections)],
    ["Uptime", "number", (node) => duration(node.uptime_ms)],
    ["Version", "", version],
  ]);
}

function summary(cluster) {
  const internal = cluster.nodes.reduce((sum, node) => sum + node.leads, 0) - cluster.partitions_total;
  const reasons = cluster.problems.length
    ? problemList(cluster.problems)
    : "All nodes respond, and every partition has a leader and all its replicas.";
  return [
    notice(...health(cluster), reasons),
    cluster.notes.length > 0 && notice("neutral", "Notes", problemList(cluster.notes)),
    tiles({
      "Nodes reachable": `${cluster.nodes.filter((node) => node.reachable).length} of ${cluster.nodes.length}`,
      Topics: count(cluster.topics_total),
      Partitions: [count(cluster.partitions_total), internal > 0 && el("small", ` + ${count(internal)} internal`)],
      Segments: count(cluster.segments_total),
      "Size before replication": size(cluster.bytes_total),
      ...(cluster.remote_bytes_total > 0 && { "In the bucket": size(cluster.remote_bytes_total) }),
    }),
  ];
}

export function overviewPage({ root }) {
  const [top, charts, nodes, groups] = [el("div"), el("div.charts"), el("div"), el("div")];
  root.append(top, charts, nodes, groups);
  // Each part appears when its data arrives, because a node that hangs delays some more than others.
  return (cluster) =>
    Promise.all([
      cluster.then((cluster) => {
        show(top, summary(cluster));
        const isPartial = cluster.nodes.some((node) => node.ready == null);
        const remark =
          isPartial && quiet("The charts leave out the nodes that report no metrics, also for earlier times.");
        show(nodes, remark, el("h2", "Nodes"), nodeTable(cluster));
      }),
      get("history").then((history) =>
        show(
          charts,
          CHARTS.map((options) => chart(history, options)),
        ),
      ),
      get("groups", { largest: 1 }).then((list) =>
        show(groups, el("h2", "Groups with most lag"), groupTable({ ...list, rows: list.rows.slice(0, GROUPS_SHOWN) })),
      ),
    ]);
}
