// The page of real agents that are killed, restarted, protected by a token, or large.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { Agent, PROGRAM, untilLive, useAgentPages } from "./agents.js";
import { assertFewElements, assertOnScreen, until, untilShown, untilTexts } from "./browser.js";

const withPage = useAgentPages();

const TABLES = "/ui#/tables";

test("the page loads at both of its addresses, and only from its node", async (t) => {
  const [agent] = await Agent.startChain(t, 1);
  await agent.put("net1", "table1", [["key1", "value1"]]);
  for (const path of [TABLES, "/ui/#/tables"]) {
    await withPage(agent, path, async (page) => {
      await untilLive(page);
      await untilShown(page, "#entries", "value1");
    });
  }
});

test("the page of `networkdb ui` takes its secret from the address, and follows changes", async (t) => {
  const [agent] = await Agent.startChain(t, 1);
  // The page opens the first network that has entries.
  await agent.put("net1", "table1", [["key0", "value0"]]);
  const command = spawn(PROGRAM, ["ui", "--agent", new URL(agent.origin).host], { stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => command.kill());
  const [line] = await once(createInterface({ input: command.stdout }), "line");
  const { origin, pathname, hash } = new URL(line);
  await withPage({ origin }, pathname + hash, async (page) => {
    await page.locator(".host .head .pill").waitFor();
    assert.equal(new URL(page.url()).hash, "");
    await page.goto(origin + TABLES);
    await untilLive(page);
    await agent.put("net1", "table1", [["key1", "value1"]]);
    await untilShown(page, "#entries", "value1");
  });
});

test("both tabs show a killed node as down, and the page announces it", async (t) => {
  const [first, , third] = await Agent.startChain(t, 3, ["--preset", "fast"]);
  await withPage(first, "/ui", (cluster) => withPage(first, TABLES, async (tables) => {
    const states = async () => (await cluster.locator(".host .head .pill").allTextContents()).sort();
    const color = (state) => tables.locator(`#members tr[data-state=${state}] td.state`).first().evaluate((it) => getComputedStyle(it).color);
    await until(states, ["up", "up", "up"]);
    await untilLive(tables);
    await until(() => tables.locator("#members tr[data-state=alive]").count(), 3);
    // The element contains only the last message, so all changes are collected.
    await tables.locator("#said").evaluate((place) => {
      window.said = [];
      new MutationObserver(() => window.said.push(place.textContent)).observe(place, { childList: true, characterData: true, subtree: true });
    });
    await third.kill();
    await untilShown(tables, "#members tr[data-state=down]", /n3.*down|down.*n3/);
    assert.notEqual(await color("down"), await color("alive"));
    await untilShown(tables, "#events-list", "is down");
    await until(() => tables.evaluate(() => window.said.some((it) => /n3[)]? is down/.test(it))));
    await until(states, ["down", "up", "up"]);
    await cluster.locator("#verdict [data-state=bad]").first().waitFor();
  }));
});

test("the page reconnects to a restarted node", async (t) => {
  const [agent] = await Agent.startChain(t, 1);
  await withPage(agent, TABLES, async (page) => {
    await untilLive(page);
    await untilShown(page, "#members", "n1");
    await agent.kill();
    await untilShown(page, "#banner", "does not respond");
    await untilShown(page, "#members", "n1");
    await Agent.start(t, "n1", ["--network", "net2", "--network-diagnostic-port", new URL(agent.origin).port]);
    await page.locator("#banner").waitFor({ state: "hidden" });
    await untilLive(page);
    await untilShown(page, "#networks", "net2");
  }, { mayFail: true });
});

test("a wrong token is rejected, and the right one is kept only for the tab", async (t) => {
  const dir = await mkdtemp(join(tmpdir(), "ui-"));
  t.after(() => rm(dir, { recursive: true }));
  await writeFile(join(dir, "tokens"), "correct-horse-battery\n", { mode: 0o600 });
  const agent = await Agent.start(t, "n1", ["--diagnostic-token-file", join(dir, "tokens")]);
  await withPage(agent, TABLES, async (page) => {
    const enter = async (token) => {
      await page.locator("#token:focus").fill(token);
      await page.keyboard.press("Enter");
    };
    await page.locator("#token:focus").waitFor();
    assert.ok(await page.isHidden("#content"));
    await enter("wrong-horse-battery");
    await untilShown(page, "#ask-error", "rejected this token");
    await enter("correct-horse-battery");
    await untilLive(page);
    await untilShown(page, "#members", "n1");
    const kept = await page.evaluate(() => [sessionStorage.length, localStorage.length, document.cookie, location.href.includes("horse")]);
    assert.deepEqual(kept, [1, 0, "", false]);
    await page.reload();
    await untilLive(page);
    assert.ok(await page.isHidden("#ask"));
    await page.click("#forget");
    await page.locator("#token:focus").waitFor();
  }, { mayFail: true });
});

test("the keyboard opens and closes an entry, and its focus is always visible", async (t) => {
  const [agent] = await Agent.startChain(t, 1);
  await agent.put("net1", "table1", [["first", "one"], ["second", "two"]]);
  await withPage(agent, TABLES, async (page) => {
    const focused = () => page.evaluate(() => document.activeElement.innerText);
    await untilTexts(page, "#entries tbody a", ["first", "second"]);
    await page.keyboard.press("Tab");
    await page.locator("#skip:focus").waitFor();
    await page.keyboard.press("Enter");
    await page.locator("#main:focus").waitFor();
    for (let steps = 0; await focused() !== "second"; steps += 1) {
      assert.ok(steps < 40, "40 steps do not lead to an entry");
      await page.keyboard.press("Tab");
      assert.notEqual(await page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle), "none", await focused());
    }
    await page.keyboard.press("Enter");
    for (const part of ["two", "second", "n1", "Lamport time", "Version", "74 77 6f"]) await untilShown(page, "#entry", part);
    await page.keyboard.press("Escape");
    await page.locator("#entry").waitFor({ state: "hidden" });
    await until(focused, "second");
  });
});

test("a table of 100,000 entries is paged and searched", async (t) => {
  const keys = (first, count) => Array.from({ length: count }, (_, index) => `key-${String(first + index).padStart(5, "0")}`);
  const [agent] = await Agent.startChain(t, 1);
  await withPage(agent, "/ui#/n/net1/t/large", async (page) => {
    const untilKeys = (first, count) => untilTexts(page, "#entries tbody tr > :first-child", keys(first, count));
    await untilLive(page);
    for (let first = 0; first < 100_000; first += 10_000) await agent.put("net1", "large", keys(first, 10_000).map((key) => [key, "value"]));
    await untilShown(page, "#entries", "of 100,000");
    await until(() => page.locator("#events-list li").count(), 200);
    await page.keyboard.press("/");
    await page.locator("#search:focus").waitFor();
    const start = Date.now();
    await page.keyboard.type("key-0777");
    await untilKeys(7770, 10);
    t.diagnostic(`${Date.now() - start} ms from the first letter of a prefix to its entries`);
    await assertFewElements(page);
    await page.goto(`${agent.origin}/ui#/n/net1/t/large`);
    await untilKeys(0, 50);
    await page.click("#page-next");
    await untilKeys(50, 50);
    await page.reload();
    await untilKeys(50, 50);
    await page.goBack();
    await untilKeys(0, 50);
    await page.fill("#search", "key-077");
    await untilShown(page, "#entries-count", "more than 50 matching");
    await page.click("#page-next");
    await untilTexts(page, "#entries-count", ["100 matching of 100,000"]);
    await assertOnScreen(page, "#entries tbody tr");
    await page.click("#page-previous");
    await untilKeys(7700, 50);
  });
});

test("each table of the agents themselves lists the entries that it counts", async (t) => {
  const [agent] = await Agent.startChain(t, 2);
  await withPage(agent, "/ui#/n/_cluster", async (page) => {
    const rows = page.locator("#tables-table tbody tr");
    await until(async () => (await rows.count()) > 1);
    for (const row of await rows.all()) {
      await row.locator("a").click();
      await untilTexts(page, "#entries-of", [await row.locator("a").textContent()]);
      await until(async () => String(await page.locator("#entries tbody tr").count()) === await row.locator("td").nth(1).textContent());
    }
  });
});

test("the outage of one of two agents on one machine is one finding, and the states of its entry follow it", async (t) => {
  const [first, second] = await Agent.startChain(t, 2, ["--preset", "fast"]);
  await second.put("net1", "table1", [["key1", "value1"]]);
  await withPage(first, "/ui", (cluster) => withPage(first, "/ui#/n/net1/t/table1/e/key1", async (tables) => {
    await untilShown(tables, "#entry .pill", "alive");
    await second.kill();
    await untilShown(tables, "#status-count", "1 finding");
    await untilShown(tables, "#entry-note", "owner");
    assert.ok(await tables.isHidden("#entry .pill"));
    await untilShown(cluster, "#cluster-findings", "refuses connections to NetworkDB");
    await untilTexts(cluster, "#verdict h2", ["1 finding"]);
  }, { mayFail: true }));
});
