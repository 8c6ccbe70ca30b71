// Searches a topic's records. Each request scans a little and returns a cursor, and this page asks for the next step.

import { el, get, href, notice, quiet, show } from "./dom.js";
import { count, counted, size } from "./format.js";
import { messageRow, messageTable, partitionInput, readErrors, timeInput, visit } from "./messages.js";
import { topicHeader } from "./topics.js";

/** A search pauses after this time or this many matches, until the user continues it. */
const RUN_MS = 10000;
const RUN_ROWS = 50;

function controls({ path, query }) {
  const key = el("input", { name: "key", size: 12, maxlength: 500, placeholder: "any", value: query.key });
  const text = el("input", { name: "text", size: 16, maxlength: 500, placeholder: "any text", value: query.text });
  const partition = partitionInput(query.partition);
  const since = timeInput("From", query.since);
  const until = timeInput("Until", query.until);
  const millis = ({ value }) => value && Math.max(0, Date.parse(value));
  const onsubmit = (event) => {
    event.preventDefault();
    const times = { since: millis(since), until: millis(until) };
    visit(href(path, { key: key.value, text: text.value, partition: partition.value, ...times }));
  };
  return el(
    "form",
    { onsubmit },
    el("div.toolbar", el("label", "Key is", key), el("label.grow", "Contains", text), el("button", "Search")),
    el("div.toolbar", el("label", "Partition", partition), el("label", "From", since), el("label", "Until", until)),
  );
}

export function searchPage(view) {
  const { name: topic, query, root } = view;
  root.append(topicHeader(view), controls(view));
  if (!Object.keys(query).length) {
    const hint = "Enter a whole key, or a text to find in keys, values and headers. Upper and lower case differ.";
    root.append(el("div.card.empty", hint));
    return () => {};
  }
  const [notes, progress, rows, empty] = [el("div"), el("span", { role: "status" }), el("tbody"), el("div.empty")];
  const toggle = el("button.resume", { onclick: () => (state.isRunning ? (state.pausesAt = 0) : run()) });
  root.append(notes, el("div.toolbar", progress, toggle), messageTable(rows, empty));
  const state = { step: null, matches: 0, bytes: 0, errors: new Map(), failure: null, isRunning: false, pausesAt: 0 };
  const undecoded = { records: 0, problem: null };
  const isDone = () => state.step?.cursor === null;

  function render() {
    const { step, matches, bytes, errors, failure, isRunning } = state;
    const isComplete = !errors.size && !undecoded.records;
    const outcome = isComplete ? "Finished" : "Incomplete";
    const bytesOnly = `Searched only the bytes of ${counted(undecoded.records, "record")}:`;
    show(
      notes,
      readErrors([...errors]),
      undecoded.records > 0 && notice("warning", bytesOnly, `${undecoded.problem}.`),
      failure && notice("critical", "The search failed:", failure.message),
    );
    show(
      progress,
      el("b", isDone() ? outcome : isRunning ? "Searching" : "Paused", `: ${counted(matches, "record")} found. `),
      step && [
        quiet(`Scanned ${size(bytes)}; ${count(step.partitions_done)} of `),
        quiet(`${counted(step.partitions_total, "partition")} done.`),
      ],
    );
    show(toggle, isRunning ? "Pause" : "Continue");
    toggle.hidden = isDone();
    show(empty, isDone() && isComplete ? "No record matches." : "No match so far.");
    empty.hidden = matches > 0;
  }

  async function run() {
    const enough = state.matches + RUN_ROWS;
    Object.assign(state, { isRunning: true, failure: null, pausesAt: performance.now() + RUN_MS });
    try {
      while (root.isConnected && !isDone() && state.matches < enough && performance.now() < state.pausesAt) {
        render();
        state.step = await get("search", { ...query, topic, cursor: state.step?.cursor });
        rows.append(...state.step.rows.map((message) => messageRow(topic, message)));
        state.step.errors.forEach(([partition, text]) => state.errors.set(partition, text));
        undecoded.records += state.step.undecoded?.records ?? 0;
        undecoded.problem ??= state.step.undecoded?.problem;
        state.matches += state.step.rows.length;
        state.bytes += state.step.scanned_bytes;
      }
    } catch (error) {
      state.failure = error;
    }
    state.isRunning = false;
    render();
  }

  let firstRun;
  return () => void (firstRun ??= run());
}
