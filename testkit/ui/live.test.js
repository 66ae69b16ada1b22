// The tables tab of real agents: the cases that run on each push.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Agent, untilLive, useAgentPages } from "./agents.js";
import { until, untilShown } from "./browser.js";

const withPage = useAgentPages();

test("a write on another node appears, and all nodes agree", async (t) => {
  const [first, , third] = await Agent.startChain(t, 3);
  await first.put("net1", "table1", [["before", "v"]]);
  await withPage(first, "/ui#/n/net1/t/table1", async (page) => {
    await untilLive(page);
    await untilShown(page, "#entries-table", "before");
    const took = [];
    for (let index = 0; index < 5; index += 1) {
      const key = `written-${index}`;
      const start = Date.now();
      await third.put("net1", "table1", [[key, "v"]]);
      await untilShown(page, "#events-list", key);
      await untilShown(page, "#entries-table", key);
      took.push(Date.now() - start);
    }
    t.diagnostic(`milliseconds from a write on another node to the page: ${took.join(", ")}`);
    const check = page.locator("#networks-table button").first();
    await check.click();
    await until(async () => /^all agree at \d\d:/.test(await check.textContent()));
    await until(() => page.locator("#check [data-state=good]").count(), 2);
  });
});

test("hostile names of nodes, networks, tables and keys stay text", async (t) => {
  const script = "<script>alert(1)</script>";
  const id = "<img src=x onerror=alert(2)>";
  const hostname = "<script>alert(3)</script>";
  const cluster = "\"><svg onload=alert(4)>";
  const network = "<iframe srcdoc='<script>alert(5)</script>'>";
  const long = `\u202e\u0001'"</td>&amp;${"x".repeat(200)}`;
  const escaped = (text) => text.replace("\u202e", "\\u202e").replace("\u0001", "\\u0001");
  const agent = await Agent.start(t, id, ["--hostname", hostname, "--cluster", cluster]);
  await agent.attach(network);
  for (const table of [script, "{{constructor}}"]) {
    await agent.put(network, table, [[script, "<img src=x onerror=alert(6)>"], [long, "\0\x01\x02"], ["..", ""]]);
  }
  const place = `#/n/${encodeURIComponent(network)}/t/${encodeURIComponent(script)}`;
  await withPage(agent, `/ui${place}`, async (page) => {
    await untilLive(page);
    for (const text of [script, network, id, hostname, cluster, escaped(long.slice(0, 17))]) {
      await until(async () => (await page.innerText("body")).includes(text));
    }
    for (const [index, key] of [script, long, ".."].entries()) {
      await agent.put(network, script, [[key, `changed ${index}`]]);
      await untilShown(page, "#events-list", escaped(key));
      await page.evaluate((hash) => Object.assign(location, { hash }).hash, `${place}/e/${encodeURIComponent(key)}`);
      await untilShown(page, "#entry", `changed ${index}`);
    }
    assert.equal(await page.locator("script:not([src]), img, iframe, main svg:not([role=img]), [onload], [onerror], [style]").count(), 0);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= window.innerWidth));
  });
});
