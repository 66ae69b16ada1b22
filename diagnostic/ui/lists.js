// @ts-check
// The sections of networks and services, each with its first members.

import { number } from "./dom.js";
import { count, emptyNote, exampleNetwork, excerpt, heading, healthIn, limitedList, link, memberRow, networkTag, readiness } from "./parts.js";
import { view } from "./patch.js";

/** @import { Cluster, Network, Service } from "./model.js" */
/** @import { Scene } from "./parts.js" */
/** @import { Child } from "./patch.js" */

const GROUPS_SHOWN = 6;
const MEMBERS_SHOWN = 4;

/**
 * Describes the section of networks.
 * @param {Scene} scene
 * @param {Cluster} cluster
 */
export function networks(scene, cluster) {
  const shown = scene.found.cluster.networks;
  return [
    heading("Networks", shown.length, cluster.networks.length),
    ...limitedList(scene, { name: "networks", class: "groups", limit: GROUPS_SHOWN }, shown, (network) => group(scene, network, [
      view("h3", {}, networkTag(scene, network)),
      view("span", { class: "address" }, network.json.subnets.join(" ")),
      network.json.encrypted === true && view("span", { class: "note" }, "encrypted"),
      network.json.isolated !== undefined && view("span", { class: "note" }, isolation(network)),
      network.host !== undefined && view("span", { class: "note" }, "only on ", link(scene, network.host)),
      view("span", { class: "count" }, usage(network)),
    ])),
    cluster.networks.length === 0
      ? emptyNote("No networks yet. Create one on any host:", "sudo networkdb network create app")
      : shown.length === 0 && emptyNote("No network matches."),
  ];
}

/**
 * Describes the section of services.
 * @param {Scene} scene
 * @param {Cluster} cluster
 */
export function services(scene, cluster) {
  const shown = scene.found.cluster.services;
  const command = `sudo networkdb service create --network ${exampleNetwork(cluster.networks)} web`;
  return [
    heading("Services", shown.length, cluster.services.length),
    ...limitedList(scene, { name: "services", class: "groups", limit: GROUPS_SHOWN }, shown, (service) => group(scene, service, [
      view("h3", {}, link(scene, service)),
      networkTag(scene, service.network),
      view("span", { class: "address" }, [service.json.vip ?? [], service.json.ports].flat().join(" · ")),
      readiness(service),
    ])),
    cluster.services.length === 0
      ? emptyNote("No services yet. A service is one name for many containers:", command)
      : shown.length === 0 && emptyNote("No service matches."),
  ];
}

/** @param {Network} network */
function isolation({ json: { isolated, refused = [] } }) {
  const [mode, effect] = isolated === "watch" ? ["watched", "would be refused"] : ["isolated", "refused"];
  return refused.length === 0 ? mode : `${mode}, ${number(refused.length)} ${effect}`;
}

/** @param {Network} network */
function usage({ endpoints }) {
  const hosts = new Set(endpoints.map((it) => it.container.host)).size;
  return hosts === 0 ? "no containers" : `${count(endpoints.length, "container")} on ${count(hosts, "host")}`;
}

/**
 * @param {Scene} scene
 * @param {Network | Service} item
 * @param {Child[]} head
 */
function group(scene, item, head) {
  const members = item.endpoints.filter((it) => scene.found.endpoints.has(it));
  const rest = members.length - MEMBERS_SHOWN;
  const rows = excerpt(scene, members, MEMBERS_SHOWN).map((it) => memberRow(scene, it, link(scene, it.container.host), healthIn(item, it)));
  return view("li", { key: item.href },
    view("div", { class: "head" }, head),
    rows.length > 0 && view("ul", { class: "members" }, rows),
    rest > 0 && view("a", { class: "rest", href: item.href }, `and ${number(rest)} more`));
}
