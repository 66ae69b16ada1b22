// List of live events. Its length is limited: the oldest events are dropped.

import { byId, clock, h, number, plain, setText } from "./dom.js";
import { hostNames, networkNames } from "./names.js";
import { toHash } from "./route.js";
import { preview } from "./value.js";

const ROWS_MAX = 200;

/** The reasons of a removal, other than a delete. */
const REASONS = new Map([
  ["expired", "expired"],
  ["owner-failed", "hidden while its owner is down"],
  ["owner-left", "its owner has left"],
  ["detached", "this host has detached"],
]);

/** Events that are not drawn yet, latest last. */
let waiting = [];
let total = 0;
let isDue = false;
let isPaused = false;
let place = { network: null, table: null };

const list = byId("events-list");
const only = byId("events-only");
const pause = byId("events-pause");

const isHere = (event) => event.network === place.network && event.table === place.table;

/** Adds an event of the stream. */
export function add(kind, data) {
  const event = { kind, at: new Date(), ...data };
  if (only.checked && !isHere(event)) return;
  total += 1;
  waiting.push(event);
  if (waiting.length > ROWS_MAX) waiting.shift();
  if (!isDue && !isPaused) {
    isDue = true;
    requestAnimationFrame(draw);
  }
  if (isPaused) setText(pause, `Resume (${waiting.length === ROWS_MAX ? `${ROWS_MAX}+` : waiting.length})`);
}

/** Sets the selected table. */
export function select(network, table) {
  place = { network, table };
}

function draw() {
  isDue = false;
  if (isPaused || waiting.length === 0) return;
  const rows = waiting.map(row).reverse();
  waiting = [];
  list.prepend(...rows);
  while (list.childElementCount > ROWS_MAX) list.lastElementChild.remove();
  setText(byId("events-count"), number(total));
  byId("events-empty").hidden = true;
}

function row(event) {
  const item = h("li", { "data-kind": event.kind === "member" ? event.state : event.kind });
  item.append(h("time", {}, clock(event.at, true)), h("b", {}, event.kind));
  if (event.kind === "member") {
    item.append(h("span", { class: "key" }, plain(hostNames.label(event.node))), `is ${event.state}${event.addr ? ` at ${event.addr}` : ""}`);
  } else if (event.kind === "resync") {
    item.append("events were missed; reloading");
  } else {
    const { network, table, key } = event;
    const name = plain(`${network} / ${table} / ${key}`);
    const link = h("a", { class: "key", href: toHash({ network, table, key }), title: name }, plain(key));
    item.append(link, h("span", { class: "of" }, describe(event)));
  }
  return item;
}

function describe(event) {
  const of = plain(`${networkNames.label(event.network)} / ${event.table}`);
  if (event.kind === "lost") return `${of}: replaced or deleted by ${plain(hostNames.label(event.by))}`;
  if (event.value === undefined) return REASONS.has(event.reason) ? `${of}: ${REASONS.get(event.reason)}` : of;
  return `${of}: ${plain(preview(event.table, event.value))}`;
}

function clear() {
  waiting = [];
  total = 0;
  list.replaceChildren();
  setText(byId("events-count"), "");
  byId("events-empty").hidden = false;
}

pause.addEventListener("click", () => {
  isPaused = !isPaused;
  pause.setAttribute("aria-pressed", String(isPaused));
  setText(pause, isPaused ? "Resume" : "Pause");
  draw();
});
byId("events-clear").addEventListener("click", clear);
