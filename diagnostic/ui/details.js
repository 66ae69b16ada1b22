// @ts-check
// The panel with all facts about the selected host, network, service or container.

import { number } from "./dom.js";
import { endpointsOf } from "./model.js";
import { emptyNote, enumerate, healthIn, lastRan, limitedList, link, memberRow, networkTag, readiness, reasonOf, stateOf, statePill, tunnelLabel } from "./parts.js";
import { view } from "./patch.js";
import { toHash } from "./route.js";
import { findingRow } from "./verdict.js";

/** @import { Container, Host, Item, Network, Service } from "./model.js" */
/** @import { Scene } from "./parts.js" */
/** @import { Child, View } from "./patch.js" */

const ROWS_SHOWN = 50;

/** Prefix of the names of this panel's lists. */
export const DETAILS_LIST = "details ";

/**
 * Describes the panel.
 * @param {Scene} scene
 */
export function details(scene) {
  const item = scene.selected;
  const title = item === undefined ? ["Not found"] : [view("span", { class: "kind" }, item.kind), " ", view("bdi", {}, item.name)];
  return [
    view("div", { class: "bar" }, view("h2", { id: "details-title" }, title), view("a", { class: "close", href: "#/" }, "Close")),
    item === undefined ? emptyNote("It was removed, or its host does not answer.") : view("div", { key: item.href, class: "body" }, body(scene, item)),
  ];
}

/**
 * @param {Scene} scene
 * @param {Item} item
 * @returns {Child[]}
 */
function body(scene, item) {
  switch (item.kind) {
    case "host": return hostBody(scene, item);
    case "network": return networkBody(scene, item);
    case "service": return serviceBody(scene, item);
    case "container": return containerBody(scene, item);
  }
}

/**
 * @param {Scene} scene
 * @param {Host} host
 */
function hostBody(scene, host) {
  const { address, version, path, relay, round_trip_ms: roundTrip, wireguard, node } = host.json;
  return [
    facts({
      State: stateOf(host),
      Reason: reasonOf(host),
      "Last ran": lastRan(host, Infinity),
      Address: address,
      Path: relay === undefined ? path : `via ${relay}`,
      "Round trip": roundTrip !== undefined && `${roundTrip.toFixed(roundTrip < 10 ? 1 : 0)} ms`,
      Version: version,
      WireGuard: wireguard,
      Node: view("code", {}, node),
    }),
    ...section(scene, "Broken tunnels", "tunnels", host.tunnels, (it) => view("li", { key: it.key }, tunnelLabel(scene, it))),
    ...section(scene, "Findings", "problems", host.findings, (it) => findingRow(scene, it)),
    ...section(scene, "Containers", "members", endpointsOf(host), (it) => memberRow(scene, it, networkTag(scene, it.network))),
  ];
}

/**
 * @param {Scene} scene
 * @param {Network} network
 */
function networkBody(scene, network) {
  const { id, subnets, encrypted, isolated } = network.json;
  // A host has the tables of a network only while it has containers in it.
  const hasTables = network.host === undefined && network.endpoints.some((it) => it.container.host.isLocal);
  return [
    facts({
      Subnets: subnets.join(", "),
      Hosts: network.host === undefined ? "all" : view("span", {}, "only ", link(scene, network.host)),
      Encrypted: network.host === undefined && (encrypted ? "yes, by WireGuard" : "no"),
      Isolated: isolated !== undefined && (isolated === "watch" ? "watch mode: nothing is dropped" : "yes"),
      Services: network.services.length > 0 && view("span", {}, enumerate(network.services, ROWS_SHOWN, (it) => link(scene, it))),
      Id: view("code", {}, id),
      Database: hasTables && view("a", { href: toHash(/** @type {any} */ ({ network: id })) }, "Show tables"),
    }),
    ...(isolated === undefined ? [] : rules(scene, network)),
    ...members(scene, network),
  ];
}

/**
 * Describes the refused connections of an isolated network, and who may reach whom.
 * @param {Scene} scene
 * @param {Network} network
 */
function rules(scene, network) {
  const { isolated, refused = [], suggested_labels: labels = {} } = network.json;
  const known = network.endpoints.map((it) => it.json).filter((it) => it.identity !== undefined);
  const grants = new Set(known.map((it) => `${it.identity} admits ${it.admits?.join(", ") ?? "nobody"}`));
  const row = (/** @type {string} */ text) => view("li", { key: text }, view("code", {}, text));
  return [
    ...section(scene, isolated === "watch" ? "Would be refused" : "Refused", "rules", refused.map((it) => `${it.client} → ${it.server}:${it.port}/${it.protocol}`), row),
    ...section(scene, "Labels that would admit them", "rules", Object.entries(labels).map(([server, label]) => `${server}: networkdb.allow=${label}`), row),
    ...section(scene, "Who may reach whom", "rules", [...grants].sort(), row),
  ];
}

/**
 * @param {Scene} scene
 * @param {Service} service
 */
const serviceBody = (scene, service) => [
  facts({
    State: readiness(service),
    Network: networkTag(scene, service.network),
    "Virtual IP": service.json.vip ?? "none; the name resolves to the containers",
    Ports: service.json.ports.join(", "),
  }),
  ...members(scene, service),
];

/**
 * @param {Scene} scene
 * @param {Container} container
 */
const containerBody = (scene, container) => [
  facts({ Host: link(scene, container.host) }),
  ...container.endpoints.map(({ network, services, json }) => facts({
    Network: networkTag(scene, network),
    Addresses: json.addresses.join(", "),
    Aliases: json.aliases.join(", "),
    Ports: json.ports.join(", "),
    Identity: json.identity,
    Admits: json.identity !== undefined && (json.admits?.join(", ") ?? "nobody"),
    Service: json.services !== undefined && view("span", {}, json.services.flatMap(({ name, health, reason }) => {
      const service = services.find((it) => it.name === name);
      return [service === undefined ? name : link(scene, service), " ", health !== undefined && statePill(health), " ", reason !== undefined && `(${reason}) `];
    })),
    Health: json.services === undefined && json.health !== undefined && statePill(json.health),
  })),
];

/**
 * Describes the facts that have a value.
 * @param {Record<string, Child>} values
 */
const facts = (values) => view("dl", { class: "record" }, Object.entries(values).filter(([, value]) => value)
  .flatMap(([key, value]) => [view("dt", { key }, key), view("dd", { key }, value)]));

/**
 * @param {Scene} scene
 * @param {Network | Service} item
 */
const members = (scene, item) =>
  section(scene, "Containers", "members", item.endpoints, (it) => memberRow(scene, it, link(scene, it.container.host), healthIn(item, it)));

/**
 * Describes a list with a heading, unless it is empty.
 * @template T
 * @param {Scene} scene
 * @param {string} title
 * @param {string} listClass
 * @param {T[]} items
 * @param {(item: T) => View} describe
 */
const section = (scene, title, listClass, items, describe) => [
  items.length > 0 && view("h3", { key: title }, `${title} (${number(items.length)})`),
  ...limitedList(scene, { name: DETAILS_LIST + title, class: listClass, limit: ROWS_SHOWN }, items, describe),
];
