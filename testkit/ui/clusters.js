// Responses of `/v1/cluster` for the mock server.

import { createHash } from "node:crypto";

/** Returns the id of the host or network with this name. */
export const idOf = (name) => createHash("sha256").update(name).digest("hex").slice(0, 32);

export const network = (name, index) => ({ id: idOf(name), name, subnets: [`10.${index}.0.0/16`] });

export const container = (name, hostName, networkName, address, more = {}) =>
  ({ name, node: idOf(hostName), network: idOf(networkName), addresses: [address], aliases: [], ports: [], ...more });

const host = (number) => ({
  node: idOf(`host${number}`), name: `host${number}`, address: `192.0.2.${number}`, version: "0.1.0 (abc1234)",
  state: "up", round_trip_ms: 0.4, containers: 0, broken_tunnels: [],
});

/** Returns hosts without networks or containers. */
export const bare = (count) => ({
  node: idOf("host1"),
  hosts: Array.from({ length: count }, (_, index) => host(index + 1)).sort((a, b) => (a.name < b.name ? -1 : 1)),
  networks: [], services: [], containers: [], findings: [],
});

const web = { name: "web", network: idOf("app"), vip: "10.0.0.2", ports: ["8080:80/tcp"] };
const inWeb = (health) => ({ service: "web", services: [{ name: "web", health }], health });
const replica = inWeb("ready");

/** Returns 3 hosts with 2 networks. The container `api` is in both. */
export const small = () => ({
  ...bare(3),
  networks: [network("app", 0), network("data", 1)],
  services: [web],
  containers: [
    container("web1", "host1", "app", "10.0.0.5", { ...replica, ports: ["8081:80/tcp"] }),
    container("web2", "host2", "app", "10.0.0.6", replica),
    container("api", "host2", "app", "10.0.0.7"),
    container("api", "host2", "data", "10.1.0.7"),
    container("postgres", "host3", "data", "10.1.0.8", { aliases: ["db"], health: "healthy" }),
  ],
});

/** Returns 200 hosts with 4,000 containers in 10 networks. */
export function large() {
  const names = ["app", "billing", "cache", "data", "edge", "jobs", "logs", "mail", "metrics", "search"];
  const containers = Array.from({ length: 4000 }, (_, index) => {
    const at = (index % 200 + Math.floor(index / 200) % 3) % names.length;
    const name = `${at === 0 ? "web" : names[at]}${index}`;
    return container(name, `host${index % 200 + 1}`, names[at], `10.${at}.${1 + (index >> 8)}.${index & 255}`, at === 0 ? replica : {});
  });
  return { ...bare(200), networks: names.map(network), services: [web], containers };
}

/** Breaks the tunnel between the first and the third host from the end, and takes the last one down. In a large cluster, one is silent. */
export function broken(cluster) {
  const count = cluster.hosts.length;
  const [first, peer, last] = [1, Math.max(2, count - 2), count].map((it) => cluster.hosts.find(({ name }) => name === `host${it}`));
  const stop = (stopped, state, reason) => {
    Object.assign(stopped, { state, reason, containers: undefined, round_trip_ms: undefined });
    stopped.last_containers = cluster.containers.filter((it) => it.node === stopped.node);
    stopped.down_seconds = state === "down" ? 300 : undefined;
    cluster.containers = cluster.containers.filter((it) => it.node !== stopped.node);
    const steps = [{ words: `On ${stopped.name} run:`, command: "networkdb up", sudo_command: "networkdb up" },
      { words: "If it was rebuilt, run:", command: "networkdb invite", sudo_command: "sudo networkdb invite" }];
    const nodes = cluster.hosts.filter((it) => it.state === "up").map((it) => it.node);
    cluster.findings.push({ kind: state, text: `host ${stopped.name} is ${state}`, value: "for 2 min", remedy: "", steps, nodes });
  };
  stop(last, "down");
  if (count > 3) stop(cluster.hosts.find((it) => it.name === "host77"), "silent", "no answer within 500 ms");
  for (const [from, to] of [[first, peer], [peer, first]]) from.broken_tunnels.push({ to: to.node, network: idOf("app"), state: "unreachable" });
  cluster.findings.push({
    kind: "tunnel", text: `containers on ${first.name} and ${peer.name} do not reach each other`,
    remedy: "", steps: [{ words: "Open UDP port 4789 on both." }], nodes: [first.node, peer.node],
  });
  Object.assign(cluster.containers.findLast((it) => it.service === "web"), inWeb("unhealthy"));
  return cluster;
}

/** The time of the node in `night`. It differs from that of the browser. */
export const NOW = Date.UTC(2031, 0, 4, 12);

/** Returns a response of `/v1/events` in which host2 dies and is removed, host1 has a finding for an hour, and host3 is still down. */
export function night(cluster) {
  const ago = (hours) => NOW - hours * 3_600_000;
  const event = (hours, kind, name, text, more = {}) =>
    ({ time_ms: ago(hours), kind, subject: name ?? "wiki", node: name && idOf(name), host: name, text, witnesses: 1, ...more });
  const blocked = 'UDP port 4788 between "host3" and host1 is blocked';
  const down = event(3, "host-down", "host3", "went down; it ran postgres");
  const states = { host3: { state: "down", reason: "timeout" }, host4: { state: "silent", reason: "timeout" } };
  return {
    now_ms: NOW,
    hosts: cluster.hosts.filter((it) => it.name !== "host2").map(({ node, name }) => ({ node, name, state: "up", ...states[name] })),
    events: [
      event(100, "network-created", "host3", "created network edge"),
      event(18, "host-down", "host2", "went down; it ran db, wiki-web-1"),
      event(18, "service-unready", undefined, "service wiki in app has no ready container"),
      event(12, "finding-began", "host1", `found: ${blocked}`, { subject: "port" }),
      event(11, "finding-ended", "host1", `ended after 60 min: ${blocked}`, { subject: "port", began_ms: ago(12) }),
      event(6, "host-removed", "host1", "removed host2", { subject: "host2", began_ms: ago(18) }),
      event(5, "network-changed", "host1", "changed network edge: mtu", { repeats: { count: 9, last_ms: ago(4.5) }, earliest_ms: ago(7) }),
      down,
    ],
    ongoing: [down],
  };
}
