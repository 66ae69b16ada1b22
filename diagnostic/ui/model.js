// @ts-check
// Turns a response of `/v1/cluster` into hosts, networks, services and containers that refer to each other.

/** @import { StepJson } from "./remedy.js" */

/**
 * @typedef {{ to: string, network: string, state: string }} TunnelJson
 * @typedef {{ node: string, name: string, address?: string, version?: string, state: string, reason?: string,
 *   path?: string, relay?: string, round_trip_ms?: number, containers?: number, wireguard?: string, broken_tunnels: TunnelJson[],
 *   drained?: boolean, down_seconds?: number, is_forwarding?: boolean, last_containers?: ContainerJson[], last_containers_omitted?: number }} HostJson
 * @typedef {{ id: string, name: string, subnets: string[], encrypted?: boolean, node?: string, isolated?: true | "watch",
 *   refused?: { client: string, server: string, protocol: string, port: number }[], suggested_labels?: Record<string, string> }} NetworkJson
 * @typedef {{ name: string, network: string, vip?: string, ports: string[] }} ServiceJson
 * @typedef {{ name: string, node: string, network: string, addresses: string[], aliases: string[], ports: string[], identity?: string, admits?: string[],
 *   services?: { name: string, health?: string, reason?: string }[], health?: string, engine?: string }} ContainerJson
 * @typedef {{ kind: string, code: string, text: string, value?: string, remedy: string, steps?: StepJson[], about?: string,
 *   nodes: string[] }} FindingJson
 * @typedef {{ text: string, summary?: string, steps?: StepJson[], nodes?: string[] }} NoteJson
 * @typedef {{ node: string, hosts: HostJson[], networks: NetworkJson[], services: ServiceJson[], containers: ContainerJson[],
 *   crashing?: ContainerJson[], stopped?: ContainerJson[], findings: FindingJson[], notes?: NoteJson[] }} ClusterJson
 */

/**
 * Each item has an `href`: the fragment that selects it, and its identity across updates.
 * @typedef {{ kind: "host", href: string, name: string, json: HostJson, isLocal: boolean, containers: Container[],
 *   tunnels: Tunnel[], findings: Finding[] }} Host
 * @typedef {{ kind: "network", href: string, name: string, json: NetworkJson, colour: number, host?: Host,
 *   endpoints: Endpoint[], services: Service[] }} Network
 * @typedef {{ kind: "service", href: string, name: string, json: ServiceJson, network: Network, endpoints: Endpoint[],
 *   stopped: number, lost: number, unattended: number }} Service `lost` counts the containers that it last had on hosts which do not answer, and
 *   `unattended` those that still answer although their agent is down.
 * @typedef {{ kind: "container", href: string, name: string, host: Host, endpoints: Endpoint[] }} Container
 * @typedef {Host | Network | Service | Container} Item
 * @typedef {{ json: ContainerJson, container: Container, network: Network, services: Service[] }} Endpoint A container in one network.
 * @typedef {{ key: string, from: Host, to: Host, isMutual: boolean, state: string, networks: Network[] }} Tunnel
 * @typedef {{ json: FindingJson, hosts: Host[] }} Finding
 * @typedef {{ json: NoteJson, hosts: Host[] }} Note
 * @typedef {{ hosts: Host[], networks: Network[], services: Service[], containers: Container[], tunnels: Tunnel[],
 *   findings: Finding[], notes: Note[], items: Map<string, Item> }} Cluster
 */

/** Number of network colours in `overview.css`. */
const COLOURS = 8;

/** Characters of an id that stand in for a missing name. */
const ID_SHOWN = 12;

const collator = new Intl.Collator("en", { numeric: true });

/** @type {(a: { name: string }, b: { name: string }) => number} */
const byName = (a, b) => collator.compare(a.name, b.name);

/** @param {string[]} parts */
const toHref = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/**
 * Colours by network name. A network keeps its colour while others come and go.
 * @type {Map<string, number>}
 */
const colours = new Map();

/**
 * Builds the model. Lists are sorted by name; networks of one host come last.
 * @param {ClusterJson} json
 * @returns {Cluster}
 */
export function buildCluster(json) {
  const index = new Index(json.node);
  const hosts = json.hosts.map((it) => index.addHost(it)).sort(byName);
  const networks = json.networks.map((it) => index.addNetwork(it));
  networks.sort((a, b) => Number(a.host !== undefined) - Number(b.host !== undefined) || byName(a, b));
  assignColours(networks);
  const services = json.services.toSorted(byName).map((it) => index.addService(it));
  // A container that keeps crashing is listed twice while it runs.
  const all = [...json.containers, ...json.crashing ?? []];
  const distinct = new Map(all.map((it) => [JSON.stringify([it.node, it.network, it.name, it.engine]), it]));
  for (const it of [...distinct.values()].sort(byName)) index.addEndpoint(it);
  for (const host of hosts) for (const it of host.json.broken_tunnels) index.addTunnel(host, it);
  const findings = json.findings.map((it) => index.addFinding(it));
  const notes = (json.notes ?? []).map((it) => ({ json: it, hosts: hosts.filter((host) => it.nodes?.includes(host.json.node)) }));
  for (const service of (json.stopped ?? []).flatMap((it) => index.servicesOf(it))) service.stopped += 1;
  for (const { json: host } of hosts) {
    for (const last of host.last_containers ?? []) {
      for (const service of index.servicesOf(last)) service[host.is_forwarding ? "unattended" : "lost"] += 1;
    }
  }
  const containers = [...index.items.values()].filter((it) => it.kind === "container");
  return { hosts, networks, services, containers, tunnels: [...index.tunnels.values()], findings, notes, items: index.items };
}

/**
 * Returns the endpoints that belong to an item.
 * @param {Item} item
 */
export const endpointsOf = (item) => (item.kind === "host" ? item.containers.flatMap((it) => it.endpoints) : item.endpoints);

/**
 * Gives each new network the colour that the fewest networks have.
 * @param {Network[]} networks
 */
function assignColours(networks) {
  const names = new Set(networks.map((it) => it.name));
  const uses = Array(COLOURS).fill(0);
  for (const [name, colour] of colours) {
    if (names.has(name)) uses[colour] += 1;
    else colours.delete(name);
  }
  for (const network of networks) {
    network.colour = colours.get(network.name) ?? uses.indexOf(Math.min(...uses));
    if (!colours.has(network.name)) uses[network.colour] += 1;
    colours.set(network.name, network.colour);
  }
}

/** Resolves ids. Hosts answer at different times, so an id can be unknown; it then gets an item that no list shows. */
class Index {
  /** @type {Map<string, Item>} */
  items = new Map();
  /** @type {Map<string, Tunnel>} */
  tunnels = new Map();
  /** @type {Map<string, Host>} */
  #hosts = new Map();
  /** @type {Map<string, Network>} */
  #networks = new Map();
  #localNode;

  /** @param {string} localNode */
  constructor(localNode) {
    this.#localNode = localNode;
  }

  /** @param {HostJson} json */
  addHost(json) {
    const [href, isLocal] = [toHref("host", json.node), json.node === this.#localNode];
    /** @type {Host} */
    const host = { kind: "host", href, name: json.name, json, isLocal, containers: [], tunnels: [], findings: [] };
    this.#hosts.set(json.node, host);
    this.items.set(href, host);
    return host;
  }

  /** @param {NetworkJson} json */
  addNetwork(json) {
    const host = json.node === undefined ? undefined : this.#host(json.node);
    const parts = json.node === undefined ? [json.id] : [json.id, json.node];
    const href = toHref("network", ...parts);
    /** @type {Network} */
    const network = { kind: "network", href, name: json.name, json, colour: COLOURS, host, endpoints: [], services: [] };
    this.#networks.set(parts.join("\n"), network);
    this.items.set(href, network);
    return network;
  }

  /** @param {ServiceJson} json */
  addService(json) {
    const [href, network] = [toHref("service", json.network, json.name), this.#network(json.network, this.#localNode)];
    /** @type {Service} */
    const service = { kind: "service", href, name: json.name, json, network, endpoints: [], stopped: 0, lost: 0, unattended: 0 };
    network.services.push(service);
    this.items.set(href, service);
    return service;
  }

  /** @param {ContainerJson} json */
  addEndpoint(json) {
    const href = toHref("container", json.node, json.name);
    let container = this.items.get(href);
    if (container?.kind !== "container") {
      container = { kind: "container", href, name: json.name, host: this.#host(json.node), endpoints: [] };
      container.host.containers.push(container);
      this.items.set(href, container);
    }
    const network = this.#network(json.network, json.node);
    const services = this.servicesOf(json);
    const endpoint = { json, container, network, services };
    for (const owner of [container, network, ...services]) owner.endpoints.push(endpoint);
  }

  /** @param {ContainerJson} json */
  servicesOf({ network, services = [] }) {
    const found = services.map((it) => this.items.get(toHref("service", network, it.name)));
    return found.flatMap((it) => (it?.kind === "service" ? [it] : []));
  }

  /**
   * Merges the reports of both ends, and those for all networks, into one tunnel per pair of hosts and state.
   * @param {Host} from
   * @param {TunnelJson} json
   */
  addTunnel(from, json) {
    const key = [...[from.json.node, json.to].sort(), json.state].join("\n");
    let tunnel = this.tunnels.get(key);
    if (tunnel === undefined) {
      tunnel = { key, from, to: this.#host(json.to), isMutual: false, state: json.state, networks: [] };
      this.tunnels.set(key, tunnel);
      from.tunnels.push(tunnel);
      tunnel.to.tunnels.push(tunnel);
    }
    tunnel.isMutual ||= tunnel.from !== from;
    const network = this.#network(json.network, from.json.node);
    if (!tunnel.networks.includes(network)) tunnel.networks.push(network);
  }

  /** @param {FindingJson} json */
  addFinding(json) {
    const finding = { json, hosts: json.nodes.map((node) => this.#host(node)).sort(byName) };
    for (const host of finding.hosts) host.findings.push(finding);
    return finding;
  }

  /** @param {string} node */
  #host(node) {
    return this.#hosts.get(node) ?? this.addHost({ node, name: node.slice(0, ID_SHOWN), state: "unknown", broken_tunnels: [] });
  }

  /**
   * @param {string} id
   * @param {string} node
   */
  #network(id, node) {
    return this.#networks.get(id) ?? this.#networks.get(`${id}\n${node}`) ?? this.addNetwork({ id, name: id.slice(0, ID_SHOWN), subnets: [] });
  }
}
