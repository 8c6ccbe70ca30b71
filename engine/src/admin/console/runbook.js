// Shows a problem's runbook, which is a section of a guide that is built into the node.
//
// The page's policy forbids HTML from strings, so this builds elements for the little Markdown that runbooks use.

import { el, href, quiet, show } from "./dom.js";

/** Links to the runbook at `docs/GUIDE.md#SECTION`. */
export function runbookLink(path) {
  const [, guide, section] = /(\w+)\.md#(.*)/.exec(path);
  return el("a", { href: href(`docs/${guide}`, { section }) }, "Runbook");
}

/** Shows the parts of a text that are between backticks as code. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? el("code", part) : part));

const anchor = (section) => /^#* ?(.*)/.exec(section)[1].toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-");

function inline(text, path) {
  return text.split(/(\*\*.+?\*\*|\[[^\]]+\]\([^)]+\))/s).map((part, index) => {
    if (index % 2 === 0) return withCode(part);
    if (part.startsWith("*")) return el("strong", inline(part.slice(2, -2), path));
    const [label, target] = part.slice(1, -1).split("](");
    if (target.startsWith("#")) return el("a", { href: href(path, { section: target.slice(1) }) }, withCode(label));
    return [withCode(label), quiet(` (${target.split("#")[0]})`)];
  });
}

function block(text, path) {
  const each = (tag, parts) => parts.map((part) => el(tag, inline(part, path)));
  if (text.startsWith("#")) return each("h2", [text.replace(/^#+/, "")]);
  if (text.startsWith("- ")) return el("ul", each("li", text.split(/^- /m).slice(1)));
  if (/^\d+\. /.test(text)) return el("ol", { start: parseInt(text) }, each("li", text.split(/^\d+\. /m).slice(1)));
  if (!text.startsWith("|")) return each("p", [text]);
  const [head, , ...rows] = text.split("\n").map((line) => line.split(/(?<!\\)\|/).slice(1, -1));
  return el("table", el("tr", each("th", head)), rows.map((row) => el("tr", each("td", row))));
}

export function runbookPage({ root, path, name, query }) {
  const prose = (text) => text.trim().split("\n\n").map((part) => block(part.trim(), path));
  return async () => {
    if (root.hasChildNodes()) return;
    const guide = await (await fetch(`console/${name}.md`)).text();
    const section = guide.split(/^(?=##+ )/m).find((it) => anchor(it) === query.section) ?? "There is no such runbook.";
    const parts = section.split(/^ *```.*\n/m).map((part, index) => (index % 2 ? el("pre", part) : prose(part)));
    show(root, el("div.card.runbook", parts));
  };
}
