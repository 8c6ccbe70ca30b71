// The parts that the pages share. Text from the cluster is untrusted, and enters the page only as text nodes.

import { count } from "./format.js";

const COLORS = 8;
const REQUEST_TIMEOUT_MS = 15000;
const SEARCH_DELAY_MS = 200;
const isSet = (value) => value != null && value !== false;

/** Creates an element from `tag.class.class`, optional attributes, and children. */
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes).filter(([, value]) => isSet(value))) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter(isSet));
  return element;
}

/** Replaces those children of `parent` that differ, so that a refresh keeps selection, focus and scroll position. */
export function show(parent, ...children) {
  const [old, fresh] = [[...parent.childNodes], [...el("div", children).childNodes]];
  fresh.forEach((child, index) => {
    const current = old[index];
    if (!current) parent.append(child);
    else if (!current.cloneNode().isEqualNode(child.cloneNode())) current.replaceWith(child);
    else if (!current.isEqualNode(child)) show(current, [...child.childNodes]);
  });
  old.slice(fresh.length).forEach((child) => child.remove());
}

function queryString(parameters) {
  const set = Object.entries(parameters).filter(([, value]) => isSet(value) && value !== "");
  return set.length ? "?" + new URLSearchParams(set) : "";
}

export const href = (path, parameters = {}) => `#/${path}${queryString(parameters)}`;
export const topicLink = (topic, text = topic) => el("a", { href: href(`topics/${encodeURIComponent(topic)}`) }, text);
export const messagesHref = (topic, parameters) => href(`topics/${encodeURIComponent(topic)}/messages`, parameters);

/** The node responded, but rejected the request. */
export class Rejected extends Error {}

export async function get(route, parameters = {}) {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(`api/${route}${queryString(parameters)}`, { signal });
  if (!response.ok) throw new Rejected(await response.text());
  return response.json();
}

export const color = (node) => `c${(node - 1) % COLORS}`;
export const nodeBadge = (node) => el(`span.node.${color(node)}`, { title: `Node ${node}` }, node);
export const pill = (severity, text, title) => el(`span.pill.${severity}`, { title }, text);
export const quiet = (...text) => el("span.quiet", text);
export const notice = (severity, title, ...text) => el(`div.notice.${severity}`, title && el("b", title), text);

export function tiles(values) {
  const tile = ([label, value]) => el("div.card.tile", el("span", label), el("b", value));
  return el("div.tiles", Object.entries(values).map(tile));
}

export function meter(share, severity = "") {
  const bar = el("i");
  bar.style.width = `${Math.ceil(100 * share) || 0}%`;
  return el(`span.meter.${severity}`, bar);
}

/** Creates a table. Each column is its title, its classes, and a function that returns the content for a row. */
export function table(rows, empty, columns) {
  if (!rows.length) return el("div.card.empty", empty);
  const head = el(
    "tr",
    columns.map(([title, classes]) => el(`th.${classes}`, title)),
  );
  const body = rows.map((row) =>
    el(
      "tr",
      columns.map(([, classes, content]) => el(`td.${classes}`, content(row))),
    ),
  );
  return el("div.card", el("table", el("thead", head), el("tbody", body)));
}

/** Creates a link that looks like a button, and is disabled without a target. */
export const button = (text, target) => (target ? el("a.button", { href: target }, text) : el("span.button", text));

export function pager({ page, page_rows, total }, view) {
  const [first, end] = [page * page_rows, Math.min(total, (page + 1) * page_rows)];
  const to = (page) => href(view.path, { ...view.query, page: page || null });
  const last = Math.ceil(total / page_rows) - 1;
  return (
    last > 0 &&
    el(
      "div.pager",
      quiet(`${count(first + 1)}–${count(end)} of ${count(total)}`),
      button("First", page > 0 && to(0)),
      button("Previous", page > 0 && to(page - 1)),
      button("Next", page < last && to(page + 1)),
      button("Last", page < last && to(last)),
    )
  );
}

export function searchBox(view, label) {
  let timer;
  const oninput = ({ target }) => {
    clearTimeout(timer);
    timer = setTimeout(() => view.filter({ search: target.value }), SEARCH_DELAY_MS);
  };
  return el("input", { type: "search", placeholder: label, "aria-label": label, value: view.query.search, oninput });
}

export function checkbox(view, name, label) {
  const onchange = ({ target }) => view.filter({ [name]: target.checked && 1 });
  return el("label", el("input", { type: "checkbox", checked: name in view.query, onchange }), label);
}
