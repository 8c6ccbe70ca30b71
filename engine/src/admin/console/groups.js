// The list of groups, and one group's members, lag and locks.

import {
  checkbox,
  el,
  get,
  href,
  messagesHref,
  meter,
  nodeBadge,
  notice,
  pager,
  pill,
  quiet,
  searchBox,
  show,
  table,
  tiles,
  topicLink,
} from "./dom.js";
import { count, duration, ranges, visible } from "./format.js";

const label = (name) => visible(name) || "(empty name)";
const isShare = (group) => group.group_type === "share";
const offsetLink = ({ topic, index }, offset) =>
  offset == null ? "–" : el("a", { href: messagesHref(topic, { partition: index, offset }) }, offset);
const PARTITION_COLUMNS = [
  ["Topic", "wrap", (row) => topicLink(row.topic)],
  ["Partition", "number", (row) => row.index],
];

function state({ is_cursor, state }) {
  if (is_cursor) return pill("neutral", "cursor", "A GET group of the text protocol");
  return pill({ Stable: "good", Empty: "neutral" }[state] ?? "warning", state);
}

const lagCount = ({ lag, partial }) => (partial ? "≥ " : "") + count(lag);
const behind = ({ lag, partial, lag_ms }) =>
  !lag && !partial ? quiet("–") : lag_ms == null ? quiet("unknown") : duration(lag_ms);

function lagColumns(rows) {
  const most = Math.max(...rows.map((row) => row.lag));
  return [
    ["Behind", "number", behind],
    ["Lag", "number", (row) => [lagCount(row), meter(row.lag / most)]],
  ];
}

export function groupTable({ rows, is_complete }) {
  const link = ({ name, is_cursor }) =>
    el("a", { href: href(`groups/${encodeURIComponent(name)}`, { cursor: is_cursor && 1 }) }, label(name));
  const topics = ({ topics, topics_total }) => [
    topics.map((topic, index) => [index > 0 && ", ", topicLink(topic)]),
    topics_total > topics.length && quiet(` and ${count(topics_total - topics.length)} more`),
  ];
  return [
    !is_complete && notice("warning", "Groups may be missing.", "Not all coordinators have reported theirs."),
    table(rows, "No groups were found.", [
      ["Group", "wrap", (group) => [link(group), isShare(group) && quiet(" share")]],
      ["State", "", state],
      ["Topics", "wrap", topics],
      ["Members", "number", (group) => (group.is_cursor ? "–" : count(group.members))],
      ...lagColumns(rows),
    ]),
  ];
}

export function groupsPage(view) {
  const list = el("div");
  view.root.append(
    el("h1", "Groups"),
    el("div.toolbar", searchBox(view, "Search groups"), checkbox(view, "largest", "Most lag first")),
    list,
  );
  return async () => {
    const groups = await get("groups", view.query);
    show(list, groupTable(groups), pager(groups, view));
  };
}

function memberTable({ member_list, members }) {
  const assignment = (member) =>
    member.assignment.map(([topic, partitions]) => el("div", topicLink(topic), " ", ranges(partitions)));
  return [
    el("h2", "Members", members > member_list.length && quiet(` (the first ${count(member_list.length)})`)),
    table(member_list, "The group has no members.", [
      [
        "Client",
        "wrap",
        (member) => [visible(member.client_id), member.instance_id && quiet(` ${visible(member.instance_id)}`)],
      ],
      ["Address", "", (member) => member.address ?? "–"],
      ["Member id", "wrap", (member) => el("code.quiet", visible(member.id))],
      ["Assigned partitions", "wrap", assignment],
    ]),
  ];
}

const CONSUMER_COLUMNS = [
  ["Client", "wrap", (row) => el("span", { title: row.member_id }, visible(row.client_id ?? "–"))],
  ["Committed offset", "number", (row) => offsetLink(row, row.committed)],
];

const SHARE_COLUMNS = [
  ["Locked", "number", (row) => count(row.unfinished.locked)],
  ["To redeliver", "number", (row) => count(row.unfinished.available)],
  ["To dead-letter", "number", (row) => count(row.unfinished.dead)],
  ["Start offset", "number", (row) => offsetLink(row, row.start_offset)],
];

function shareTables({ lock_list, locks, settings }) {
  const offsets = (lock) => [
    offsetLink(lock, lock.first_offset),
    lock.last_offset !== lock.first_offset && `–${lock.last_offset}`,
  ];
  return [
    el("h2", "Locks", locks > lock_list.length && quiet(` (the first ${count(lock_list.length)})`)),
    table(lock_list, "No member holds a record.", [
      ...PARTITION_COLUMNS,
      ["Offsets", "number", offsets],
      ["Delivery", "number", (lock) => count(lock.delivery_count)],
      ["Held for", "number", (lock) => duration(lock.age_ms)],
      ["Member id", "wrap", (lock) => el("code.quiet", visible(lock.member_id ?? "(has left)"))],
    ]),
    el("h2", "Settings"),
    table(Object.entries(settings), "Showing the settings needs DescribeConfigs on the group.", [
      ["Setting", "wrap", ([name]) => name],
      ["Value", "wrap", ([, value]) => visible(value) || "–"],
    ]),
  ];
}

export function groupPage(view) {
  const body = el("div");
  view.root.append(el("h1", el("a", { href: "#/groups" }, "Groups"), quiet(" / "), label(view.name)), body);
  return async () => {
    const group = await get("group", { ...view.query, group: view.name });
    const partitions = group.partition_list;
    const kafka = group.is_cursor
      ? {}
      : {
          Members: count(group.members),
          Protocol: group.group_type,
          ...(!isShare(group) && { Assignor: visible(group.protocol) || "–" }),
          Coordinator: nodeBadge(group.coordinator),
        };
    show(
      body,
      tiles({
        State: state(group),
        "Total lag": lagCount(group),
        Behind: behind(group),
        Topics: count(group.topics_total),
        ...kafka,
      }),
      !group.is_cursor && memberTable(group),
      el("h2", "Partitions"),
      table(partitions.rows, "The group has no committed offsets.", [
        ...PARTITION_COLUMNS,
        ...(isShare(group) ? SHARE_COLUMNS : CONSUMER_COLUMNS),
        ["Next offset", "number", (row) => row.next_offset ?? "–"],
        ...lagColumns(partitions.rows),
      ]),
      pager(partitions, view),
      isShare(group) && shareTables(group),
    );
  };
}
