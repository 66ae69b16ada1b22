// @ts-check
// Search by name or address. A match brings its context along: the host, networks and service of a container, and their members.

/** @import { Cluster, Endpoint, Item } from "./model.js" */

/**
 * @typedef {object} Found The parts of the cluster that match. Exact matches come first.
 * @property {Cluster} cluster
 * @property {Set<Endpoint>} endpoints
 * @property {Set<Item>} exact Items with exactly this name or address, and the hosts of such containers.
 * @property {Item} [best] The item that Enter opens.
 */

const [NONE, PARTIAL, EXACT] = [0, 1, 2];

/**
 * Filters the cluster, ignoring case.
 * @param {Cluster} cluster
 * @param {string} query
 * @returns {Found}
 */
export function search(cluster, query) {
  const text = query.trim().toLowerCase();
  const all = cluster.containers.flatMap((it) => it.endpoints);
  if (text === "") return { cluster, endpoints: new Set(all), exact: new Set() };

  const items = [...cluster.hosts, ...cluster.networks, ...cluster.services, ...cluster.containers];
  const matches = items.filter((it) => match(wordsOf(it), text) !== NONE);
  /** @type {Set<Item | undefined>} */
  const direct = new Set(matches);
  const exact = new Set(matches.filter((it) => match(wordsOf(it), text) === EXACT));
  const best = [...exact][0] ?? matches[0];
  for (const it of [...exact]) if (it.kind === "container") exact.add(it.host);

  /** @param {Endpoint} it */
  const ownersOf = (it) => [it.container, it.container.host, it.network, ...it.services];
  const endpoints = all.filter((it) => ownersOf(it).some((owner) => direct.has(owner)));
  const shown = new Set([...direct, ...endpoints.flatMap(ownersOf)]);
  for (const it of cluster.services) if (direct.has(it.network)) shown.add(it);

  /** @type {<T extends Item>(list: T[]) => T[]} */
  const filter = (list) => list.filter((it) => shown.has(it)).sort((a, b) => Number(exact.has(b)) - Number(exact.has(a)));
  const filtered = {
    hosts: filter(cluster.hosts),
    networks: filter(cluster.networks),
    services: filter(cluster.services),
    containers: filter(cluster.containers),
    tunnels: cluster.tunnels.filter((it) => [it.from, it.to].some((host) => direct.has(host))
      || (shown.has(it.from) && shown.has(it.to)) || it.networks.some((network) => direct.has(network))),
    findings: cluster.findings.filter((it) => match([it.json.kind, it.json.text, it.json.value], text) !== NONE
      || it.hosts.some((host) => direct.has(host)) || cluster.hosts.some((host) => host.json.node === it.json.about && shown.has(host))),
    notes: cluster.notes.filter((it) => match([it.json.text], text) !== NONE || it.hosts.some((host) => direct.has(host))),
    items: cluster.items,
  };
  return { cluster: filtered, endpoints: new Set(endpoints), exact, best };
}

/**
 * Returns the names and addresses of an item.
 * @param {Item} item
 * @returns {(string | undefined)[]}
 */
function wordsOf(item) {
  switch (item.kind) {
    // The containers of a host that is down are no items, so they lead to that host.
    case "host": return [item.name, item.json.address, ...(item.json.last_containers ?? []).flatMap((it) => [it.name, ...it.addresses])];
    case "network": return [item.name, ...item.json.subnets];
    case "service": return [item.name, item.json.vip, ...item.json.ports];
    case "container": return [item.name, ...item.endpoints.flatMap(({ json }) => [...json.addresses, ...json.aliases, ...json.ports])];
  }
}

/**
 * @param {(string | undefined)[]} words
 * @param {string} text
 */
function match(words, text) {
  const lower = words.map((word) => word?.toLowerCase() ?? "");
  if (lower.includes(text)) return EXACT;
  return lower.some((word) => word.includes(text)) ? PARTIAL : NONE;
}
