// Writes `docs/ui.png` and `docs/ui-dark.png`: the page of the demo in both themes.

import assert from "node:assert/strict";
import { join } from "node:path";
import { untilShown } from "./browser.js";
import { ROOT } from "./agents.js";
import { withDemo } from "./demo.js";

// The low window makes a picture end where the page ends.
await withDemo({ width: 1100, height: 300, deviceScaleFactor: 1.5 }, async (page, faults) => {
  await untilShown(page, "#cluster-services", "2 of 2 ready");
  assert.deepEqual(faults, []);
  for (const [colorScheme, name] of [["light", "ui.png"], ["dark", "ui-dark.png"]]) {
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: join(ROOT, "docs", name), fullPage: true });
    console.log(`wrote docs/${name}`);
  }
});
