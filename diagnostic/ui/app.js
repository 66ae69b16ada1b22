// Main module: polling, event stream, navigation, and messages while the node does not respond.

import { hooks, isAccepted, Poller, Stream, token } from "./api.js";
import { selectNetwork, readMembers, readNetworks, readNode, readStats } from "./cluster.js";
import { byId, clock, plain, announce, setText, span } from "./dom.js";
import { clearEntry, go, place, readEntry, readPage, readTables } from "./entries.js";
import * as live from "./live.js";
import { hostNames, networkNames } from "./names.js";
import { followSelection, readCluster } from "./overview.js";
import { toHash } from "./route.js";
import { readStatus } from "./status.js";
import { currentTab, showTab } from "./tabs.js";
import { followPeriod, readEvents } from "./timeline.js";

const THEMES = ["auto", "light", "dark"];

/* ---- Polling ---- */

let networks = [];

const pollers = {
  node: new Poller(5000, readNode),
  // The node spends most of a slow request waiting for a silent host, which must not delay the news of the others.
  cluster: new Poller(1000, readCluster, 0.5),
  timeline: new Poller(5000, readEvents),
  names: new Poller(5000, readNames),
  status: new Poller(2000, readStatus),
  stats: new Poller(1000, readStats),
  members: new Poller(1000, async () => {
    const changed = await readMembers();
    for (const [id, state] of changed.slice(0, 3)) announce(`${plain(hostNames.label(id))} is ${state}`);
    if (changed.length > 0) pollers.entry.now();
  }),
  networks: new Poller(1000, async () => {
    networks = await readNetworks(place.network);
    follow();
    await readTables();
  }, 0.5),
  page: new Poller(10_000, readPage),
  entry: new Poller(10_000, readEntry),
};

const all = Object.values(pollers);

/** Returns true if the current tab shows the data of a poller. */
function isNeeded(poller) {
  const tab = ["cluster", "timeline"].find((it) => pollers[it] === poller) ?? "tables";
  return poller === pollers.node || tab === currentTab();
}

byId("timeline-range").addEventListener("change", () => pollers.timeline.now());

let hasNames = false;

async function readNames() {
  await Promise.all([hostNames.read(), networkNames.read()]);
  if (hasNames) return;
  hasNames = true;
  for (const poller of [pollers.members, pollers.networks, pollers.page, pollers.entry]) poller.now();
  // A server without hosts probably lacks the cluster as well. One request settles that, and removes the tab.
  if (!hostNames.isSupported && !byId("tabs").hidden) await readCluster();
}

/** Shows the network, table, page and entry of the address. */
function follow() {
  if (currentTab() !== "tables") return false;
  const { isOther, isOtherPage, isOtherEntry } = go(networks);
  live.select(place.network, place.table);
  selectNetwork(place.network);
  if (isOtherPage) pollers.page.now();
  if (isOtherEntry) pollers.entry.now();
  return isOther;
}

window.addEventListener("hashchange", () => {
  const isOtherTab = showTab();
  followSelection();
  followPeriod();
  if (follow() || place.table === null) pollers.networks.now();
  if (isOtherTab && !isAsked && !document.hidden) start();
});

/* ---- Events ---- */

const pill = byId("stream");
let streamState = ["connecting"];

const stream = new Stream("/v1/watch?snapshot=false", handleEvent, (...state) => {
  streamState = state;
  showStream();
});

function handleEvent(kind, data) {
  if (kind === "synced") {
    // The stream is complete from here on, but data read earlier may be out of date.
    for (const poller of [pollers.page, pollers.entry, pollers.members]) poller.now();
    return;
  }
  live.add(kind, data);
  if (kind === "member") {
    pollers.members.now();
  } else if (data.network === place.network && data.table === place.table) {
    pollers.page.now();
    if (data.key === place.key) pollers.entry.now();
  } else if (data.network === place.network && place.table === null) {
    pollers.networks.now();
  }
}

function showStream() {
  const [state, until] = streamState;
  pill.dataset.state = state;
  const seconds = Math.max(0, Math.ceil((until - Date.now()) / 1000));
  setText(pill, state === "waiting" ? `reconnecting in ${seconds} s` : state);
}

/* ---- Connection loss and missing token ---- */

let lastAnswer = new Date();
let isGone = false;
let isAsked = false;

hooks.answered = () => {
  lastAnswer = new Date();
  if (!isGone) return;
  isGone = false;
  showBanner();
  announce("The agent responds again");
  stream.reconnect();
  for (const poller of all) poller.now();
};

hooks.gone = () => {
  if (!isGone && !document.hidden) {
    isGone = true;
    showBanner();
    announce("The agent does not respond");
  }
};

hooks.unauthorized = () => {
  if (isAsked) return;
  isAsked = true;
  isGone = false;
  showBanner();
  stop();
  clearEntry();
  byId("content").hidden = true;
  byId("ask").hidden = false;
  setText(byId("ask-error"), token.get() === null ? "" : "The agent no longer accepts the token.");
  byId("token").focus();
};

function showBanner() {
  const banner = byId("banner");
  banner.hidden = !isGone;
  document.body.toggleAttribute("data-stale", isGone);
  if (isGone) {
    const age = span((Date.now() - lastAnswer) / 1000);
    setText(banner, `The agent does not respond. This page shows its state at ${clock(lastAnswer)}, ${age} ago. Retrying.`);
  }
}

setInterval(() => {
  showStream();
  if (isGone) showBanner();
}, 500);

/* ---- The token ---- */

byId("ask-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const text = byId("token").value.trim();
  const error = byId("ask-error");
  setText(error, "");
  if (!token.isValid(text)) return setText(error, "A token contains only ASCII characters and no spaces.");
  try {
    if (!(await isAccepted(text))) return setText(error, "The agent rejected this token.");
  } catch {
    return setText(error, "The agent does not respond.");
  }
  token.set(text);
  byId("token").value = "";
  isAsked = false;
  byId("ask").hidden = true;
  byId("content").hidden = false;
  start();
  byId("main").focus();
});

byId("forget").addEventListener("click", () => {
  token.forget();
  location.reload();
});

/* ---- Start and stop ---- */

function start() {
  byId("forget").hidden = token.get() === null;
  for (const poller of all) {
    if (isNeeded(poller)) poller.start();
    else poller.stop();
  }
  if (currentTab() === "tables") stream.start();
  else stream.stop();
}

function stop() {
  for (const poller of all) poller.stop();
  stream.stop();
}

// A hidden page sends no requests and closes its stream, because browsers open at most six connections to a server.
document.addEventListener("visibilitychange", () => {
  if (isAsked) return;
  if (document.hidden) stop();
  else start();
});

/* ---- Keys and theme ---- */

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const isTyping = event.target.closest("input, textarea, select") !== null;
  if (event.key === "/" && !isTyping && currentTab() !== "timeline") {
    const inTables = byId("entries").hidden ? "members-filter" : "search";
    const search = byId(currentTab() === "cluster" ? "cluster-search" : inTables);
    event.preventDefault();
    search.focus();
    search.select();
  } else if (event.key === "Escape" && currentTab() === "tables" && place.key !== null && !isTyping) {
    location.hash = toHash({ ...place, key: null });
  }
});

byId("skip").addEventListener("click", (event) => {
  // The fragment of the address selects what the page shows, so it must not change.
  event.preventDefault();
  byId("main").focus();
});

const themeButton = byId("theme");

function showTheme(theme) {
  if (theme === "auto") delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = theme;
  setText(themeButton, `Theme: ${theme}`);
  themeButton.setAttribute("aria-label", `Theme: ${theme}. Change theme`);
}

themeButton.addEventListener("click", () => {
  const now = document.documentElement.dataset.theme ?? "auto";
  const theme = THEMES[(THEMES.indexOf(now) + 1) % THEMES.length];
  showTheme(theme);
  try {
    localStorage.setItem("networkdb-theme", theme);
  } catch {
    // Without storage, the theme applies only to this page.
  }
});

showTheme(document.documentElement.dataset.theme ?? "auto");
showTab();
followSelection();
followPeriod();
follow();
if (!document.hidden) start();
