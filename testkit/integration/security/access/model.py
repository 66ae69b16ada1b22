"""Makes random projects, labels and changes in the isolated network `edge`, and tries all pairs of containers after each change.

    model.py run SEED CHANGES HOST...    needs the exported functions `on`, `inside` and `group_of`
    model.py script SEED                 prints one such state for vm/access.sh

`admits` follows the manual. The agent's own function must agree with it, and so must the packets.
"""

import itertools
import json
import os
import random
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Iterator

PROJECTS, SERVICES, PORTS = ("shop", "blog"), ("web", "db"), (80, 81)
WHO = ("web", "db", "shop/web", "blog/db", "shop/*", "blog/*", "/c0", "/c1", "/c2", "project", "all", "*", "host")
WHERE = ("", "", ":80", ":81/tcp", ":80/udp", ":81/udp", ":64-80", ":81-999/udp", ":80-95", ":*/udp")
COUNT = 6
SOCKET = "/run/networkdb/networkdb.sock"


@dataclass
class Container:
    name: str
    host: str
    identity: str | None = None
    allow: str | None = None
    # The VIP of a service that has only this container.
    vip: str | None = None
    addresses: list[str] = field(default_factory=list)
    process: subprocess.Popen | None = None

    def relabel(self, rng: random.Random) -> None:
        self.identity = f"{rng.choice(PROJECTS)}/{rng.choice(SERVICES)}" if rng.random() < 0.8 else None
        entries = [rng.choice(WHO) + rng.choice(WHERE) for _ in range(rng.randint(1, 3))]
        # Only a comma separates these two from other entries.
        spaces = (", ", ",") if {"all", "*"} & set(entries) else (" ", "  ")
        self.allow = rng.choice([None, "none", *[it.join(entries) for it in (", ", ",", *spaces)]])

    def flags(self) -> list[str]:
        return [f"--{name}={value}" for name, value in (("identity", self.identity), ("allow", self.allow)) if value]

    def tell(self, attempts: list) -> None:
        assert self.process and self.process.stdin
        print(json.dumps(attempts), file=self.process.stdin, flush=True)

    def listen(self) -> str:
        assert self.process and self.process.stdout
        return self.process.stdout.readline()


def matches(entries: list[str], project: str, client: Container, protocol: str, port: int) -> bool:
    identity = client.identity or f"/{client.name}"
    for entry in entries:
        who, _, where = entry.strip().partition(":")
        numbers, _, kind = where.replace("*", "1-65535").partition("/")
        ends = numbers.split("-")
        is_covered = not where or (kind or "tcp") == protocol and int(ends[0]) <= port <= int(ends[-1])
        names = {"all", "*", identity}
        if client.identity:
            names.add(identity.split("/")[0] + "/*")
        is_whole = "/" in who or who in ("all", "*", "host", "none")
        who = f"{project}/*" if who == "project" else who if is_whole else f"{project}/{who}"
        if who in names and is_covered:
            return True
    return False


def admits(server: Container, client: Container, protocol: str, port: int) -> bool:
    project = (server.identity or "").split("/")[0]
    return server is client or matches((server.allow or "project").replace(",", " ").split(), project, client, protocol, port)


def pairs(containers: list[Container]) -> Iterator[tuple[Container, Container, str, int]]:
    return itertools.product(containers, containers, ("tcp", "udp"), PORTS)


def on(host: str, *command: str) -> str:
    return subprocess.run(["bash", "-c", 'on "$@"', "-", host, *command], check=True, text=True, stdout=subprocess.PIPE).stdout


class Network:
    def __init__(self, rng: random.Random, hosts: list[str]) -> None:
        self.rng, self.hosts, self.containers, self.numbers = rng, hosts, [], itertools.count()
        self.counts = {True: 0, False: 0}

    def add(self, name: str, host: str) -> None:
        new, namespace = Container(name, host), f"{os.environ['HOSTS']}-{name}"
        new.relabel(self.rng)
        subprocess.run(["ip", "netns", "add", namespace], check=True)
        # Like a container of an engine, it has a process and a control group first.
        command = ["bash", "-c", 'inside "$@"', "-", name, "python3", str(Path(__file__).with_name("peer.py")), name]
        new.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert new.listen() == "ready\n"
        flags = ["--network", "edge", "--name", name, "--netns", f"/run/netns/{namespace}", *new.flags()]
        if self.rng.random() < 0.5:
            service = f"s{next(self.numbers)}"
            new.vip = on(host, "networkdb", "service", "create", "--network", "edge", service).strip()
            flags += ["--service", service]
        attached = json.loads(on(host, "networkdb", "attach", "-o", "json", *flags))
        new.addresses = [it.split("/")[0] for it in attached["addresses"]]
        self.containers.append(new)

    def remove(self, old: Container) -> None:
        assert old.process
        on(old.host, "networkdb", "detach", "--network", "edge", old.name)
        old.process.communicate("")
        subprocess.run(["ip", "netns", "delete", f"{os.environ['HOSTS']}-{old.name}"], check=True)
        self.containers.remove(old)

    def change(self) -> None:
        it, kind = self.rng.choice(self.containers), self.rng.choice(["replace", "replace", "relabel", "restart"])
        print(kind, it.name, "on host", it.host, flush=True)
        if kind == "replace":
            # On the same host, the new one gets the address of the old one.
            self.remove(it)
            self.add(it.name, self.rng.choice([it.host, *self.hosts]))
        elif kind == "relabel":
            it.relabel(self.rng)
            body = json.dumps({"identity": it.identity, "allow": it.allow})
            url = f"localhost/v1/endpoints/edge/{it.name}/access"
            on(it.host, "curl", "-fsS", "--unix-socket", SOCKET, "-X", "PUT", "--json", body, url)
        else:
            on(it.host, "sh", "-ec", "networkdb down; networkdb up >/dev/null")

    def compare_functions(self) -> None:
        request = ["curl", "-fsS", "--unix-socket", "/run/networkdb/networkdb.sock", "localhost/v1/cluster"]
        listed = json.loads(on(self.hosts[0], *request))["containers"]
        grants = {it["name"]: it.get("admits", []) for it in listed}
        for server, client, protocol, port in pairs(self.containers):
            says = server is client or matches(grants[server.name], "", client, protocol, port)
            assert says == admits(server, client, protocol, port), f"the agent says {grants[server.name]} for {server}"

    def try_all(self) -> None:
        """Repeats an admitted attempt until it passes.

        Another one must never arrive, except through a VIP whose host lacks the change.
        """
        left = {
            next(self.numbers): (*pair, address)
            for pair in pairs(self.containers)
            for address in pair[0].addresses + [pair[0].vip] * bool(pair[0].vip)
        }
        for tried in left.values():
            self.counts[admits(*tried[:4])] += 1
        end = time.monotonic() + 60
        while left:
            assert time.monotonic() < end, f"{len(left)} attempts have the wrong result, such as {next(iter(left.values()))}"
            own = {it.name: [(n, t[2], t[4], t[3]) for n, t in left.items() if t[1] is it] for it in self.containers}
            answers, arrived = {}, set()
            for attempts in own, dict.fromkeys(own, []):
                for it in self.containers:
                    it.tell(attempts[it.name])
                for it in self.containers:
                    got, numbers = json.loads(it.listen())
                    answers.update(zip((attempt[0] for attempt in attempts[it.name]), got))
                    arrived.update(numbers)
            for number, tried in list(left.items()):
                server, address = tried[0], tried[4]
                if admits(*tried[:4]):
                    is_right = answers[number] == server.name
                else:
                    is_right = number not in arrived and not answers[number]
                    assert is_right or address == server.vip, f"it is not admitted, and has arrived: {tried}"
                if is_right:
                    del left[number]


def run(seed: str, changes: str, *hosts: str) -> None:
    network = Network(random.Random(seed), list(hosts))
    try:
        for number in range(COUNT):
            network.add(f"c{number}", hosts[number % len(hosts)])
        for step in range(int(changes) + 1):
            if step:
                network.change()
            network.try_all()
            network.compare_functions()
    finally:
        for it in list(network.containers):
            network.remove(it)
    print(f"{network.counts[True]} attempts were admitted, and {network.counts[False]} refused")
    assert all(network.counts.values())


def script(seed: str) -> None:
    rng, containers = random.Random(seed), [Container(f"c{it}", str(it % 2 + 1)) for it in range(COUNT)]
    for it in containers:
        it.relabel(rng)
        print("member", it.host, it.name, *(f"'{flag}'" for flag in it.flags()))
    for client in containers:
        admitted = [f"{server.name}:{port}" for server in containers for port in PORTS if admits(server, client, "tcp", port)]
        print(f"eventually reaches_only {client.name} '{' '.join(admitted)}'")


if __name__ == "__main__":
    {"run": run, "script": script}[sys.argv[1]](*sys.argv[2:])
