// The events tab, and the words "this host" in findings.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertFewElements, until, untilShown, untilTexts, usePages } from "./browser.js";
import { bare, idOf, night, NOW, small } from "./clusters.js";

const open = usePages();

const openTimeline = (t, events, cluster = small()) =>
  open(t, cluster, { hash: "#/events", timezoneId: "UTC", prepare: ({ mock }) => Object.assign(mock, { events }) });

/** Returns the name of each line, with the class, the start and the width of its bars in percent. */
const lines = (page) => page.locator(".lines li").evaluateAll((all) => all.map((line) => [
  line.querySelector(".who").textContent,
  ...[...line.querySelectorAll("rect")].map((it) => ["class", "x", "width"].map((name) => it.getAttribute(name)).join(" ")),
]));

test("outages and findings are bars on the lines of their hosts, by the clock of the node", async (t) => {
  const { page, mock } = await openTimeline(t, night(bare(4)));
  await until(() => lines(page), [
    ["host1", "finding 50.00% 4.17%"], ["host3", "outage 87.50% 12.50%"], ["host4"], ["host2 (former)", "outage 25.00% 50.00%"],
  ]);
  await untilTexts(page, ".story li:is(:first-child, :nth-child(2), :last-child)", [
    "Jan 4 09:00:00host3went down; it ran postgres",
    "Jan 4 07:00:00host1changed network edge: mtu (9 times until Jan 4 07:30:00; at some time since Jan 4 05:00:00)",
    "Jan 3 18:00:00host2went down; it ran db, wiki-web-1",
  ]);
  await untilTexts(page, ".missing", [
    "host3 is down, so events that only it has seen are missing.", "host4 is silent, so events that only it has seen are missing.",
  ]);
  assert.equal(mock.count("/v1/cluster"), 0);
});

test("an end closes the latest bar, and a far time has its year", async (t) => {
  const ago = (hours) => NOW - hours * 3_600_000;
  const event = (hours, kind, host, more) => ({ time_ms: ago(hours), kind, subject: host, node: idOf(host), host, text: kind, witnesses: 1, ...more });
  const events = [
    event(18, "host-down", "host1"),
    event(12, "host-down", "host1"),
    event(12, "host-down", "host2"),
    event(6, "host-returned", "host1", { began_ms: ago(12) }),
    event(6, "host-removed", "host1", { subject: "host2", began_ms: ago(12) }),
    event(-365 * 24, "key-rotated", "host1"),
  ];
  const { page } = await openTimeline(t, { ...night(bare(1)), events, ongoing: [] });
  await until(() => lines(page), [["host1", "outage 25.00% 0.80%", "outage 50.00% 25.00%"], ["host2 (former)", "outage 50.00% 25.00%"]]);
  await untilTexts(page, ".story li:first-child time", ["Jan 4 2032 12:00:00"]);
});

test("the period selects the events, and an outage from before it fills the line", async (t) => {
  const { page } = await openTimeline(t, night(small()));
  await untilTexts(page, "#timeline-count", ["7 events"]);
  await page.selectOption("#timeline-range", "168");
  await untilShown(page, ".story", "created network edge");
  await page.selectOption("#timeline-range", "1");
  await untilTexts(page, "#timeline-list p", ["went down; it ran postgres (before this period, and still so)"]);
  await until(() => lines(page), [["host1"], ["host3", "outage 0.00% 100.00%"]]);
});

test("foreign text stays text, and a flood keeps the page small", async (t) => {
  const hostile = "<img src=x onerror=alert(1)>\u202e";
  const events = Array.from({ length: 5000 }, (_, index) =>
    ({ time_ms: NOW - 5000 + index, kind: "finding-began", subject: `${index}`, node: "evil", host: hostile, text: hostile, witnesses: 1 }));
  const { page } = await openTimeline(t, { ...night(bare(200)), events });
  await untilTexts(page, ".story li:first-child p", ["<img src=x onerror=alert(1)>\\u202e"]);
  assert.equal(await page.locator("img").count(), 0);
  await assertFewElements(page);
  await page.click("#timeline-list .expand");
  await until(() => page.locator(".story li").count(), 200);
});

test("an error of the node is shown, and the last events stay", async (t) => {
  const { page, mock } = await openTimeline(t, night(small()));
  await untilTexts(page, "#timeline-count", ["7 events"]);
  mock.errors.set("/v1/events", 503);
  await page.selectOption("#timeline-range", "168");
  await untilShown(page, "#timeline-error", "Status 503");
  await untilTexts(page, "#timeline-count", ["7 events"]);
});

const hoursAgo = (hours) => NOW - hours * 3_600_000;
const ofHost = (hours, kind, host, text, more) => ({ time_ms: hoursAgo(hours), kind, subject: host, node: idOf(host), host, text, witnesses: 1, ...more });
const allUp = (events, ongoing = []) => ({ now_ms: NOW, hosts: bare(2).hosts, events, ongoing });

test("after flapping, each outage has its own bar, and the newest line tells the present state", async (t) => {
  const spans = [[18, 17.7], [15, 14.7], [12, 11.7]].map((it) => it.map(hoursAgo));
  const down = ofHost(3, "host-down", "host2", "went down");
  const { page } = await openTimeline(t, allUp([
    ofHost(18, "host-down", "host2", "went down", { repeats: { count: 3, last_ms: hoursAgo(12) }, spans_ms: spans }),
    ofHost(17.7, "host-returned", "host2", "returned after 18 min", { repeats: { count: 3, last_ms: hoursAgo(11.7) } }),
    down,
  ], [down]));
  await until(() => lines(page), [["host1"], ["host2", "outage 25.00% 1.25%", "outage 37.50% 1.25%", "outage 50.00% 1.25%", "outage 87.50% 12.50%"]]);
  await untilTexts(page, ".story li:first-child[data-tone=bad] p", ["went down"]);
});

test("an outage changes its words when the containers stop answering, and a phone shows its times", async (t) => {
  const down = ofHost(12, "host-down", "host2", "went down, but its containers still answer");
  const silent = ofHost(6, "host-containers", "host2", "is still down, and its containers no longer answer", { began_ms: hoursAgo(12) });
  const events = allUp([down, silent], [{ ...down, text: "went down" }]);
  const { page } = await open(t, small(), { hash: "#/events", width: 375, timezoneId: "UTC", prepare: ({ mock }) => Object.assign(mock, { events }) });
  await page.locator(".lines li:last-child svg").click();
  await untilTexts(page, ".periods p", [`Jan 4 00:00:00 to Jan 4 06:00:00: ${down.text}`, `Jan 4 06:00:00 to now: ${silent.text}`]);
  await untilTexts(page, ".story li:first-child p", [silent.text]);
});

test("a removed host keeps an outage that began before the period, and the period outlasts a reload", async (t) => {
  const removal = ofHost(6, "host-removed", "host1", "removed host9", { subject: "host9", removed_host: "host9", began_ms: hoursAgo(36) });
  const { page } = await openTimeline(t, allUp([ofHost(36, "host-down", "host9", "went down"), removal]));
  await until(() => lines(page), [["host1"], ["host2"], ["host9 (former)", "outage 0.00% 75.00%"]]);
  await page.selectOption("#timeline-range", "168");
  await page.reload();
  await untilTexts(page, "#timeline-count", ["2 events"]);
});
