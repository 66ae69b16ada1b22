// @ts-check
// Names of hosts and networks for the tables tab, whose data contains only ids.

import { get, Refused } from "./api.js";

/** Characters of an id that are shown beside a name. */
const ID_SHOWN = 8;

/** Names by id, from one path of the API. */
class Names {
  /** @type {Map<string, string | undefined>} */
  #names = new Map();
  #target;
  #pairsOf;
  /** Becomes false if the server has no such path. Only agents have names. */
  isSupported = true;

  /**
   * @param {string} target
   * @param {(json: any) => [string, string | undefined][]} pairsOf
   */
  constructor(target, pairsOf) {
    this.#target = target;
    this.#pairsOf = pairsOf;
  }

  /** Loads the names. After an error of the node, the previous ones remain. */
  async read() {
    if (!this.isSupported) return;
    try {
      this.#names = new Map(this.#pairsOf(await get(this.#target)));
    } catch (error) {
      if (!(error instanceof Refused) || error.status === 401) throw error;
      this.isSupported = error.status !== 404;
    }
  }

  /**
   * Returns the name with the start of the id, or the whole id if it has no name.
   * @param {string} id
   */
  label(id) {
    const name = this.#names.get(id) ?? id;
    return name === id ? id : `${name} (${id.slice(0, ID_SHOWN)})`;
  }
}

export const hostNames = new Names("/v1/hosts", (/** @type {{ hosts: { node: string, name?: string }[] }} */ json) =>
  json.hosts.map((it) => [it.node, it.name]));

export const networkNames = new Names("/v1/definitions/networks", (/** @type {{ networks: { id: string, name: string }[] }} */ json) =>
  json.networks.map((it) => [it.id, it.name]));
