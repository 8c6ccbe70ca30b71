// The message browser. A page is read once; a live tail adds new records at each refresh.

import { button, el, get, messagesHref, notice, pill, quiet, show } from "./dom.js";
import { count, counted, hexDump, jsonTokens, size, spacedHex, time, visible } from "./format.js";
import { topicHeader } from "./topics.js";

/** Maximum number of rows that a live tail keeps. */
const ROWS_MAX = 200;
/** Larger JSON is indented but not coloured, which takes an element per token. */
const COLORED_TOKENS_MAX = 20000;
const ERRORS_SHOWN = 3;

/** A GUID is shortened, so that it leaves room for the record. */
const typePill = ({ type }) => type && pill("neutral", visible(type.split(".").at(-1)), visible(type));
const schemaPill = ({ schema, problem }) =>
  pill(problem ? "warning" : "neutral", `schema ${schema.split("-")[0]}`, problem ?? `Schema ${schema}`);

function preview(field) {
  if (!field) return pill("neutral", "null");
  if (!field.bytes && !field.schema) return pill("neutral", "empty");
  const label = field.schema ? (field.text ? typePill(field) : schemaPill(field)) : field.hex && pill("neutral", "binary");
  const text = [label && [label, " "], "hex" in field ? spacedHex(field.hex) : visible(field.text)];
  return el("bdi", text, field.is_clipped && "…");
}

function content(field) {
  if (!field?.bytes && !field?.text) return preview(field);
  const tokens = !field.hex && !field.is_clipped && jsonTokens(field.text);
  const pre = el("pre");
  if (!tokens) pre.append(field.hex ? hexDump(field.hex) : visible(field.text));
  else if (tokens.length > COLORED_TOKENS_MAX) pre.append(visible(tokens.map(([, text]) => text).join("")));
  else tokens.forEach(([kind, text]) => pre.append(kind ? el(`span.json-${kind}`, visible(text)) : text));
  return [pre, field.is_clipped && quiet(`Only the beginning of ${size(field.bytes)} is shown. `), schemaRemark(field)];
}

function schemaRemark({ schema, text, type, problem }) {
  if (!schema) return null;
  if (text) return quiet(`Decoded ${type ? `as ${visible(type)} ` : ""}with schema ${schema}.`);
  if (problem) return quiet(`Not decoded: ${problem}.`);
  return quiet(`This looks like schema ${schema}. To decode it, start the node with --schema-registry.`);
}

/** Returns why a key or value of these rows is not decoded, or undefined. */
const decodingProblem = (rows) => rows.map(({ key, value }) => key?.problem ?? value?.problem).find(Boolean);

function details(topic, { partition, offset, key, value, headers, header_count }) {
  const omitted = header_count - headers.length;
  const lines = headers.map(([name, value]) => el("div", el("span.json-key", preview(name)), ": ", preview(value)));
  return [
    el("a", { href: messagesHref(topic, { partition, offset, open: 1 }) }, "Link to this record"),
    el("h3", "Key"),
    content(key),
    header_count > 0 && [el("h3", "Headers"), el("pre", lines, omitted > 0 && quiet(`and ${count(omitted)} more`))],
    el("h3", "Value"),
    content(value),
  ];
}

/** Shows or hides the details below a row. Only one row is open, because a record can be large. */
async function toggle(row, topic, { partition, offset }) {
  const wasOpen = row.ariaExpanded === "true";
  const open = row.parentNode.querySelector(".detail");
  if (open) open.previousSibling.ariaExpanded = "false";
  open?.remove();
  if (wasOpen) return;
  const cell = el("td", { colspan: 6 }, quiet("Loading…"));
  row.ariaExpanded = "true";
  row.after(el("tr.detail", cell));
  try {
    show(cell, details(topic, await get("record", { topic, partition, offset })));
  } catch (error) {
    show(cell, notice("critical", "Failed to read the record:", error.message));
  }
}

export function messageRow(topic, message) {
  const open = () => message.is_readable && toggle(row, topic, message);
  const row = el(
    "tr.message",
    { tabindex: 0, onclick: open, onkeydown: ({ key }) => key === "Enter" && open() },
    el("td.quiet", time(message.time_ms)),
    el("td.number", message.partition),
    el("td.number", message.offset),
    el("td.mono", message.is_readable && preview(message.key)),
    el("td.mono", message.is_readable ? preview(message.value) : pill("critical", "the batch cannot be decoded")),
    el("td.number.quiet", size(message.value?.bytes)),
  );
  return row;
}

export function messageTable(rows, empty) {
  const head = el(
    "tr",
    el("th", "Time"),
    el("th.number", "Partition"),
    el("th.number", "Offset"),
    el("th", "Key"),
    el("th", "Value"),
    el("th.number", "Size"),
  );
  return el("div.card.messages", el("table", el("thead", head), rows), empty);
}

export function partitionInput(value) {
  return el("input", {
    size: 8,
    placeholder: "all",
    pattern: "\\d+(-\\d+)?",
    value,
    title: "A partition, or a range such as 100-199",
  });
}

export function timeInput(label, millis) {
  const value = millis && time(millis).slice(0, 19).replace(" ", "T");
  return el("input", { "aria-label": label, type: "datetime-local", step: 1, value });
}

/** Opens a page, or loads it again if it is the current one. */
export function visit(hash) {
  const before = location.hash;
  location.hash = hash;
  if (location.hash === before) dispatchEvent(new Event("hashchange"));
}

function controls({ name, query }) {
  const modes = { newest: "Newest", oldest: "Oldest", offset: "From offset", time: "From time" };
  const current = "time" in query ? "time" : query.offset === "0" ? "oldest" : "offset" in query ? "offset" : "newest";
  const mode = el(
    "select",
    { "aria-label": "Start" },
    Object.entries(modes).map(([value, label]) => el("option", { value, selected: value === current }, label)),
  );
  const partition = partitionInput(query.partition);
  // A number input would round large offsets.
  const offset = el("input", { "aria-label": "Offset", placeholder: "Offset", pattern: "\\d+", value: query.offset });
  const moment = timeInput("Local time", query.time ?? Date.now());
  const showInputs = () =>
    [
      [offset, "offset"],
      [moment, "time"],
    ].forEach(([input, needs]) => {
      input.required = mode.value === needs;
      input.hidden = input.disabled = !input.required;
    });
  mode.addEventListener("change", showInputs);
  showInputs();
  const go = (parameters) => visit(messagesHref(name, { partition: partition.value, ...parameters }));
  const onsubmit = (event) => {
    event.preventDefault();
    go(
      { oldest: { offset: "0" }, offset: { offset: offset.value }, time: { time: Date.parse(moment.value) } }[
        mode.value
      ],
    );
  };
  const isLive = "live" in query;
  return el(
    "form.toolbar",
    { onsubmit },
    el("label", "Partition", partition),
    mode,
    offset,
    moment,
    el("button", "Show"),
    el(
      "button.end",
      { type: "button", "aria-pressed": String(isLive), onclick: () => go({ live: !isLive && 1 }) },
      isLive ? "● Live tail" : "Live tail",
    ),
  );
}

export function readErrors(errors) {
  if (!errors.length) return null;
  const reasons = errors.slice(0, ERRORS_SHOWN).map(([partition, text]) => el("li", `Partition ${partition}: ${text}`));
  return notice("critical", `Failed to read ${counted(errors.length, "partition")}.`, el("ul", reasons));
}

function remarks({ errors, partitions_read, partitions_total }) {
  return [
    readErrors(errors),
    partitions_read < partitions_total &&
      notice(
        "neutral",
        null,
        `Showing ${count(partitions_read)} of ${count(partitions_total)} partitions. `,
        "Enter a partition or a range to see others.",
      ),
  ];
}

export function messagesPage(view) {
  const { name: topic, query } = view;
  const isLive = "live" in query;
  const [notes, rows, footer, empty] = [el("div"), el("tbody"), el("div.pager"), el("div.empty", "Loading…")];
  view.root.append(topicHeader(view), controls(view), notes, messageTable(rows, empty), footer);
  let page,
    undecoded,
    skipped = 0;
  return async () => {
    if (page && !isLive) return;
    const isFirst = !page;
    page = await get(
      "records",
      isLive ? { topic, partition: query.partition, tail: page?.after } : { ...query, topic },
    );
    rows.prepend(...page.rows.map((message) => messageRow(topic, message)));
    // A record that the user has opened stays.
    [...rows.querySelectorAll(".message:not([aria-expanded=true])")].slice(ROWS_MAX).forEach((row) => row.remove());
    empty.hidden = rows.children.length > 0;
    show(empty, isLive ? "Waiting for records…" : "There are no records here.");
    skipped += page.skipped ?? 0;
    if (page.rows.length) undecoded = decodingProblem(page.rows);
    show(
      notes,
      remarks(page),
      undecoded && notice("warning", "Some records are shown in hex:", `${undecoded}.`),
      skipped > 0 &&
        notice("neutral", null, `The topic is too busy to show every record: ${count(skipped)} skipped so far.`),
    );
    const link = (parameters) => messagesHref(topic, { partition: query.partition, ...parameters });
    show(
      footer,
      !isLive && [
        button("Older", page.has_older && link({ before: page.before })),
        button("Newer", page.has_newer && link({ after: page.after })),
      ],
    );
    if (isFirst && "open" in query && page.rows[0]?.offset === query.offset) rows.firstChild.click();
  };
}
