// @ts-check
// The events tab: loads `/v1/events`, and shows one line for each host with its outages and findings, and the list below.

import { get, Refused } from "./api.js";
import { byId, clock } from "./dom.js";
import { count } from "./parts.js";
import { patch, view } from "./patch.js";

/**
 * @typedef {{ time_ms: number, kind: string, subject: string, node?: string, host?: string, text: string, earliest_ms?: number,
 *   began_ms?: number, removed_host?: string, repeats?: { count: number, last_ms: number }, spans_ms?: [number, number][],
 *   witnesses: number }} EventJson
 * @typedef {{ node: string, name: string, state: string, reason?: string }} SourceJson
 * @typedef {{ now_ms: number, hosts: SourceJson[], events: EventJson[], ongoing: EventJson[] }} EventsJson
 * @typedef {{ from: number, to: number, event: EventJson, isOpen?: boolean }} Bar
 * @typedef {{ name: string, isFormer: boolean, bars: Bar[] }} Line
 */

/** Lines, bars of one line, and events that the page shows at first. They keep its size limited. */
const LINES_SHOWN = 20;
const BARS_MAX = 40;
const EVENTS_SHOWN = 100;
const WARNINGS_SHOWN = 3;

/** Narrowest bar, in percent of the line. An outage of seconds must be visible within a month. */
const WIDTH_MIN = 0.8;

/** @type {Map<string, string>} */
const TONES = new Map([["host-down", "bad"], ["service-unready", "bad"], ["host-containers", "bad"], ["finding-began", "warn"],
  ["host-returned", "good"], ["service-ready", "good"], ["finding-ended", "good"]]);

/** A time that is further from now has its year. A wrong clock can date events years ahead. */
const HALF_YEAR_MS = 180 * 86_400_000;

const DAY = new Intl.DateTimeFormat("en", { month: "short", day: "numeric" });

const element = /** @type {(id: string) => HTMLElement} */ (byId);
const range = /** @type {HTMLSelectElement} */ (element("timeline-range"));

/** @type {EventsJson | undefined} */
let answer;
/** Length of the period that the answer covers. */
let periodMs = 0;
/** Start of that period, as it was requested. */
let sinceMs = 0;
/** Milliseconds by which the node's clock is ahead of the browser's. */
let aheadMs = 0;
const shown = { lines: LINES_SHOWN, events: EVENTS_SHOWN };
/**
 * The name of the host whose bars are listed in words. A phone shows no tooltips.
 * @type {string | undefined}
 */
let opened;

/** Takes the period from the address, where it outlasts a reload. */
export function followPeriod() {
  const hours = /^#\/events\/(\d+)h$/.exec(location.hash)?.[1];
  if ([...range.options].some((it) => it.value === hours)) range.value = hours ?? "";
}

/** Loads the events of the selected period. After an error of the node, the last answer stays. */
export async function readEvents() {
  const wanted = Number(range.value) * 3_600_000;
  const error = element("timeline-error");
  try {
    const since = Math.max(0, Date.now() + aheadMs - wanted);
    const json = /** @type {EventsJson} */ (await get(`/v1/events?since_ms=${since}`));
    const isClockWrong = Math.abs(json.now_ms - Date.now() - aheadMs) > 60_000;
    aheadMs = json.now_ms - Date.now();
    if (isClockWrong && answer === undefined) {
      answer = json;
      return readEvents();
    }
    answer = json;
    periodMs = wanted;
    sinceMs = since;
    error.hidden = true;
  } catch (failure) {
    if (!(failure instanceof Refused) || failure.status === 401) throw failure;
    error.hidden = false;
    patch(error, `The agent returned an error: ${failure.message}`);
  }
  render();
}

function render() {
  if (answer === undefined) return;
  const { now_ms: end, events, hosts } = answer;
  // What has begun before the period and still lasts is the oldest part of the story.
  const story = [...answer.ongoing.filter((it) => it.time_ms < sinceMs), ...events];
  const lines = buildLines(answer);
  const incomplete = hosts.filter((it) => it.reason !== undefined);
  patch(element("timeline-lines"),
    view("ul", { class: "lines" }, lines.slice(0, shown.lines).map((it) => lineRow(it, end - periodMs))),
    view("p", { class: "axis note" }, [end - periodMs, end - periodMs / 2].map((it) => view("span", {}, stamp(it).slice(0, -3))), view("span", {}, "now")),
    more("lines", lines.length, "host"),
    incomplete.slice(0, WARNINGS_SHOWN).map((it) => view("p", { class: "missing note" }, view("bdi", {}, it.name), ` ${warning(it)}`)),
    incomplete.length > WARNINGS_SHOWN && view("p", { class: "missing note" }, `Events of ${count(incomplete.length - WARNINGS_SHOWN, "more host")} can be missing.`));
  patch(element("timeline-count"), count(events.length, "event"));
  patch(element("timeline-list"),
    view("ol", { class: "story", "aria-label": "Events, latest first" }, story.slice(-shown.events).reverse().map((it) => eventRow(it, sinceMs))),
    story.length === 0 && view("p", { class: "empty" }, "Nothing has happened in this period."),
    more("events", story.length, "event"));
}

/**
 * Returns a line for each host, also for those that are no longer in the cluster. If not all fit, those with bars come first.
 * @param {EventsJson} json
 */
function buildLines({ hosts, events, ongoing, now_ms: now }) {
  /** @type {Map<string, Line>} */
  const lines = new Map(hosts.map((it) => [it.node, { name: it.name, isFormer: false, bars: [] }]));
  /** @type {Map<string, Bar>} The bars that have not ended, by subject. */
  const open = new Map();
  /** @type {(id: string, name?: string) => Line} */
  const lineOf = (id, name = "") => lines.get(id) ?? /** @type {Line} */ (lines.set(id, { name, isFormer: true, bars: [] }).get(id));
  /** @type {(event: EventJson, from: number, to: number, line?: Line) => Bar} */
  const add = (event, from, to, line = lineOf(event.node ?? "", event.host)) => {
    const bar = { from, to, event };
    line.bars.push(bar);
    return bar;
  };
  for (const event of events) {
    const { kind, subject, time_ms: time, began_ms: began } = event;
    const last = open.get(subject);
    if (kind === "host-down" || kind === "finding-began") {
      for (const [from, to] of event.spans_ms ?? []) add(event, from, to);
      // Only an end or `ongoing` says how long it has lasted. A further host that reports a finding does not begin it again.
      if (event.spans_ms !== undefined) open.delete(subject);
      else if (kind === "host-down" || last === undefined) open.set(subject, add(event, time, time));
    } else if (kind === "host-containers") {
      // The outage goes on with other words.
      if (last !== undefined) last.to = time;
      else if (began !== undefined) add({ ...event, text: "was down" }, began, time);
      open.set(subject, add(event, time, time));
    } else if (["host-returned", "host-removed", "host-left", "finding-ended"].includes(kind)) {
      open.delete(subject);
      if (last !== undefined) last.to = time;
      // The host of a removal can be the one that ran the command.
      else if (began !== undefined && kind === "host-removed") add(event, began, time, lineOf(subject, event.removed_host));
      else if (began !== undefined) add(event, began, time);
    }
  }
  for (const event of ongoing.filter((it) => it.node !== undefined)) {
    Object.assign(open.get(event.subject) ?? add(event, event.time_ms, now), { to: now, isOpen: true });
  }
  const all = [...lines.values()];
  return all.length > LINES_SHOWN ? all.sort((a, b) => Math.sign(b.bars.length) - Math.sign(a.bars.length)) : all;
}

/** @param {Bar} bar */
const isOutage = (bar) => bar.event.kind.startsWith("host-");

/**
 * @param {Line} line
 * @param {number} start
 */
function lineRow({ name, isFormer, bars }, start) {
  const outages = bars.filter(isOutage);
  const findings = bars.filter((it) => !isOutage(it));
  const percent = (/** @type {number} */ time) => Math.min(100, Math.max(0, (time - start) / periodMs * 100));
  const rectangles = [...outages.slice(-BARS_MAX), ...findings.slice(-BARS_MAX)].map((bar) => {
    const x = Math.min(percent(bar.from), 100 - WIDTH_MIN);
    const width = Math.max(WIDTH_MIN, percent(bar.to) - x);
    // Findings are thinner, so that colour is not the only difference.
    const shape = isOutage(bar) ? { class: "outage", y: 0, height: 18 } : { class: "finding", y: 5, height: 8 };
    return view("rect", { ...shape, x: `${x.toFixed(2)}%`, width: `${width.toFixed(2)}%`, rx: 2 },
      view("title", {}, describe(bar)));
  });
  return view("li", {},
    view("button", { type: "button", class: "who", "data-line": name, "aria-expanded": String(name === opened), disabled: bars.length === 0 },
      view("bdi", { title: name }, name), isFormer && view("span", { class: "note" }, " (former)")),
    view("svg", { role: "img", "aria-label": `${count(outages.length, "outage")}, ${count(findings.length, "finding")}` }, rectangles),
    name === opened && view("div", { class: "periods note" }, bars.slice(-BARS_MAX).map((it) => view("p", {}, view("bdi", {}, describe(it))))));
}

/** @param {Bar} bar */
const describe = ({ from, to, event, isOpen }) => `${stamp(from)} to ${isOpen ? "now" : stamp(to)}: ${event.text}`;

/**
 * @param {EventJson} event
 * @param {number} start
 */
function eventRow({ time_ms: time, kind, host, text, earliest_ms: earliest, repeats, witnesses }, start) {
  const notes = [
    time < start && "before this period, and still so",
    kind.startsWith("finding-") && witnesses > 1 && `on ${witnesses} hosts`,
    repeats !== undefined && `${repeats.count} times until ${stamp(repeats.last_ms)}`,
    earliest !== undefined && `at some time since ${stamp(earliest)}`,
  ].filter(Boolean);
  return view("li", { key: `${time} ${kind}`, "data-tone": TONES.get(kind) },
    view("time", {}, stamp(time)),
    view("bdi", { class: "who", title: host }, host ?? ""),
    view("p", {}, view("bdi", {}, text), notes.length > 0 && view("span", { class: "note" }, ` (${notes.join("; ")})`)));
}

/** @param {SourceJson} host */
function warning({ state, reason }) {
  return state === "up" ? `may have lost events: ${reason}` : `is ${state}, so events that only it has seen are missing.`;
}

/**
 * @param {"lines" | "events"} list
 * @param {number} total
 * @param {string} noun
 */
const more = (list, total, noun) =>
  total > shown[list] && view("button", { type: "button", class: "expand", "data-list": list }, `Show more (${count(total - shown[list], noun)})`);

/** @param {number} time */
function stamp(time) {
  const date = new Date(time);
  const isFar = Math.abs(time - Date.now() - aheadMs) > HALF_YEAR_MS;
  return `${DAY.format(date)}${isFar ? ` ${date.getFullYear()}` : ""} ${clock(date)}`;
}

element("timeline-view").addEventListener("click", ({ target }) => {
  if (!(target instanceof Element)) return;
  const list = target.getAttribute("data-list");
  const name = target.closest(".lines li")?.querySelector("[data-line]")?.getAttribute("data-line") ?? undefined;
  if (list === "lines" || list === "events") shown[list] += EVENTS_SHOWN;
  else if (name !== undefined && target.closest(".periods") === null) opened = name === opened ? undefined : name;
  else return;
  render();
});

range.addEventListener("change", () => {
  history.replaceState(null, "", `#/events/${range.value}h`);
  element("timeline-tab").setAttribute("href", location.hash);
});
