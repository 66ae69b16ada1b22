// Starts Chromium, and opens pages that record their errors and requests.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { after, before } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";
import { Mock } from "./mock.js";

/** Deadline for a state that a test waits for. */
const DEADLINE_MS = Number(process.env.TESTKIT_UI_DEADLINE_MS ?? 60_000);
const POLL_MS = 20;

/** Starts the `chromium` of the `PATH`. */
export function launch() {
  const executablePath = process.env.PATH.split(delimiter).map((dir) => join(dir, "chromium")).find(existsSync);
  assert.ok(executablePath, "chromium is not in the PATH");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/**
 * Opens an empty page. `faults` collects script errors, violations of the policy, dialogs and requests to other servers.
 * Without `mayFail`, it also collects requests that fail.
 */
export async function newPage(browser, origin, { width = 1400, height = 900, mayFail = true, ...options } = {}) {
  const page = await browser.newPage({ viewport: { width, height }, ...options });
  page.setDefaultTimeout(DEADLINE_MS);
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => faults.push(`dialog: ${dialog.message()}`));
  page.on("console", (message) => {
    // Chromium logs every failed request, also those that a test provokes.
    if (!mayFail || !message.text().startsWith("Failed to load resource")) faults.push(message.text());
  });
  page.on("request", (request) => {
    if (!request.url().startsWith(`${origin}/`)) faults.push(`request to ${request.url()}`);
  });
  return { page, faults };
}

/** Starts one browser for the tests of a file. Returns a function that returns it. */
export function useBrowser() {
  let browser;
  before(async () => {
    browser = await launch();
  });
  after(() => browser?.close());
  return () => browser;
}

/**
 * Starts one browser for the tests of a file. Returns a function that opens the page of a new mock server.
 * `prepare` runs before the page loads.
 */
export function usePages() {
  const browser = useBrowser();
  return async (t, cluster, { hash = "", prepare, ...options } = {}) => {
    const mock = await Mock.start(cluster);
    const { page, faults } = await newPage(browser(), mock.origin, options);
    t.after(async () => {
      await page.close();
      mock.close();
      assert.deepEqual(faults, []);
    });
    await prepare?.({ page, mock });
    await page.goto(`${mock.origin}/ui${hash}`);
    return { page, mock };
  };
}

/** Waits until `read` returns the expected value. */
export async function until(read, expected = true) {
  const deadline = Date.now() + DEADLINE_MS;
  let actual = await read();
  while (!isDeepStrictEqual(actual, expected) && Date.now() < deadline) {
    await sleep(POLL_MS);
    actual = await read();
  }
  assert.deepEqual(actual, expected, isDeepStrictEqual(expected, true) ? `never true: ${read}` : undefined);
}

/** Waits until the elements of a selector have exactly these texts. */
export const untilTexts = (page, selector, expected) => until(() => page.locator(selector).allTextContents(), expected);

/** Waits until a visible element of a selector contains a text. */
export const untilShown = (page, selector, text) => page.locator(selector, { hasText: text }).filter({ visible: true }).first().waitFor();

/** Fails unless the first visible element of each selector lies completely on the screen. */
export async function assertOnScreen(page, ...selectors) {
  const { width, height } = page.viewportSize();
  for (const selector of selectors) {
    const box = await page.locator(selector).filter({ visible: true }).first().boundingBox();
    assert.ok(box.x >= 0 && box.y >= 0 && box.x + box.width <= width && box.y + box.height <= height, `${selector}: ${JSON.stringify(box)}`);
  }
}

/** Fails if the page has as many elements as it must not have for any size of cluster. */
export async function assertFewElements(page) {
  const count = await page.locator("*").count();
  assert.ok(count < 2000, `${count} elements`);
}
