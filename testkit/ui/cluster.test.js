// Content and use of the cluster tab.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertOnScreen, until, untilShown, untilTexts, usePages } from "./browser.js";
import { bare, broken, container, idOf, large, network, small } from "./clusters.js";

const HOSTS = ".host .head strong";
const CONTAINERS = ".container strong";
const NETWORKS = "#cluster-networks h3";
const SERVICES = "#cluster-services h3";

const open = usePages();

const focusedText = (page) => page.evaluate(() => document.activeElement.textContent);

test("the first screen shows hosts, containers, networks and services by name", async (t) => {
  const { page } = await open(t, small());
  await untilTexts(page, HOSTS, ["host1", "host2", "host3"]);
  await untilTexts(page, CONTAINERS, ["web1", "api", "web2", "postgres"]);
  await untilTexts(page, NETWORKS, ["app", "data"]);
  await untilTexts(page, "#cluster-services .members li > :first-child", ["web1", "web2"]);
  await untilTexts(page, "#verdict p", ["3 hosts, 4 containers, 2 networks, 1 service"]);
  await untilTexts(page, "#node-name", ["host1"]);
  await assertOnScreen(page, "text=host3", NETWORKS, SERVICES);
  const [web1, , web2, postgres] = await page.locator(".container").evaluateAll((all) => all.map((it) => getComputedStyle(it).borderLeftColor));
  assert.equal(web1, web2);
  assert.notEqual(web1, postgres);
});

test("a new container appears within 2 s of the page's clock, even if each response takes 500 ms", async (t) => {
  const held = [];
  const { page, mock } = await open(t, small(), {
    async prepare(rig) {
      rig.mock.beforeCluster = () => new Promise((resolve) => held.push(resolve));
      await rig.page.clock.install({ time: 0 });
      await rig.page.clock.pauseAt(60_000);
    },
  });
  const respond = async () => {
    await until(() => held.length, 1);
    await page.clock.runFor(500);
    held.pop()();
  };
  // The worst moment: the node has just collected its answer.
  await until(() => held.length, 1);
  mock.cluster.containers.push(container("fresh", "host3", "app", "10.0.0.9"));
  await respond();
  await untilTexts(page, CONTAINERS, ["web1", "api", "web2", "postgres"]);
  await page.clock.runFor(1000);
  await respond();
  await untilTexts(page, CONTAINERS, ["web1", "api", "web2", "fresh", "postgres"]);
});

test("only the findings decide the verdict", async (t) => {
  const cluster = small();
  cluster.hosts[2].state = "hibernating";
  const { page, mock } = await open(t, cluster);
  await untilShown(page, ".host .pill", "hibernating");
  await untilTexts(page, "#verdict h2", ["All is well"]);
  cluster.findings.push({ kind: "clock", text: "the clock is late", value: "by 9 s", remedy: "set it", steps: [{ words: "Set it." }], nodes: [idOf("host2")] });
  await untilTexts(page, ".problems > li > *", ["clock the clock is late by 9 s Reported by host2", "Set it."]);
  await untilTexts(page, "#verdict h2, #said", ["1 finding", "1 finding"]);
  mock.errors.set("/v1/cluster", 503);
  await untilTexts(page, "#verdict h2", ["No verdict"]);
  mock.errors.clear();
  await untilTexts(page, "#verdict h2", ["1 finding"]);
});

test("an outage shows its time, the last containers and the notes, and a command can be copied", async (t) => {
  const cluster = broken(small());
  cluster.notes = [{ text: "db runs twice; stop one", summary: "db runs twice", steps: [{ words: "Stop one." }], nodes: [idOf("host2")] }];
  const { page } = await open(t, cluster, { permissions: ["clipboard-read", "clipboard-write"] });
  await untilShown(page, ".host .pill", "down for 5 min");
  await untilShown(page, ".host .note", `Last ran: ${cluster.hosts[2].last_containers[0].name}`);
  await untilTexts(page, ".notes > li > *", ["note db runs twice Reported by host2", "Stop one."]);
  await untilShown(page, ".steps li", "If it was rebuilt, run:sudo networkdb invite");
  await page.locator(".steps li", { hasText: "rebuilt" }).locator("button").click();
  await until(() => page.evaluate(() => navigator.clipboard.readText()), "sudo networkdb invite");
});

test("each service shows the health that a container has in it, and counts those that keep crashing", async (t) => {
  const cluster = small();
  cluster.services.push({ ...cluster.services[0], name: "write" });
  cluster.containers[0].services = [{ name: "web", health: "not-ready" }, { name: "write", health: "ready" }];
  const { page } = await open(t, cluster);
  await untilTexts(page, "#cluster-services .head .pill", ["1 of 2 ready", "1 of 1 ready"]);
  cluster.crashing = [{ ...cluster.containers[0], name: "web3", addresses: [], services: [{ name: "web", health: "crashing" }] }];
  await untilTexts(page, "#cluster-services .head .pill", ["1 of 3 ready", "1 of 1 ready"]);
  cluster.stopped = [{ ...cluster.crashing[0], name: "web4", services: [{ name: "web", health: "stopped" }] }];
  await untilTexts(page, "#cluster-services .head .pill", ["1 of 4 ready, 1 stopped", "1 of 1 ready"]);
});

test("a service is not green while a tunnel to one of its containers is broken", async (t) => {
  const cluster = small();
  const { page } = await open(t, cluster);
  const pill = page.locator("#cluster-services .head", { hasText: "web" }).locator(".pill");
  await until(() => pill.getAttribute("data-state"), "good");
  cluster.hosts[0].broken_tunnels.push({ to: idOf("host2"), network: idOf("app"), state: "unreachable" });
  await until(() => pill.getAttribute("data-state"), "warn");
  assert.match(await pill.textContent(), /behind a broken tunnel/);
});

test("broken hosts of a large cluster come first, and all others can be shown", async (t) => {
  const { page } = await open(t, broken(large()));
  await until(async () => (await page.locator(HOSTS).allTextContents()).slice(0, 4), ["host200", "host77", "host1", "host198"]);
  await page.locator("#cluster-hosts .expand").press("Enter");
  await until(() => page.locator(HOSTS).count(), 200);
  assert.equal(await focusedText(page), await page.locator(HOSTS).nth(48).textContent());
});

test("the search filters all sections by name or address", async (t) => {
  const { page } = await open(t, broken(small()));
  for (const [query, hosts, containers, networks, services, tunnels, findings] of [
    ["WEB1", ["host1"], ["web1"], ["app"], ["web"], 0, 0],
    ["10.1.0.7", ["host2"], ["api"], ["app", "data"], [], 0, 0],
    ["data", ["host2"], ["api"], ["data"], [], 0, 0],
    ["10.0.0.2", ["host1", "host2"], ["web1", "web2"], ["app"], ["web"], 1, 0],
    ["192.0.2.1", ["host1"], ["web1"], ["app"], ["web"], 1, 2],
    ["host3", ["host3"], [], [], [], 0, 1],
    ["nothing", [], [], [], [], 0, 0],
  ]) {
    await page.fill("#cluster-search", query);
    for (const [selector, names] of [[HOSTS, hosts], [CONTAINERS, containers], [NETWORKS, networks], [SERVICES, services]]) {
      await untilTexts(page, selector, names);
    }
    assert.deepEqual([await page.locator(".tunnel").count(), await page.locator(".problems > li").count()], [tunnels, findings], query);
  }
  await untilTexts(page, "#verdict h2, #cluster-findings p", ["2 findings", "The search hides 2 findings."]);
});

test("an exact match among 4,000 containers comes first", async (t) => {
  const cluster = large();
  cluster.containers.push(container("zeta", "host150", "app", "10.0.2.1"));
  const { page } = await open(t, cluster);
  await untilShown(page, HOSTS, "host1");
  await page.fill("#cluster-search", "10.0.2.1");
  await until(() => page.locator(HOSTS).first().textContent(), "host150");
  await untilShown(page, "#cluster-networks .members", "zeta");
  await page.keyboard.press("Enter");
  await untilTexts(page, "#details h2", ["container zeta"]);
});

test("a selection shows details, highlights members and survives a reload", async (t) => {
  const { page, mock } = await open(t, small());
  await page.click(`${SERVICES} a`);
  await untilShown(page, "#details", "8080:80/tcp");
  await untilTexts(page, ".container[data-related] strong", ["web1", "web2"]);
  await page.click("#details .tag");
  await untilShown(page, "#details", "10.0.0.0/16");
  await page.click("#details a:text-is('api')");
  await untilTexts(page, "#details dd", ["host2", "app", "10.0.0.7", "data", "10.1.0.7"]);
  await page.reload();
  await untilTexts(page, "#details h2", ["container api"]);
  mock.cluster.containers = [];
  await untilTexts(page, "#details h2", ["Not found"]);
});

test("the keyboard reaches, opens and closes everything", async (t) => {
  const { page } = await open(t, small());
  await untilShown(page, HOSTS, "host1");
  const stops = [];
  while (stops.at(-1) !== "API description") {
    await page.keyboard.press("Tab");
    stops.push(await focusedText(page));
    assert.notEqual(await page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle), "none", stops.at(-1));
    assert.ok(stops.length < 60);
  }
  for (const name of ["Tables", "host3", "postgres", "data", "web"]) assert.ok(stops.includes(name), name);
  await page.keyboard.press("/");
  await page.keyboard.type("db");
  await untilTexts(page, CONTAINERS, ["postgres"]);
  for (const key of ["Tab", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await untilTexts(page, "#details:focus h2", ["container postgres"]);
  await page.keyboard.press("Escape");
  await untilTexts(page, ".container:focus strong", ["postgres"]);
  assert.ok(await page.isHidden("#details"));
});

test("updates keep focus and scroll position, and an equal response changes no element", async (t) => {
  const { page, mock } = await open(t, large(), { height: 400 });
  await page.locator(".host .head", { hasText: "host40" }).focus();
  mock.cluster.hosts.find((it) => it.name === "host40").state = "old";
  await until(() => page.locator(HOSTS).first().textContent(), "host40");
  assert.equal(await focusedText(page), "host40old");
  await page.evaluate(() => {
    scrollTo(0, 700);
    window.changes = 0;
    new MutationObserver((records) => {
      window.changes += records.filter((it) => it.type !== "attributes" || it.target.getAttribute(it.attributeName) !== it.oldValue).length;
    }).observe(document.querySelector("main"), { subtree: true, childList: true, characterData: true, attributeOldValue: true });
  });
  const before = mock.count("/v1/cluster");
  await until(() => mock.count("/v1/cluster") >= before + 2);
  assert.deepEqual(await page.evaluate(() => [window.changes, scrollY]), [0, 700]);
});

test("markup and control characters stay text", async (t) => {
  const name = (kind) => `<img src=x onerror=alert(1)>${kind}\u202e\u0007"'/?#%${"x".repeat(100)}`;
  const shown = (kind) => name(kind).replace("\u202e\u0007", "\\u202e\\u0007");
  const cluster = broken(small());
  Object.assign(cluster.hosts[0], { name: name("host"), reason: name("reason"), version: name("version") });
  cluster.networks[0].name = name("network");
  cluster.services = [{ ...cluster.services[0], name: name("service") }];
  Object.assign(cluster.containers[0], { name: name("container"), services: [{ name: name("service"), health: "ready" }], aliases: [name("alias")] });
  Object.assign(cluster.findings[0], { kind: name("kind"), text: name("text"), value: name("value"), steps: [{ words: name("remedy"), command: name("command") }] });
  const { page } = await open(t, cluster, { width: 390 });
  for (const kind of ["reason", "kind", "text", "value", "remedy", "command"]) await untilShown(page, "main", shown(kind));
  for (const kind of ["host", "network", "service", "container"]) {
    await page.locator(`#cluster-sections a[href^="#/${kind}/"]:visible`, { hasText: shown(kind) }).first().press("Enter");
    await untilTexts(page, "#details h2", [`${kind} ${shown(kind)}`]);
    assert.deepEqual(await page.evaluate(() => ({
      images: document.querySelectorAll("img, [onerror]").length,
      hasControls: ["\u202e", "\u0007"].some((it) => document.documentElement.outerHTML.includes(it)),
      isTooWide: [document.documentElement, document.getElementById("details")].some((it) => it.scrollWidth > it.clientWidth),
    })), { images: 0, hasControls: false, isTooWide: false }, kind);
  }
  await page.click("#tables-tab");
  await untilShown(page, "#members", shown("host"));
  await untilShown(page, "#networks", shown("network"));
});

test("empty sections name the command that fills them", async (t) => {
  const { page, mock } = await open(t, bare(1));
  await untilShown(page, "#cluster-networks", "networkdb network create app");
  await untilShown(page, "#cluster-hosts", "networkdb add");
  mock.cluster.networks.push(network("a;b", 0), network("shop", 1));
  await untilShown(page, "#cluster-hosts", "docker run -d --name web --network shop nginx");
  await untilShown(page, "#cluster-services", "networkdb service create --network shop web");
});

test("networks of single hosts stay apart, and unknown ids do no harm", async (t) => {
  const cluster = bare(2);
  cluster.networks = ["host1", "host2"].map((host) => ({ ...network("bridge", 0), node: idOf(host) }));
  cluster.containers = [container("one", "host1", "bridge", "10.0.0.2"), container("two", "host2", "bridge", "10.0.0.2"), container("early", "host1", "new", "10.9.0.2")];
  cluster.hosts[0].broken_tunnels.push({ to: idOf("gone"), network: idOf("new"), state: "mtu-mismatch" });
  const { page } = await open(t, cluster);
  await untilTexts(page, CONTAINERS, ["early", "one", "two"]);
  await untilTexts(page, "#cluster-networks .members .item", ["one", "host1", "two", "host2"]);
  await untilTexts(page, "#cluster-networks .head .count", ["1 container on 1 host", "1 container on 1 host"]);
  await untilShown(page, ".tunnel", `host1 → ${idOf("gone").slice(0, 12)} MTU mismatch`);
});

test("an isolated network shows its refusals as text, and the clients that each container admits", async (t) => {
  const cluster = small();
  Object.assign(cluster.networks[1], {
    isolated: "watch",
    refused: [{ client: "<b>shop/api", server: "shop/db", protocol: "tcp", port: 5432 }],
    suggested_labels: { "shop/db": "web:5432,api:5432" },
  });
  Object.assign(cluster.containers[3], { identity: "shop/api" });
  Object.assign(cluster.containers[4], { identity: "shop/db", admits: ["shop/web:5432"] });
  const { page } = await open(t, cluster);
  await untilShown(page, "#cluster-networks .note", "watched, 1 would be refused");
  await page.locator(NETWORKS, { hasText: "data" }).getByText("data").click();
  await untilTexts(page, ".rules li", [
    "<b>shop/api → shop/db:5432/tcp", "shop/db: networkdb.allow=web:5432,api:5432", "shop/api admits nobody", "shop/db admits shop/web:5432",
  ]);
});

test("a drained host that is down has the time of its outage, and no red border", async (t) => {
  const cluster = small();
  Object.assign(cluster.hosts[1], { state: "down", drained: true, down_seconds: 14 });
  const { page } = await open(t, cluster);
  await untilShown(page, ".host", "down for 14 s, drained");
  assert.equal(await page.locator(".host[data-tone=bad]").count(), 0);
});

test("a service on a host whose agent is down still has its container, and the search finds it", async (t) => {
  const cluster = small();
  const last = cluster.containers.filter((it) => it.name === "web2");
  cluster.containers = cluster.containers.filter((it) => it.name === "postgres");
  const down = { state: "down", reason: "Connection refused (os error 111)", containers: undefined, last_containers: last };
  Object.assign(cluster.hosts[1], down, { is_forwarding: true });
  const { page } = await open(t, cluster);
  await untilTexts(page, "#cluster-services .pill", ["1 last seen on a host whose agent is down"]);
  await untilShown(page, ".host", "its containers still answer");
  cluster.hosts[1].is_forwarding = false;
  await untilTexts(page, "#cluster-services .pill", ["1 on a host whose agent does not answer"]);
  assert.doesNotMatch(await page.locator("#cluster-hosts").textContent(), /os error/);
  await page.fill("#cluster-search", "web2");
  await untilTexts(page, ".host .head strong", ["host2"]);
});
