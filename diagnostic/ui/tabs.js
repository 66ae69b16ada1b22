// @ts-check
// The tabs. The fragment of the address selects one: `#/tables` and `#/n/…` the tables, `#/events…` the timeline, any other the cluster.

import { byId } from "./dom.js";

const element = /** @type {(id: string) => HTMLElement} */ (byId);

let hasCluster = true;

/** Returns the tab that the address selects. */
export function currentTab() {
  if (!hasCluster || /^#\/(n\/|tables($|[/?]))/.test(location.hash)) return "tables";
  return /^#\/events($|\/)/.test(location.hash) ? "timeline" : "cluster";
}

/** Shows the current tab. Returns true if another one was shown before. */
export function showTab() {
  const current = currentTab();
  for (const tab of ["cluster", "timeline", "tables"]) {
    element(`${tab}-view`).hidden = tab !== current;
    element(`${tab}-tab`).ariaCurrent = tab === current ? "page" : null;
  }
  // The links of these tabs lead back to the last place there.
  if (current !== "cluster") element(`${current}-tab`).setAttribute("href", location.hash);
  const isOther = document.body.dataset.tab !== current;
  document.body.dataset.tab = current;
  return isOther;
}

/** Leaves only the tables, for programs that embed the database and know no hosts or containers. */
export function removeClusterTab() {
  hasCluster = false;
  element("tabs").hidden = true;
  window.dispatchEvent(new HashChangeEvent("hashchange"));
}
