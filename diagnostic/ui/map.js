// @ts-check
// The map: a card for each host with its containers. In a large cluster, the cards only count the containers of each network.

import { number } from "./dom.js";
import { count, emptyNote, exampleNetwork, excerpt, heading, healthOf, lastRan, limitedList, linkTo, reasonOf, stateOf, statePill, toneOf } from "./parts.js";
import { view } from "./patch.js";
import { wires } from "./wires.js";

/** @import { Cluster, Container, Host, Network } from "./model.js" */
/** @import { Scene } from "./parts.js" */

/** Largest number of hosts that stand in one row, with lines between them. */
const WIRED_MAX = 6;
/** Largest number of hosts whose cards name their containers. */
const DETAILED_MAX = 12;
const HOSTS_SHOWN = 48;
const CONTAINERS_SHOWN = 12;
/** Networks on the card of a container, and on the small card of a host. */
const NETWORKS_SHOWN = 3;

/**
 * Describes the section.
 * @param {Scene} scene
 * @param {Cluster} cluster
 */
export function map(scene, cluster) {
  const found = scene.found.cluster.hosts;
  const isDense = found.length > DETAILED_MAX;
  const columns = found.length <= WIRED_MAX ? found : [];
  /** @param {Host} host */
  const rank = (host) => (scene.found.exact.has(host) ? Number.MAX_SAFE_INTEGER : urgency(host));
  // The cards of a small cluster all fit on the screen, so they keep their places.
  const hosts = isDense ? found.map((host) => ({ host, rank: rank(host) })).sort((a, b) => b.rank - a.rank).map((it) => it.host) : found;
  return [
    heading("Hosts", found.length, cluster.hosts.length),
    found.length === 0 ? emptyNote("No host matches.") : view("div", { class: "map", "data-columns": columns.length > 0 && columns.length, "data-dense": isDense },
      wires(scene, columns),
      limitedList(scene, { name: "hosts", class: "hosts", limit: HOSTS_SHOWN }, hosts, (host) => hostCard(scene, host, isDense))),
    !scene.isSearching && cluster.containers.length === 0 && cluster.networks.length > 0
      && emptyNote("No containers yet. Run one on any host:", `docker run -d --name web --network ${exampleNetwork(cluster.networks)} nginx`),
    !scene.isSearching && cluster.hosts.length === 1 && emptyNote("This is the only host. Add another over SSH:", "sudo networkdb add root@HOST"),
  ];
}

/**
 * Returns the findings that no other host reports. Those that many hosts report say little about one of them.
 * @param {Host} host
 */
const ownFindings = (host) => host.findings.filter((it) => it.hosts.length === 1).length;

/** @param {Host} host */
const unwellContainers = (host) => host.containers.filter((it) => toneOf(healthOf(it) ?? "ready") === "bad").length;

/**
 * Ranks a host by its state, then its broken tunnels, then its findings, then its containers.
 * @param {Host} host
 */
function urgency(host) {
  const state = { good: 0, warn: 1, bad: 2 }[toneOf(host.json.state)];
  return state * 1e9 + host.tunnels.length * 4 + (ownFindings(host) > 0 ? 2 : 0) + (unwellContainers(host) > 0 ? 1 : 0);
}

/**
 * @param {Scene} scene
 * @param {Host} host
 * @param {boolean} isDense
 */
function hostCard(scene, host, isDense) {
  const { state, address } = host.json;
  const reason = reasonOf(host);
  const containers = host.containers.filter((container) => container.endpoints.some((it) => scene.found.endpoints.has(it)));
  const [findings, unwell] = [ownFindings(host), isDense ? unwellContainers(host) : 0];
  const alerts = [
    host.tunnels.length > 0 && count(host.tunnels.length, "broken tunnel"),
    findings > 0 && `reports ${count(findings, "finding")}`,
    unwell > 0 && count(unwell, "unwell container"),
  ].filter((it) => it !== false);
  const last = lastRan(host, isDense ? NETWORKS_SHOWN : CONTAINERS_SHOWN);
  const absent = last === undefined ? "Containers unknown" : `Last ran: ${last}`;
  const usual = host.json.drained && state !== "up" ? "warn" : toneOf(state);
  const tone = state === "up" && host.tunnels.length > 0 ? "bad" : usual;
  return view("li", { key: host.href }, view("div", { class: "host", "data-tone": tone, "data-related": scene.related.has(host) },
    view("a", { ...linkTo(scene, host), class: "head", title: host.name },
      view("strong", {}, host.name),
      (!isDense || state !== "up") && stateOf(host),
      !isDense && view("span", { class: "address" }, [address, host.isLocal && "this host"].filter(Boolean).join(" · "))),
    alerts.map((text) => view("p", { class: "alert" }, text)),
    !isDense && reason !== undefined && view("p", { class: "note" }, reason),
    isDense ? networkCounts(containers) : containerCards(scene, host, containers),
    containers.length === 0 && view("p", { class: "note" }, host.json.containers === undefined ? absent : "No containers")));
}

/**
 * @param {Scene} scene
 * @param {Host} host
 * @param {Container[]} containers
 */
function containerCards(scene, host, containers) {
  const rest = containers.length - CONTAINERS_SHOWN;
  return [
    containers.length > 0 && view("ul", { class: "containers" }, excerpt(scene, containers, CONTAINERS_SHOWN).map((it) => containerCard(scene, it))),
    rest > 0 && view("a", { class: "rest", href: host.href }, `and ${number(rest)} more`),
  ];
}

/**
 * @param {Scene} scene
 * @param {Container} container
 */
function containerCard(scene, container) {
  const { endpoints, name } = container;
  const health = healthOf(container);
  const attributes = { class: "container", title: name, "data-colour": endpoints[0].network.colour, "data-related": scene.related.has(container) };
  return view("li", { key: container.href }, view("a", { ...linkTo(scene, container), ...attributes },
    view("span", { class: "title" }, view("strong", {}, name), health !== undefined && toneOf(health) !== "good" && statePill(health)),
    endpoints.slice(0, NETWORKS_SHOWN).map(({ network, json }) =>
      view("span", { class: "endpoint", "data-colour": network.colour }, view("b", {}, network.name), " ", view("span", { class: "address" }, json.addresses[0]))),
    endpoints.length > NETWORKS_SHOWN && view("span", { class: "note" }, `and ${endpoints.length - NETWORKS_SHOWN} more`)));
}

/** @param {Container[]} containers */
function networkCounts(containers) {
  /** @type {Map<Network, number>} */
  const counts = new Map();
  for (const { network } of containers.flatMap((it) => it.endpoints)) counts.set(network, (counts.get(network) ?? 0) + 1);
  const sorted = [...counts].sort(([a], [b]) => a.colour - b.colour);
  return sorted.length > 0 && view("p", { class: "counts" },
    sorted.slice(0, NETWORKS_SHOWN).map(([network, amount]) =>
      view("span", { class: "tag", "data-colour": network.colour }, `${number(amount)} ${network.name}`)),
    sorted.length > NETWORKS_SHOWN && view("span", { class: "note" }, `+${sorted.length - NETWORKS_SHOWN}`));
}
