// Routes the URL's hash to a page, and refreshes that page while the tab is visible.
//
// A page is a function that takes a view, adds its fixed parts to `view.root`, and returns a function that refreshes
// the rest. Everything that selects what a page shows is in the hash, so that its link can be shared.

import { Rejected, el, get, href, notice, pill, show } from "./dom.js";
import { eventsPage } from "./events.js";
import { groupPage, groupsPage } from "./groups.js";
import { messagesPage } from "./messages.js";
import { health, overviewPage } from "./overview.js";
import { runbookPage } from "./runbook.js";
import { searchPage } from "./search.js";
import { settingsPage, topicPage, topicsPage } from "./topics.js";

const REFRESH_MS = 2000;
/** @type {[RegExp, Function][]} */
const ROUTES = [
  [/^$/, overviewPage],
  [/^topics$/, topicsPage],
  [/^topics\/([^/]+)$/, topicPage],
  [/^topics\/([^/]+)\/messages$/, messagesPage],
  [/^topics\/([^/]+)\/search$/, searchPage],
  [/^topics\/([^/]+)\/settings$/, settingsPage],
  [/^groups$/, groupsPage],
  [/^groups\/([^/]*)$/, groupPage],
  [/^events$/, eventsPage],
  [/^docs\/([a-z]+)$/, runbookPage],
];
const byId = (id) => document.getElementById(id);

let view, timer;

function missingPage({ root }) {
  root.append(el("div.card.empty", "There is no such page. ", el("a", { href: "#/" }, "Go to the overview.")));
  return () => {};
}

function route(path) {
  try {
    const [pattern, page] = ROUTES.find(([pattern]) => pattern.test(path)) ?? [/^/, missingPage];
    return { page, name: decodeURIComponent(pattern.exec(path)[1] ?? "") };
  } catch {
    return { page: missingPage, name: "" };
  }
}

function navigate() {
  const [, path, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash);
  const { page, name } = route(path);
  const opened = { path, name, query: Object.fromEntries(new URLSearchParams(query)), root: el("div") };
  /** Changes the query without rebuilding the page, so that an input keeps its focus. */
  opened.filter = (changes) => {
    if (view !== opened) return;
    opened.query = { ...opened.query, page: null, ...changes };
    history.replaceState(null, "", href(path, opened.query));
    refresh(opened);
  };
  opened.refresh = page(opened);
  view = opened;
  byId("page").replaceChildren(view.root);
  document.title = [name, path.split("/")[0], "Walrus"].filter(Boolean).join(" · ");
  for (const link of document.querySelector("nav").querySelectorAll("a")) {
    link.ariaCurrent = link.hash === href(path.split("/")[0]) ? "page" : null;
  }
  scrollTo(0, 0);
  refresh(view);
}

/** Refreshes a view. Its refreshes never overlap, so a slow response cannot overwrite a newer one. */
async function refresh(shown) {
  clearTimeout(timer);
  shown.isDue = true;
  if (shown.isLoading || document.hidden) return;
  [shown.isLoading, shown.isDue] = [true, false];
  const request = get("cluster");
  const [cluster, page] = await Promise.allSettled([request, shown.refresh(request)]);
  shown.isLoading = false;
  if (shown !== view) return;
  if (cluster.status === "rejected") showFrame(undefined, cluster.reason);
  else showFrame(cluster.value, page.status === "rejected" ? page.reason : undefined);
  timer = setTimeout(refresh, shown.isDue ? 0 : REFRESH_MS, shown);
}

function showFrame(cluster, error) {
  document.body.classList.toggle("stale", Boolean(error));
  show(byId("health"), cluster ? pill(...health(cluster)) : pill("critical", "No connection"));
  if (cluster) {
    show(
      byId("source"),
      `Node ${cluster.node_id} · version ${cluster.version} · feature level ${cluster.feature_level}`,
    );
  }
  show(byId("notices"), error && failure(error, Boolean(cluster)));
}

function failure(error, hasResponded) {
  if (error instanceof Rejected) return notice("critical", "The request failed:", error.message);
  if (hasResponded) return notice("critical", "The page failed to load:", error.message);
  const remedy = `Retrying; other nodes serve the same console. (${error.message})`;
  return notice("critical", "This node does not respond.", remedy);
}

addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => refresh(view));
navigate();
