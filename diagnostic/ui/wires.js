// @ts-check
// The lines above the hosts of the map: one per network with containers and one per broken tunnel. Each host has a column of equal width.

import { limitedList, networkTag, tunnelLabel } from "./parts.js";
import { view } from "./patch.js";

/** @import { Host, Network } from "./model.js" */
/** @import { Scene } from "./parts.js" */
/** @import { View } from "./patch.js" */

const NETWORKS_SHOWN = 8;
const TUNNELS_SHOWN = 6;

/** Height of a line within its row, in pixels; `overview.css` centres the labels on it. */
const LINE_Y = 17;
/** Distance between the stems of one host, in pixels. */
const STEM_GAP = 12;

/**
 * Describes the networks and broken tunnels. Without columns, only the labels of the tunnels remain.
 * @param {Scene} scene
 * @param {Host[]} columns
 */
export function wires(scene, columns) {
  const { networks: all, tunnels } = scene.found.cluster;
  const used = columns.length === 0 ? [] : all.filter((it) => it.endpoints.length > 0);
  const networks = used.slice(0, NETWORKS_SHOWN);
  const attached = networks.map((network) => new Set(network.endpoints.map((it) => it.container.host)));
  /** @param {Host} host */
  const x = (host) => `${(100 * (columns.indexOf(host) + 0.5)) / columns.length}%`;

  /**
   * Describes the stems that lead from the first `rows` networks down to their hosts. Those of the network `start` begin here.
   * @param {number} rows
   * @param {Network} [start]
   */
  const stems = (rows, start) => columns.map((host) => {
    const own = networks.filter((_, row) => attached[row].has(host));
    return view("svg", { x: x(host) }, own.map((network, index) => {
      const at = (index - (own.length - 1) / 2) * STEM_GAP;
      return networks.indexOf(network) < rows && view("g", { "data-colour": network.colour },
        view("line", { x1: at, x2: at, y1: network === start ? LINE_Y : 0, y2: "100%" }),
        network === start && view("circle", { cx: at, cy: LINE_Y, r: 5 }));
    }));
  });

  /** @param {(View | View[] | false)[]} shapes */
  const drawing = (...shapes) => columns.length > 0 && view("svg", { class: "wire", role: "img", "aria-hidden": "true" }, ...shapes);

  const lanes = networks.map((network, row) =>
    view("li", { key: network.href, "data-colour": network.colour },
      drawing(view("line", { class: "bus", x1: 8, x2: "100%", y1: LINE_Y, y2: LINE_Y }), stems(row + 1, network)),
      networkTag(scene, network)));

  const broken = limitedList(scene, { name: "tunnels", class: "tunnels", limit: TUNNELS_SHOWN }, tunnels, (tunnel) => {
    const ends = [tunnel.from, tunnel.to];
    const line = ends.every((host) => columns.includes(host)) && view("g", { class: "break" },
      view("line", { x1: x(tunnel.from), x2: x(tunnel.to), y1: LINE_Y, y2: LINE_Y }),
      ends.map((host) => view("svg", { x: x(host), y: LINE_Y }, view("circle", { r: 9 }), view("path", { d: "M-3.5-3.5l7 7m0-7l-7 7" }))));
    // The label sits under the line, which starts in the column of the left end.
    const column = line ? Math.min(...ends.map((host) => columns.indexOf(host))) : 0;
    return view("li", { key: tunnel.key, "data-column": column }, drawing(stems(networks.length), line), tunnelLabel(scene, tunnel));
  });

  const rest = used.length - networks.length;
  if (rest > 0) lanes.push(view("li", { class: "note" }, drawing(stems(networks.length)), `and ${rest} more`));
  return [lanes.length > 0 && view("ul", { class: "lanes", "aria-label": "Networks" }, lanes), ...broken];
}
