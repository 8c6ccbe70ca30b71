// The recent events of the cluster.

import { el, get, pill, quiet, searchBox, show, table, topicLink } from "./dom.js";
import { count, counted, time } from "./format.js";

/** Returns an event's severity, category and description. */
function describe(event) {
  const { node, from, to } = event;
  const partitions = counted(event.count, "partition");
  const topics = event.count === 1 ? "topic" : `${count(event.count)} topics`;
  return {
    elected: ["c0", "election", `Node ${node} became the Raft leader in term ${event.term}`],
    node_joined: ["good", "node", `Node ${node} joined the cluster`],
    node_restarted: ["good", "node", `Node ${node} restarted${event.new_disk ? " with an empty disk" : ""}`],
    node_leaving: ["warning", "node", `Node ${node} is being decommissioned`],
    node_removed: ["neutral", "node", `Node ${node} was removed`],
    node_unreachable: ["critical", "node", `Node ${node} stopped responding`],
    node_reachable: ["good", "node", `Node ${node} responds again`],
    level_raised: ["c0", "upgrade", `The feature level was raised to ${event.level}`],
    topic_created: ["neutral", "topic", `Created ${topics}`],
    topic_configured: ["neutral", "topic", "Changed settings"],
    topic_deleted: ["neutral", "topic", `Deleted ${topics}`],
    partitions_added: ["neutral", "topic", `Raised the number of partitions to ${count(event.partitions)}`],
    records_deleted: ["neutral", "topic", "Deleted records on request"],
    recovery_started: ["warning", "failover", `Began to recover ${partitions} that node ${node} led`],
    failed_over: [
      "warning",
      "failover",
      from === to
        ? `Node ${to} leads ${partitions} again after recovery`
        : `Moved ${partitions} from node ${from} to node ${to}`,
    ],
    handed_over: ["c0", "handover", `Node ${node} handed over ${partitions}`],
    replicated: ["good", "repair", `Node ${node} copied ${counted(event.count, "segment")} for repair or balance`],
    data_lost: [
      "critical",
      "data loss",
      `Acknowledged records ${event.certain ? "were" : "may have been"} lost in ${counted(event.count, "segment")}`,
    ],
  }[event.kind];
}

function subjects({ subjects, count: changes }) {
  const link = ([topic, partition], index) => [
    index > 0 && ", ",
    topicLink(topic, partition == null ? topic : `${topic}/${partition}`),
  ];
  return [subjects.map(link), subjects.length > 0 && changes > subjects.length && quiet(" …")];
}

export function eventsPage(view) {
  const list = el("div");
  view.root.append(el("h1", "Events"), el("div.toolbar", searchBox(view, "Search events")), list);
  return async () => {
    const { events, events_max } = await get("events");
    const search = (view.query.search ?? "").toLowerCase();
    const rows = events
      .map((event) => ({ ...event, words: describe(event) }))
      .filter(({ words, subjects }) => [words.slice(1), subjects].join().toLowerCase().includes(search));
    show(
      list,
      table(rows, "No events were found.", [
        ["Time", "", (event) => quiet(event.replayed && "before ", time(event.at_ms).slice(0, -4))],
        ["Kind", "", ({ words }) => pill(words[0], words[1])],
        ["Event", "", ({ words }) => words[2]],
        ["Topics and partitions", "wrap", subjects],
      ]),
      el(
        "p.quiet",
        `The list starts with this node's process, which keeps the last ${count(events_max)} events in memory.`,
      ),
    );
  };
}
