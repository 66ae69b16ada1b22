// The tables tab with responses that a small cluster does not give, and its decoders.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertFewElements, until, untilShown, untilTexts, usePages } from "./browser.js";
import { small } from "./clusters.js";

const open = usePages();

test("of a thousand members, the broken ones come first, and all can be paged and filtered", async (t) => {
  const states = { 7: "left", 400: "suspect", 900: "down" };
  const members = Array.from({ length: 1000 }, (_, index) => ({
    id: `m${String(index).padStart(3, "0")}`, addr: `192.0.2.1:${index}`, state: states[index] ?? "alive",
    incarnation: 0, generation: "1", round_trip_ms: 0.5, health_score: null,
  }));
  const prepare = (rig) => rig.page.route("**/v1/members", (route) => route.fulfill({ json: { members } }));
  const { page } = await open(t, small(), { hash: "#/tables", prepare });
  const ids = async () => (await page.locator("#members td.id").allTextContents()).slice(0, 4);
  await untilTexts(page, "#members-note", ["1 to 50 of 1,000"]);
  await until(ids, ["m900", "m400", "m000", "m001"]);
  await assertFewElements(page);
  await page.click("#members-on");
  await until(ids, ["m049", "m050", "m051", "m052"]);
  await page.click("#members-counts [data-state=down]");
  await until(ids, ["m900"]);
});

test("a consistency check shows each outcome, or the error of the node", async (t) => {
  const here = { time: 7, owner: "m001", is_deleted: false, version: "0".repeat(32) };
  const peer = (id, outcome, more) => ({ id, addr: "192.0.2.1:1", outcome, tables: [], differences: [], is_cut: false, ...more });
  const peers = [
    peer("m001", "equal"),
    peer("m002", "failed", { reason: "it <b>sleeps</b>" }),
    peer("m003", "differs", { tables: ["t1"], differences: [{ table: "t1", key: "<k>", here, there: null }], is_cut: true }),
  ];
  const responses = [
    { status: 404, json: { detail: "this node is not attached to network net1" } },
    { json: { network: "net1", is_consistent: false, digest: "ab".repeat(16), peers } },
  ];
  const { page } = await open(t, small(), { hash: "#/tables" });
  await page.route("**/consistency", (route) => route.fulfill(responses.shift()));
  const button = page.locator("#networks-table button").first();
  await button.click();
  await untilShown(page, "#check", "not attached to network net1");
  await button.click();
  for (const part of ["agrees", "differs", "t1 / <k>", "it <b>sleeps</b>", "there nothing", "More keys differ"]) await untilShown(page, "#check", part);
  await until(async () => /^1 of 3 differ at \d\d:/.test(await button.textContent()));
});

test("the tables say nothing before the first answer, and name the reason of a removal", async (t) => {
  let answer;
  const answered = new Promise((resolve) => {
    answer = resolve;
  });
  const removal = { network: "net1", table: "table1", key: "key1", reason: "expired" };
  const prepare = async ({ page }) => {
    await page.route("**/v1/networks", (route) => answered.then(() => route.continue()));
    await page.route("**/entries?*", (route) => route.fulfill({ json: { entries: [], next: null } }));
    await page.route("**/v1/watch?*", (route) => route.fulfill({ contentType: "text/event-stream", body: `event: delete\ndata: ${JSON.stringify(removal)}\n\n` }));
  };
  const { page } = await open(t, small(), { hash: "#/tables", prepare });
  await untilShown(page, "#events-list", "table1: expired");
  assert.equal(await page.locator("#networks-table .empty").isVisible(), false);
  answer();
  await untilTexts(page, "#entries-table .empty", ["No entries."]);
});

test("records, text and other bytes are decoded, and no bytes cause an error", async (t) => {
  const { page } = await open(t, small(), { hash: "#/tables" });
  const decoded = await page.evaluate(async () => {
    const { preview, recordOf, hexDump, sizeOf } = await import("/ui/value.js");
    const base64 = (bytes) => btoa(String.fromCharCode(...bytes));
    const field = (number, bytes) => [number * 8 + 2, bytes.length, ...bytes];
    const text = (number, value) => field(number, new TextEncoder().encode(value));
    const read = (table, bytes) => recordOf(table, Uint8Array.from(bytes));
    const peer = [...text(1, "10.0.0.3/24"), ...text(2, "02:42"), ...text(3, "192.0.2.1")];
    const port = [...text(1, "web"), 16, 1, 24, 80, 32, 144, 63];
    const endpoint = [...text(5, "10.0.0.4"), ...field(6, port), ...text(8, "web.1"), 72, 1];
    const errors = [];
    for (let round = 0; round < 2000; round += 1) {
      const bytes = crypto.getRandomValues(new Uint8Array(round % 40));
      try {
        recordOf("endpoint_table", bytes);
        preview("endpoint_table", base64(bytes));
        hexDump(bytes);
      } catch (error) {
        errors.push(`${bytes}: ${error}`);
      }
    }
    return {
      peer: preview("overlay_peer_table", base64(peer)),
      endpoint: read("endpoint_table", endpoint),
      unread: [read("endpoint_table", endpoint.slice(0, -1)), read("overlay_peer_table", [8, 1]), read("table1", peer)],
      previews: [preview("table1", btoa("two\nlines")), preview("table1", base64([0, 255]))],
      sizes: ["", "YQ==", "YWI=", "YWJj"].map(sizeOf),
      long: preview("table1", btoa("x".repeat(100_000))).length,
      errors,
    };
  });
  assert.deepEqual(decoded, {
    peer: "endpoint IP 10.0.0.3/24, endpoint MAC 02:42, tunnel endpoint IP 192.0.2.1",
    endpoint: [
      ["endpoint IP", "10.0.0.4"],
      ["ingress port", [["name", "web"], ["protocol", "UDP"], ["target port", "80"], ["published port", "8080"]]],
      ["task alias", "web.1"],
      ["service disabled", "yes"],
    ],
    unread: [null, null, null],
    previews: ["two↵lines", "‹hex› 00 ff"],
    sizes: [0, 1, 2, 3],
    long: 120,
    errors: [],
  });
});

test("events are read from a stream that arrives letter by letter", async (t) => {
  const { page } = await open(t, small(), { hash: "#/tables" });
  const events = await page.evaluate(async (stream) => {
    const { EventReader } = await import("/ui/api.js");
    const all = [];
    const reader = new EventReader((...event) => all.push(event));
    for (const letter of stream) reader.read(letter);
    return all;
  }, ": hi\r\n\nevent: a\ndata: {}\nid: 7\n\ndata:1\ndata: 2\r\n\nid:\nevent: b\ndata: x\n\n");
  assert.deepEqual(events, [["a", "{}", "7"], ["", "1\n2", undefined], ["b", "x", ""]]);
});

test("the form for the token is not covered by an entry, and a withdrawn token takes the entry from the screen", async (t) => {
  const prepare = ({ mock }) => Object.assign(mock, { token: "secret" });
  const { page, mock } = await open(t, small(), { hash: `#/n/${small().networks[0].id}/t/table1/e/key1`, width: 375, prepare });
  await page.locator("#token:focus").fill("secret");
  await page.click("#ask-form button");
  await untilShown(page, "#entry", "value1");
  mock.token = "other";
  await page.locator("#token:focus").waitFor();
  assert.ok(await page.isHidden("#entry"));
  assert.doesNotMatch(await page.locator("#entry").textContent(), /key1|value1/);
});
