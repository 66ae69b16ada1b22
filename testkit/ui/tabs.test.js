// The two tabs: their addresses, their requests, and the parts that they share.

import assert from "node:assert/strict";
import { test } from "node:test";
import { until, untilShown, untilTexts, usePages } from "./browser.js";
import { idOf, small } from "./clusters.js";

const open = usePages();

const TABS = [["cluster", "", ".host", "web1"], ["tables", "#/tables", "#entries", "value1"]];

/** Lets the test advance the clock of the page, and records each request at the moment the page makes it. */
async function recordRequests({ page }) {
  await page.clock.install();
  await page.addInitScript(() => {
    const real = fetch;
    Object.assign(window, { requested: [], pending: 0 });
    window.fetch = (target, options) => {
      window.requested.push(target.split("?")[0]);
      window.pending += 1;
      return real(target, options).finally(() => {
        window.pending -= 1;
      });
    };
  });
}

/** Returns the paths that the page requests in half a minute of its clock, after running requests have ended. */
async function requestsOf(page) {
  const advance = async (steps) => {
    for (let step = 0; step < steps; step += 1) {
      await until(() => page.evaluate(() => window.pending), 0);
      await page.clock.runFor(5000);
    }
  };
  await advance(2);
  await page.evaluate(() => window.requested.splice(0));
  await advance(6);
  return [...new Set(await page.evaluate(() => window.requested))].sort();
}

// Headless Chromium has no hidden pages.
const setHidden = (page, value) => page.evaluate((isHidden) => {
  Object.defineProperty(document, "hidden", { value: isHidden, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
}, value);

test("each tab requests only its own data", async (t) => {
  const { page, mock } = await open(t, small(), { prepare: recordRequests });
  await untilShown(page, ".host", "web1");
  assert.deepEqual([...new Set(mock.requests)].sort(), ["/v1/cluster", "/v1/node"]);
  await page.click("#tables-tab");
  await untilShown(page, "#entries", "value1");
  await until(() => mock.streams, 1);
  const paths = await requestsOf(page);
  assert.ok(paths.includes("/v1/members") && !paths.includes("/v1/cluster"), paths.join());
  await page.click("#cluster-tab");
  await until(() => mock.streams, 0);
  assert.deepEqual(await requestsOf(page), ["/v1/cluster", "/v1/node"]);
});

for (const [tab, hash, selector, text] of TABS) {
  test(`a hidden ${tab} tab requests nothing until it is shown`, async (t) => {
    const { page, mock } = await open(t, small(), { hash, prepare: recordRequests });
    await untilShown(page, selector, text);
    await setHidden(page, true);
    await until(() => mock.streams, 0);
    assert.deepEqual(await requestsOf(page), []);
    await setHidden(page, false);
    assert.ok((await requestsOf(page)).includes(tab === "cluster" ? "/v1/cluster" : "/v1/members"));
  });

  test(`the ${tab} tab asks for the token, and reports a node that does not respond`, async (t) => {
    const { page, mock } = await open(t, small(), { hash, prepare: (rig) => Object.assign(rig.mock, { token: "secret" }) });
    await page.locator("#token:focus").fill("secret");
    assert.ok(await page.isHidden(`#${tab}-view`));
    await page.keyboard.press("Enter");
    await untilShown(page, selector, text);
    mock.isGone = true;
    await untilShown(page, "#banner", "does not respond");
    await untilShown(page, selector, text);
    mock.isGone = false;
    await page.locator("#banner").waitFor({ state: "hidden" });
  });

  test(`a server without a cluster shows the tables alone at the address of the ${tab} tab`, async (t) => {
    const errors = new Map(["cluster", "hosts", "definitions/networks", "status"].map((it) => [`/v1/${it}`, 404]));
    const { page, mock } = await open(t, small(), {
      hash,
      prepare(rig) {
        rig.mock.errors = errors;
        return recordRequests(rig);
      },
    });
    await untilShown(page, "#entries", "value1");
    await untilShown(page, "#members", idOf("host2"));
    await page.locator("#tabs").waitFor({ state: "hidden" });
    await requestsOf(page);
    assert.deepEqual([...errors.keys()].map((path) => mock.count(path)), [1, 1, 1, 1]);
  });
}

test("the address of an entry opens the tables, and the link of the tab leads back to it", async (t) => {
  const { page, mock } = await open(t, small(), { hash: `#/n/${idOf("data")}/t/table1/e/key1` });
  await untilShown(page, "#entry", "value1");
  assert.equal(mock.count("/v1/cluster"), 0);
  await page.click("#cluster-tab");
  await untilShown(page, ".host", "web1");
  assert.ok(await page.isHidden("#entry"));
  await untilTexts(page, "#tabs [aria-current=page]", ["Cluster"]);
  await page.click("#tables-tab");
  await untilShown(page, "#entry", "value1");
});

test("the tables show networks and members by name, with the id beside it", async (t) => {
  const { page } = await open(t, small(), { hash: "#/tables" });
  const label = (name) => `${name} (${idOf(name).slice(0, 8)})`;
  await untilTexts(page, "#networks td.id", [label("app"), label("data")]);
  await untilTexts(page, "#members td.id", [`${label("host1")} (this)`, label("host2"), label("host3")]);
  await untilTexts(page, "#tables-of, #entries td.owner", [label("app"), label("host1")]);
  await page.fill("#members-filter", "host3");
  await untilTexts(page, "#members td.id", [label("host3")]);
});

test("the theme button overrides the theme of the system on both tabs, also after a reload", async (t) => {
  const { page } = await open(t, small(), { colorScheme: "dark" });
  const ground = (selector) => page.locator(selector).evaluate((it) => getComputedStyle(it).backgroundColor);
  const dark = await ground("#cluster-hosts");
  await page.click("#theme");
  const light = await ground("#cluster-hosts");
  assert.notEqual(light, dark);
  await page.click("#tables-tab");
  assert.equal(await ground("#members"), light);
  await page.reload();
  assert.equal(await ground("#members"), light);
  await page.click("#theme");
  assert.equal(await ground("#members"), dark);
});
