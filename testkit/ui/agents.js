// Runs real agents on loopback, and opens their page. `NETWORKDB_BIN` is the program, absolute or from the root of the repository.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { newPage, until, useBrowser } from "./browser.js";

/** Root of the repository. */
export const ROOT = fileURLToPath(new URL("../..", import.meta.url));
export const PROGRAM = resolve(ROOT, process.env.NETWORKDB_BIN ?? "target/debug/networkdb");

export class Agent {
  /** Its gossip address. */
  gossip;
  /** Origin of its diagnostic server. */
  origin;
  #process;
  #ended;

  /** Starts an agent on free ports, unless the arguments name one. It ends with the test. */
  static async start(t, id, args = []) {
    const ports = ["--bind-port", "--network-diagnostic-port"].filter((flag) => !args.includes(flag)).flatMap((flag) => [flag, "0"]);
    const agent = new Agent();
    agent.#process = spawn(PROGRAM, ["agent", "--node-id", id, "--bind-addr", "127.0.0.1", ...ports, ...args], { stdio: ["ignore", "pipe", "pipe"] });
    await once(agent.#process, "spawn");
    agent.#ended = once(agent.#process, "close");
    t.after(() => agent.kill());
    const lines = [];
    for (const input of [agent.#process.stdout, agent.#process.stderr]) createInterface({ input }).on("line", (line) => lines.push(line));
    const printed = (prefix) => lines.find((line) => line.startsWith(prefix))?.slice(prefix.length);
    await until(() => printed("diagnostic server listening on ") !== undefined || agent.#process.exitCode !== null);
    assert.equal(agent.#process.exitCode, null, lines.join("\n"));
    agent.gossip = printed("gossip listening on ");
    agent.origin = `http://${printed("diagnostic server listening on ")}`;
    return agent;
  }

  /** Starts the agents n1, n2 and so on in the network `net1`. Each joins the one before. Waits until all know each other. */
  static async startChain(t, count, args = []) {
    const agents = [];
    for (let number = 1; number <= count; number += 1) {
      const join = agents.slice(-1).flatMap((last) => ["--join", last.gossip]);
      agents.push(await Agent.start(t, `n${number}`, ["--network", "net1", ...join, ...args]));
    }
    for (const agent of agents) {
      await until(async () => (await (await fetch(`${agent.origin}/v1/networks/net1/peers`)).json()).peers?.length, count);
    }
    return agents;
  }

  async kill() {
    this.#process.kill("SIGKILL");
    await this.#ended;
  }

  async attach(network) {
    const response = await fetch(`${this.origin}/joinnetwork?nid=${encodeURIComponent(network)}`);
    assert.equal(await response.text(), "OK");
  }

  /** Writes pairs of a key and a value. */
  async put(network, table, entries) {
    const writes = entries.map(([key, value]) => ({ op: "put", key, value: btoa(value) }));
    const response = await fetch(`${this.origin}/v1/networks/${encodeURIComponent(network)}/tables/${encodeURIComponent(table)}/batch`, {
      method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ writes }),
    });
    const answer = await response.json();
    assert.equal(answer.accepted, writes.length, JSON.stringify(answer));
  }
}

/** Waits until the page receives events. */
export const untilLive = (page) => page.locator("#stream[data-state=live]").waitFor();

/**
 * Starts one browser for the tests of a file. Returns a function that opens an address of an agent, and passes the page to `use`.
 * A request that fails is a fault, unless `mayFail` is set.
 */
export function useAgentPages() {
  const browser = useBrowser();
  return async (agent, path, use, { mayFail = false } = {}) => {
    const { page, faults } = await newPage(browser(), agent.origin, { width: 1280, mayFail });
    try {
      await page.goto(`${agent.origin}${path}`);
      await use(page);
      assert.deepEqual(faults, []);
    } finally {
      await page.close();
    }
  };
}
