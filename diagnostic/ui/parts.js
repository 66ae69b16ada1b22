// @ts-check
// Small views that the sections of the cluster tab share.

import { number, span } from "./dom.js";
import { view } from "./patch.js";

/** @import { Container, Endpoint, Host, Item, Network, Service, Tunnel } from "./model.js" */
/** @import { Child, View } from "./patch.js" */
/** @import { Found } from "./search.js" */

/**
 * @typedef {object} Scene Input of every section.
 * @property {Found} found
 * @property {boolean} isSearching
 * @property {Item} [selected]
 * @property {Set<Item | undefined>} related Items that share a container with the selected one.
 * @property {Map<string, number>} expansions Clicks on "Show more", by list.
 */

/** Items that a click on "Show more" adds. */
const EXPANSION = 200;

/** @type {Map<string, "good" | "bad">} */
const TONES = new Map([["up", "good"], ["ready", "good"], ["healthy", "good"], ["down", "bad"], ["unhealthy", "bad"], ["failing", "bad"], ["crashing", "bad"]]);

/**
 * Returns the colour of the state of a host or container. Unknown states get that of a warning.
 * @param {string} state
 */
export const toneOf = (state) => TONES.get(state) ?? "warn";

/** @param {string} state */
export const statePill = (state) => view("span", { class: "pill", "data-state": toneOf(state) }, state);

/**
 * @param {number} amount
 * @param {string} noun
 */
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;

/**
 * Returns the attributes of an element that selects an item.
 * @param {Scene} scene
 * @param {Item} item
 */
export const linkTo = (scene, item) => ({ key: item.href, href: item.href, "aria-current": item === scene.selected && "true" });

/**
 * Describes the name of an item as a link.
 * @param {Scene} scene
 * @param {Item} item
 */
export const link = (scene, item) => view("a", { ...linkTo(scene, item), class: "item", title: item.name }, item.name);

/**
 * Describes the name of a network as a link in its colour.
 * @param {Scene} scene
 * @param {Network} network
 */
export const networkTag = (scene, network) =>
  view("a", { ...linkTo(scene, network), class: "tag", "data-colour": network.colour, title: network.name }, network.name);

/**
 * Separates views by commas, and replaces those over the limit by their number.
 * @template T
 * @param {T[]} items
 * @param {number} limit
 * @param {(item: T) => View} describe
 * @returns {Child[]}
 */
export const enumerate = (items, limit, describe) => [
  ...items.slice(0, limit).flatMap((item, index) => [index > 0 && ", ", describe(item)]),
  items.length > limit && ` and ${number(items.length - limit)} more`,
];

/**
 * Describes the start of a list, and a button that extends it.
 * @template T
 * @param {Scene} scene
 * @param {{ name: string, class: string, limit: number }} list
 * @param {T[]} items
 * @param {(item: T) => View} describe
 * @returns {Child[]}
 */
export function limitedList(scene, list, items, describe) {
  const limit = list.limit + EXPANSION * (scene.expansions.get(list.name) ?? 0);
  const rest = items.length - limit;
  const label = rest > EXPANSION ? `Show ${EXPANSION} more of ${number(rest)}` : `Show ${rest} more`;
  return [
    items.length > 0 && view("ul", { key: list.name, class: list.class }, items.slice(0, limit).map(describe)),
    rest > 0 && view("button", { key: list.name, type: "button", class: "expand", "data-expand": list.name }, label),
  ];
}

/**
 * Returns the health that needs attention most, if the container has any.
 * @param {Container} container
 */
export function healthOf(container) {
  const states = container.endpoints.flatMap((it) => it.json.health ?? []);
  return states.find((it) => toneOf(it) === "bad") ?? states.find((it) => toneOf(it) === "warn") ?? states[0];
}

/**
 * Selects the items that fit into a short list, in their order. Exact matches and unwell containers have priority.
 * @template {Container | Endpoint} T
 * @param {Scene} scene
 * @param {T[]} items
 * @param {number} limit
 */
export function excerpt(scene, items, limit) {
  if (items.length <= limit) return items;
  /** @param {Container | Endpoint} item */
  const rank = (item) => {
    const container = "container" in item ? item.container : item;
    if (container === scene.selected || scene.found.exact.has(container)) return 0;
    return toneOf(healthOf(container) ?? "ready") === "good" ? 2 : 1;
  };
  const ranked = items.map((item) => ({ item, rank: rank(item) })).sort((a, b) => a.rank - b.rank);
  const chosen = new Set(ranked.slice(0, limit).map((it) => it.item));
  return items.filter((item) => chosen.has(item));
}

/**
 * Describes a row of a table of members: container, host or network, addresses and health.
 * @param {Scene} scene
 * @param {Endpoint} endpoint
 * @param {View} place
 * @param {string | undefined} health
 */
export const memberRow = (scene, { container, network, json }, place, health = json.health) =>
  view("li", { key: `${container.href} ${network.href}`, "data-related": scene.related.has(container) },
    link(scene, container),
    place,
    view("span", { class: "address" }, json.addresses.join(" ")),
    health !== undefined && statePill(health));

/**
 * Returns the health of a container in a service, or in a network.
 * @param {Item} item
 * @param {Endpoint} endpoint
 */
export const healthIn = ({ kind, name }, { json }) => (kind === "service" ? json.services?.find((it) => it.name === name)?.health : json.health);

/**
 * Describes the number of containers that get the requests of a service.
 * @param {Service} service
 */
export function readiness(service) {
  const { endpoints, network, stopped, lost, unattended } = service;
  const existing = endpoints.length + stopped;
  const ready = endpoints.filter((it) => healthIn(service, it) === "ready");
  const cut = ready.filter((it) => it.container.host.tunnels.some((tunnel) => tunnel.networks.includes(network))).length;
  const text = [
    existing + lost + unattended === 0 && "no containers",
    existing > 0 && `${number(ready.length)} of ${number(existing)} ready`,
    stopped > 0 && `${number(stopped)} stopped`,
    unattended > 0 && `${number(unattended)} last seen on a host whose agent is down`,
    cut > 0 && `${number(cut)} behind a broken tunnel`,
    lost > 0 && `${number(lost)} on a host whose agent does not answer`,
  ].filter(Boolean).join(", ");
  const isWell = ready.length > 0 && ready.length === existing && cut + lost + unattended === 0;
  return view("span", { class: "pill", "data-state": isWell ? "good" : "warn" }, text);
}

/**
 * Returns the state of a host, with the time for which it has been down.
 * @param {Host} host
 */
export const stateOf = ({ json }) =>
  view("span", { class: "pill", "data-state": json.drained ? "warn" : toneOf(json.state) },
    json.state, json.down_seconds !== undefined && ` for ${span(json.down_seconds)}`, json.drained === true && ", drained");

/**
 * Returns why a host does not answer. The error of a refused connection has a plain meaning.
 * @param {Host} host
 */
export function reasonOf({ json: { state, reason, is_forwarding: isForwarding } }) {
  if (isForwarding) return "Its agent is down, but its containers still answer.";
  return state === "down" && reason?.includes("Connection refused") ? "The host answers, but its agent does not." : reason;
}

/**
 * Lists the containers that a host which does not answer has last had, if that is known.
 * @param {Host} host
 * @param {number} limit
 */
export function lastRan({ json }, limit) {
  if (json.last_containers === undefined) return undefined;
  const names = [...new Set(json.last_containers.map((it) => it.name))];
  const more = names.length > limit || json.last_containers_omitted !== undefined ? " and more" : "";
  return `${names.slice(0, limit).join(", ") || "no containers"}${more}`;
}

/**
 * Describes a broken tunnel by its hosts, state and networks.
 * @param {Scene} scene
 * @param {Tunnel} tunnel
 */
export const tunnelLabel = (scene, tunnel) =>
  view("span", { class: "tunnel" },
    view("span", { "aria-hidden": "true" }, "✕ "),
    link(scene, tunnel.from), tunnel.isMutual ? " ↔ " : " → ", link(scene, tunnel.to),
    ` ${tunnel.state === "mtu-mismatch" ? "MTU mismatch" : tunnel.state} in `,
    enumerate(tunnel.networks, 2, (it) => link(scene, it)));

/**
 * Describes an empty section, with the command that fills it.
 * @param {string} text
 * @param {string} [command]
 */
export const emptyNote = (text, command) => view("p", { class: "empty" }, text, command !== undefined && view("code", { class: "command" }, command));

/**
 * Returns the name of a network for an example command. A name that a shell could interpret is replaced.
 * @param {Network[]} networks
 */
export const exampleNetwork = (networks) => networks.find((it) => /^\w[\w.-]*$/.test(it.name))?.name ?? "NETWORK";

/**
 * Describes the heading of a section.
 * @param {string} title
 * @param {number} shown
 * @param {number} total
 */
export const heading = (title, shown, total) =>
  view("div", { class: "bar" }, view("h2", {}, title), view("span", { class: "count" }, shown === total ? number(total) : `${number(shown)} of ${number(total)}`));
