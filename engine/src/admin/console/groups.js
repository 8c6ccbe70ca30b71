// The list of consumer groups, and one group's members and lag.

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
import { count, ranges, visible } from "./format.js";

const label = (name) => visible(name) || "(empty name)";

function state({ is_cursor, state }) {
  if (is_cursor) return pill("neutral", "cursor", "A GET group of the text protocol");
  return pill({ Stable: "good", Empty: "neutral" }[state] ?? "warning", state);
}

function lagColumn(rows) {
  const most = Math.max(...rows.map((row) => row.lag));
  return ["Lag", "number", (row) => [count(row.lag), meter(row.lag / most)]];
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
    table(rows, "No consumer groups were found.", [
      ["Group", "wrap", link],
      ["State", "", state],
      ["Topics", "wrap", topics],
      ["Members", "number", (group) => (group.is_cursor ? "–" : count(group.members))],
      lagColumn(rows),
    ]),
  ];
}

export function groupsPage(view) {
  const list = el("div");
  view.root.append(
    el("h1", "Consumer groups"),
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
          Assignor: visible(group.protocol) || "–",
          Coordinator: nodeBadge(group.coordinator),
        };
    const committed = ({ topic, index, committed }) =>
      committed == null
        ? "–"
        : el("a", { href: messagesHref(topic, { partition: index, offset: committed }) }, committed);
    show(
      body,
      tiles({ State: state(group), "Total lag": count(group.lag), Topics: count(group.topics_total), ...kafka }),
      !group.is_cursor && memberTable(group),
      el("h2", "Partitions"),
      table(partitions.rows, "The group has no committed offsets.", [
        ["Topic", "wrap", (row) => topicLink(row.topic)],
        ["Partition", "number", (row) => row.index],
        ["Client", "wrap", (row) => el("span", { title: row.member_id }, visible(row.client_id ?? "–"))],
        ["Committed offset", "number", committed],
        ["Next offset", "number", (row) => row.next_offset ?? "–"],
        lagColumn(partitions.rows),
      ]),
      pager(partitions, view),
    );
  };
}
