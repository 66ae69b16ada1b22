// Runs `networkdb demo`, and opens its page.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { PROGRAM } from "./agents.js";
import { launch, newPage, untilTexts } from "./browser.js";

/** The demo is ended after this time, even if it has not started. */
const LIFETIME_MS = 180_000;

/** Calls `use` with the page once it shows the healthy demo, and with the faults of the page. Ends the demo afterwards. */
export async function withDemo(options, use) {
  const demo = spawn(PROGRAM, ["demo", "--network-diagnostic-port", "0"], { stdio: ["ignore", "pipe", "inherit"], timeout: LIFETIME_MS });
  await once(demo, "spawn");
  const ended = once(demo, "exit");
  let browser;
  try {
    const origin = await readOrigin(demo.stdout);
    browser = await launch();
    const { page, faults } = await newPage(browser, origin, options);
    await page.goto(`${origin}/ui`);
    await untilTexts(page, ".container strong", ["web1", "web2"]);
    await untilTexts(page, "#verdict h2, #cluster-findings li", ["All is well"]);
    await use(page, faults);
  } finally {
    await browser?.close();
    demo.kill();
    await ended;
  }
}

function readOrigin(output) {
  return new Promise((found, failed) => {
    const lines = [];
    createInterface({ input: output })
      .on("line", (line) => {
        lines.push(line);
        const match = line.match(/See the cluster at (http:\/\/localhost:\d+)\/ui/);
        if (match) found(match[1]);
      })
      .on("close", () => failed(new Error(`the demo ended without an address:\n${lines.join("\n")}`)));
  });
}
