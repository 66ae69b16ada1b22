// The page of the real program. `NETWORKDB_BIN` is its path, absolute or from the root of the repository.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertOnScreen, untilShown, untilTexts } from "./browser.js";
import { withDemo } from "./demo.js";

test("the first screen of the demo shows its hosts, network and service; the tables have their names", () => withDemo({}, async (page, faults) => {
  await untilTexts(page, ".host .head strong", ["host1", "host2", "host3"]);
  await untilTexts(page, "#node-name", ["host1"]);
  await untilTexts(page, "#cluster-services .members .item", ["web1", "host1", "web2", "host2"]);
  await untilShown(page, "#cluster-services", "2 of 2 ready");
  await assertOnScreen(page, ".host:has-text('host1')", ".host:has-text('host2')", ".host:has-text('host3')",
    "#cluster-networks h3:has-text('app')", "#cluster-services h3:has-text('web')");

  await page.fill("#cluster-search", await page.locator(".container:has-text('web2') .address").textContent());
  await untilTexts(page, ".container strong", ["web2"]);

  await page.click("#cluster-networks h3 a:text-is('app')");
  await page.click("text=Show tables");
  await untilShown(page, "#tables-of", "app (");
  await untilShown(page, "#members", "host3 (");
  await untilShown(page, "#stream", "live");
  assert.deepEqual(faults, []);
}));
