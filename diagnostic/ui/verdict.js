// @ts-check
// The verdict on the cluster, and the findings with their remedies. The page judges nothing: no findings means all is well.

import { count, enumerate, limitedList, link } from "./parts.js";
import { view } from "./patch.js";
import { remedy } from "./remedy.js";

/** @import { Cluster, Finding, Host, Note } from "./model.js" */
/** @import { Scene } from "./parts.js" */
/** @import { Child } from "./patch.js" */

const FINDINGS_SHOWN = 3;
const REPORTERS_SHOWN = 3;

/** @param {Cluster} cluster */
export const verdictText = (cluster) => (cluster.findings.length === 0 ? "All is well" : count(cluster.findings.length, "finding"));

/**
 * Describes the verdict and the size of the cluster.
 * @param {Cluster} cluster
 */
export function verdict(cluster) {
  const isWell = cluster.findings.length === 0;
  const up = cluster.hosts.filter((it) => it.json.state === "up").length;
  const hosts = count(cluster.hosts.length, "host");
  const sizes = [
    up === cluster.hosts.length ? hosts : `${up} of ${hosts} up`,
    count(cluster.containers.length, "container"),
    count(cluster.networks.length, "network"),
    count(cluster.services.length, "service"),
  ];
  return headline(isWell ? "good" : "bad", verdictText(cluster), enumerate(sizes, sizes.length, (it) => view("span", {}, it)));
}

/**
 * Describes a verdict.
 * @param {"good" | "bad" | "warn"} tone
 * @param {string} title
 * @param {Child | Child[]} note
 */
export const headline = (tone, title, note) =>
  view("div", { class: "headline", "data-state": tone },
    view("span", { class: "sign", "aria-hidden": "true" }, { good: "✓", bad: "!", warn: "?" }[tone]),
    view("h2", {}, title),
    view("p", { class: "note" }, note));

/**
 * Describes the findings and the notes that match the search.
 * @param {Scene} scene
 * @param {Cluster} cluster
 */
export function findings(scene, cluster) {
  const shown = scene.found.cluster.findings;
  const hidden = cluster.findings.length - shown.length;
  return [
    ...limitedList(scene, { name: "findings", class: "problems", limit: FINDINGS_SHOWN }, shown, (it) => findingRow(scene, it)),
    hidden > 0 && view("p", { class: "empty" }, `The search hides ${count(hidden, "finding")}.`),
    ...limitedList(scene, { name: "notes", class: "problems notes", limit: FINDINGS_SHOWN }, scene.found.cluster.notes, (it) => noteRow(scene, it)),
  ];
}

/**
 * @param {Scene} scene
 * @param {Finding} finding
 */
export const findingRow = (scene, { json, hosts }) =>
  // The text about an outage has its duration, so it is no part of the key.
  view("li", { key: [json.code, json.about, json.nodes, ["alone", "down"].includes(json.kind) || json.text].join(" ") },
    summary(scene, json.kind, json.value === undefined ? json.text : `${json.text} ${json.value}`, hosts), remedy(json));

/**
 * @param {Scene} scene
 * @param {Note} note
 */
const noteRow = (scene, { json, hosts }) =>
  view("li", { key: json.text }, summary(scene, "note", json.summary ?? json.text, hosts), json.steps !== undefined && remedy(json));

/**
 * @param {Scene} scene
 * @param {string} kind
 * @param {string} text
 * @param {Host[]} hosts
 */
const summary = (scene, kind, text, hosts) =>
  view("p", {},
    view("strong", {}, kind), " ", view("bdi", {}, text), " ",
    hosts.length > 0 && view("span", { class: "note" }, "Reported by ", enumerate(hosts, REPORTERS_SHOWN, (it) => link(scene, it))));
