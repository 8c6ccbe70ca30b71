// The list of topics, and a topic's partitions and settings.

import {
  checkbox,
  color,
  el,
  get,
  href,
  messagesHref,
  nodeBadge,
  pager,
  pill,
  quiet,
  searchBox,
  show,
  table,
  tiles,
  topicLink,
} from "./dom.js";
import { count, counted, duration, size, time } from "./format.js";

function retention({ is_compacted, retention_ms, retention_bytes }) {
  const limits = [retention_ms != null && duration(retention_ms), retention_bytes != null && size(retention_bytes)];
  return [is_compacted && "compacted", ...limits].filter(Boolean).join(", ") || "unlimited";
}


const remoteSize = ({ is_tiered, remote_bytes }) => (is_tiered ? size(remote_bytes) : quiet("–"));

function compactedTo({ first_offset, compacted_offset }) {
  if (compacted_offset === first_offset) return quiet("not yet");
  return el("span", { title: "Before this offset, each key has at most one record." }, compacted_offset);
}

function topicHealth({ unavailable, failing, incomplete, under_replicated }) {
  if (unavailable) return pill("critical", `${count(unavailable)} unavailable`);
  if (failing) return pill("critical", `${count(failing)} failing`, "The overview has the reason");
  if (incomplete) return pill("warning", "possible data loss");
  return under_replicated ? pill("warning", `${count(under_replicated)} under-replicated`) : pill("good", "healthy");
}

export function topicsPage(view) {
  const list = el("div");
  view.root.append(
    el("h1", "Topics"),
    el(
      "div.toolbar",
      searchBox(view, "Search topics"),
      checkbox(view, "largest", "Largest first"),
      checkbox(view, "internal", "Show internal topics"),
    ),
    list,
  );
  return async () => {
    const topics = await get("topics", view.query);
    show(
      list,
      table(topics.rows, view.query.search ? "No topic matches the search." : "There are no topics yet.", [
        ["Name", "wrap", (topic) => topicLink(topic.name)],
        ["Health", "", topicHealth],
        ["Partitions", "number", (topic) => count(topic.partitions)],
        ["Replicas", "number", (topic) => count(topic.replicas)],
        ["Records", "number", (topic) => count(topic.records)],
        ["Size", "number", (topic) => size(topic.bytes)],
        ...(topics.rows.some((topic) => topic.is_tiered) ? [["In the bucket", "number", remoteSize]] : []),
        ["Retention", "", retention],
        ["Durability", "", (topic) => topic.durability],
      ]),
      pager(topics, view),
    );
  };
}

/** Creates the title and the tabs of a topic's pages. */
export function topicHeader({ name, path }) {
  const tab = (label, suffix) => {
    const target = `topics/${encodeURIComponent(name)}${suffix}`;
    return el("a", { href: href(target), "aria-current": target === path && "page" }, label);
  };
  return el(
    "div",
    el("h1", el("a", { href: "#/topics" }, "Topics"), quiet(" / "), name),
    el(
      "div.tabs",
      tab("Partitions", ""),
      tab("Messages", "/messages"),
      tab("Search", "/search"),
      tab("Settings", "/settings"),
    ),
  );
}

/** Creates the block that stands for all evicted segments. */
function evicted(topic, { index, first_offset, remote }) {
  const title = [
    `${counted(remote.evicted_records, "record")} from offset ${first_offset} are only in the bucket`,
    `The disks have the records from offset ${remote.first_local_offset}`,
    `The bucket has ${counted(remote.segments, "segment")} before offset ${remote.next_offset}, ${size(remote.bytes)}`,
  ].join("\n");
  const target = messagesHref(topic, { partition: index, offset: first_offset });
  const range = `${first_offset}–${BigInt(remote.first_local_offset) - 1n}`;
  return el("a.evicted", { href: target, title }, range);
}

function chain(topic, partition) {
  const { index, segments, earlier_segments, compacted_offset, remote } = partition;
  const unit = compacted_offset ? "offset" : "record";
  const block = (segment) => {
    const replicas = segment.replicas.map(([node, isHealthy]) => (isHealthy ? node : `${node} (unhealthy)`));
    const title = [
      `Segment ${segment.number}, ${segment.phase}, led by node ${segment.leader}`,
      `${counted(segment.records, unit)} from offset ${segment.offset}, ${size(segment.bytes)}`,
      `Replicas: ${replicas.join(", ")}${segment.is_offloaded ? ", and the bucket" : ""}`,
      `Opened ${time(segment.opened_at_ms).slice(0, -4)}`,
    ].join("\n");
    const marks = [segment.is_healthy ? "" : "unhealthy", segment.is_offloaded ? "offloaded" : ""];
    const classes = [color(segment.leader), segment.phase, ...marks].join(".");
    const target = messagesHref(topic, { partition: index, offset: segment.offset });
    return el(`a.segment.${classes}`, { href: target, title }, segment.leader);
  };
  const earlier =
    earlier_segments > 0 &&
    el("span.quiet", { title: counted(earlier_segments, "earlier segment") }, `+${count(earlier_segments)}`);
  return el("div.chain", remote?.evicted_records > 0 && evicted(topic, partition), earlier, segments.map(block));
}

function replicas({ leader, segments }, wanted) {
  const length = wanted - segments.at(-1).replicas.length;
  const missing = Array.from({ length }, () => el("span.node.critical", { title: "A replica is missing" }, "–"));
  return segments
    .at(-1)
    .replicas.toSorted(([a], [b]) => a - b)
    .map(([node, isHealthy]) => {
      if (!isHealthy) return el("span.node.critical", { title: `Node ${node} is unreachable or lacks records` }, node);
      return node === leader ? nodeBadge(node) : el("span.node.follower", { title: `Follower on node ${node}` }, node);
    })
    .concat(missing);
}

function partitionHealth({ leader, unavailable, failing, incomplete, gaps, under_replicated }) {
  const lost = gaps.map(
    ([from, next, exact]) => `${exact ? "Lost" : "Possibly lost"}: offsets from ${from}, before ${next}`,
  );
  if (unavailable) return pill("critical", leader == null ? "no leader" : "unavailable");
  if (failing) return pill("critical", "requests fail", "The overview has the reason");
  if (incomplete) return pill("warning", "possible data loss", lost.join("\n"));
  return under_replicated ? pill("warning", "under-replicated") : pill("good", "healthy");
}

function lastStable({ last_stable_offset, has_open_transaction }) {
  if (!has_open_transaction) return last_stable_offset ?? quiet("–");
  const help = "Consumers with read_committed wait here. `walrus-cli transaction list` shows the transaction.";
  return [pill("c0", "open transaction", help), " ", last_stable_offset];
}

function legend(partitions, isTiered) {
  const leaders = new Set(partitions.flatMap((partition) => partition.segments.map((segment) => segment.leader)));
  return [
    "Segment led by",
    [...leaders].sort((a, b) => a - b).map((node) => el("span", el(`i.${color(node)}`), `node ${node}`)),
    el("span", el("i.neutral.open"), "open"),
    el("span", el("i.critical"), "lacks a replica"),
    isTiered && [
      el("span", el("i.neutral.offloaded"), "also in the bucket"),
      el("span", el("i.evicted"), "only in the bucket"),
    ],
  ];
}

export function topicPage(view) {
  const [totals, colors, list] = [el("div"), el("div.legend.end"), el("div")];
  view.root.append(
    topicHeader(view),
    totals,
    el("div.toolbar", checkbox(view, "unhealthy", "Only unhealthy"), colors),
    list,
  );
  return async () => {
    const topic = await get("topic", { ...view.query, topic: view.name });
    const partitions = topic.partition_list.rows.filter(Boolean);
    show(
      totals,
      tiles({
        Records: count(topic.records),
        ...(topic.is_tiered
          ? { "Size on disk": size(topic.bytes), "In the bucket": size(topic.remote_bytes) }
          : { Size: size(topic.bytes) }),
        Partitions: count(topic.partitions),
        Segments: count(topic.segments),
        Replicas: count(topic.replicas),
        Retention: retention(topic),
        Durability: topic.durability,
      }),
    );
    show(colors, partitions.length > 0 && legend(partitions, topic.is_tiered));
    show(
      list,
      table(partitions, "All partitions are healthy.", [
        ["Partition", "", ({ index }) => el("a", { href: messagesHref(view.name, { partition: index }) }, index)],
        ["Health", "", partitionHealth],
        ["Replicas", "", (partition) => replicas(partition, topic.replicas)],
        ["Segment chain, oldest first", "wide", (partition) => chain(view.name, partition)],
        ["First offset", "number", (partition) => partition.first_offset],
        ...(topic.is_compacted ? [["Compacted to", "number", compactedTo]] : []),
        ...(partitions.some((it) => it.last_stable_offset) ? [["Last stable offset", "number", lastStable]] : []),
        ["Next offset", "number", (partition) => partition.next_offset],
        [topic.is_tiered ? "On disk" : "Size", "number", (partition) => size(partition.bytes)],
        ...(topic.is_tiered ? [["In the bucket", "number", ({ remote }) => size(remote?.bytes ?? 0)]] : []),
      ]),
      pager(topic.partition_list, view),
    );
  };
}

export function settingsPage(view) {
  const list = el("div");
  view.root.append(topicHeader(view), list);
  return async () => {
    const { settings } = await get("topic", { topic: view.name });
    show(
      list,
      table(
        settings.sort((a, b) => b.is_set - a.is_set),
        "You need the permission DescribeConfigs on this topic to see its settings.",
        [
          ["Setting", "mono", (setting) => setting.name],
          ["Value", "", (setting) => el("code", setting.value)],
          ["Source", "", (setting) => (setting.is_set ? pill("c0", "topic") : quiet("default"))],
          [
            "Effect",
            "wrap",
            ({ help }) => quiet(help.split("`").map((part, index) => (index % 2 ? el("code", part) : part))),
          ],
        ],
      ),
    );
  };
}
