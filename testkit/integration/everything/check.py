"""Tries every feature of cluster.bash with real traffic, and compares `status` and `check` with the result.

    check.py WORK SWITCH SECONDS SLOWNESS ADDRESS...

A probe is a shell command and the set of words that it must print. One that fails is repeated for some seconds.
SLOWNESS is a factor for all time limits.
"""

import shlex
import subprocess
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Iterator

HOSTS = (1, 2, 3)
SERVERS = (1, 2)
OUTSIDE = "198.51.100.1"
WEB = "web1 web2 web3 pod1 pod2 pod3"
SITE = "site1 site2 site3"

# The commands of a container. Each prints `closed` if nothing answers, so that an error of its own cannot pass for that.
IN_CONTAINER = """
get() { timeout $((4 * SLOWNESS)) wget -qO- "http://$1" || echo closed; }
pings() {
    case $(ping -c 1 -W $((2 * SLOWNESS)) "$@" 2>&1) in
    *' 1 packets received'*) echo open;;
    *' 0 packets received'*|*unreachable*) echo closed;;
    esac
}
"""
ON_HOST = """
get() { curl -gsf -m $((3 * SLOWNESS)) "http://$1" || echo closed; }
checks() { networkdb check "$@" >&2 && echo passes || echo "fails$?"; }
"""
# Asks until each container of a service has had its turn, although other clients take turns too.
TURNS = """
turns() {
    seen=' ' left=$1 tries=$(($1 * 12))
    while [ $left -gt 0 ] && [ $((tries -= 1)) -ge 0 ]; do
        got=$(get "$2")
        case $seen in *" $got "*) ;; *) seen="$seen$got " left=$((left - 1));; esac
        [ "$got" != closed ] || break
    done
    echo $seen
}
"""


@dataclass(frozen=True)
class Probe:
    feature: str
    # 0 is the switch, which stands for the Internet.
    host: int
    # The engine and the container that run the command, or nothing for the host itself.
    place: str
    command: str
    expected: str


def between_containers(n: int) -> Iterator[Probe]:
    client, pod, web = f"docker exec fixed{n}", f"podman exec pod{n}", f"docker exec web{n}"
    vault = f"docker exec vault{n}"
    for m in HOSTS:
        yield Probe("names", n, client, f"get web{m}; get pod{m}", f"web{m} pod{m}")
        yield Probe("aliases", n, client, f"get www{m}; get api{m}", f"web{m} api{m}")
        yield Probe("fixed addresses", n, client, f"get 10.60.0.1{m}", f"fixed{m}")
        yield Probe("IPv6", n, client, f"pings -6 web{m}; pings -6 pod{m}", "open")
        yield Probe("large packets", n, client, f"get web{m}/large | wc -c", "204800")
        yield Probe("internal network", n, client, f"get hidden{m}", f"hidden{m}")
        yield Probe("Podman", n, pod, f"get web{m}; get pod{m}", f"web{m} pod{m}")
        yield Probe("closed: other networks", n, web, f"pings 10.62.0.2{m} & pings 10.61.0.1{m} & wait", "closed")
        yield Probe("isolated network", n, client, f"get vault{m}", f"vault{m}")
        yield Probe("closed: isolated network", n, vault, f"pings 10.64.0.1{m} & pings 10.64.0.2{n % 3 + 1} & wait", "closed")
        if n in SERVERS and m in SERVERS:
            yield Probe("plain network", n, client, f"get 10.61.0.1{m}", f"fixed{m}")
    yield Probe("Compose", n, "docker exec shop-api-1", "get db", "db")
    yield Probe("service", n, client, "turns 6 web", WEB)
    yield Probe("service", n, pod, "turns 3 private", "web1 web2 web3")
    yield Probe("service by labels", n, client, "turns 3 site", SITE)
    yield Probe("isolated network", n, client, "turns 3 vault", "vault1 vault2 vault3")
    yield Probe("shared namespace", n, client, "turns 3 shared", "task1 task2 task3")
    yield Probe("own host first", n, client, "for it in 1 2 3 4; do get shop-api-1; done", f"api{n}")
    yield Probe("near", n, client, "get near; get near; get near", f"web{n}")
    answers = "ping -I 10.60.0.1%d -c 2 -W 1 224.0.0.1 | awk '/bytes from/ { seen[$4] } END { for (it in seen) n++; print n }'"
    yield Probe("multicast", n, client, answers % n, "3")
    for place in (client, pod):
        yield Probe("outside", n, place, f"pings {OUTSIDE}", "open")
    yield Probe("closed: outside", n, f"docker exec hidden{n}", f"pings {OUTSIDE} & pings 10.60.0.11 & wait", "closed")


def on_host(n: int) -> Iterator[Probe]:
    yield Probe("public ports", n, "", "turns 6 127.0.0.1:8080", WEB)
    yield Probe("private ports", n, "", "turns 3 127.0.0.1:8081", "web1 web2 web3")
    yield Probe("-p", n, "", "get 127.0.0.1:8000; get 127.0.0.1:8001", f"web{n} pod{n}")
    listed = "docker -H unix:///run/networkdb/discovery/app/docker.sock ps --format '{{.Names}}' | grep -E '^(web|pod|site)'"
    yield Probe("discovery", n, "", listed, f"{WEB} {SITE}")
    yield Probe("table", n, "", "for m in 1 2 3; do networkdb table get notes hosts key$m; echo; done", "value1 value2 value3")
    changes = "curl -s localhost:2000/ready >/dev/null && echo open || echo closed"
    yield Probe("closed: port 2000", n, "", changes, "closed")
    yield Probe("fast path", n, "", "networkdb config get fast-path | grep -cx true", "1" if n == 1 else "0")
    if n == 2:
        resolved = "resolvectl query --legend=no -4 fixed1.app.internal | cut -d ' ' -f 2"
        yield Probe("expose", n, "", f"get 10.60.0.13; {resolved}", "fixed3 10.60.0.11")
    else:
        yield Probe("closed: not exposed", n, "", "curl -s -m 1 10.60.0.12 || echo closed", "closed")


def from_outside(addresses: dict[int, str]) -> Iterator[Probe]:
    for n in SERVERS:
        yield Probe("public ports", 0, "", f"turns 6 {addresses[n]}:8080", WEB)
        yield Probe("public ports, IPv6", 0, "", f"turns 6 [fd77::{n + 1}]:8080", WEB)
        yield Probe("service by labels", 0, "", f"turns 3 {addresses[n]}:8090", SITE)
        yield Probe("-p", 0, "", f"get {addresses[n]}:8000; get {addresses[n]}:8001", f"web{n} pod{n}")
        yield Probe("closed: private ports", 0, "", f"get {addresses[n]}:8081", "closed")
    yield Probe("closed: encryption", 0, "", "nft list counter bridge wire clear | grep -o 'packets [0-9]*'", "packets 0")


def starts(n: int) -> Iterator[Probe]:
    other = n % 3 + 1
    # On a busy host, Docker can start a program before the agent receives its queries.
    fetch = f"for it in 1 2 3; do timeout 8 wget -qO- http://web{other} && break; sleep 1; done"
    stopped = ("docker", "stopped", "stopped"), ("podman", "stopped", "idle"), ("docker", "shop-job-1", "job")
    for engine, container, alias in stopped:
        inside = f"{engine} exec {container} sh -c '{fetch}; ping -c 1 -W 2 {alias}{n} >/dev/null && echo named'"
        command = f"{engine} start {container} >/dev/null && {inside}; {engine} stop {container} >/dev/null"
        yield Probe(f"stopped container of {engine}", n, "", command, f"web{other} named")
    for engine in "docker", "podman":
        yield Probe(f"new container of {engine}", n, "", f"{engine} run --rm --network app box sh -c '{fetch}'", f"web{other}")
    rootless = shlex.quote(f"podman run --rm --network app box sh -c '{fetch}'")
    yield Probe("rootless container", n, "", f"runuser --login deploy -c {rootless}", f"web{other}")


def verdicts(n: int) -> Iterator[Probe]:
    other = n % 3 + 1
    yield Probe("status", n, "", "networkdb status --all >&2 && echo good", "good")
    yield Probe("check", n, "", f"checks fixed{n} site:80", "passes")
    yield Probe("check", n, "", f"checks pod{n} web{other}:81; checks web{n} hidden{other}", "fails1")


class Cluster:
    def __init__(self, work: Path, switch: str, slowness: int) -> None:
        self.work, self.switch, self.slowness = work, switch, slowness

    def run(self, probes: list[Probe]) -> dict[Probe, str]:
        """Runs the probes of one place at the same time. Returns those that fail, with what they have printed."""
        host, place = probes[0].host, probes[0].place
        script = f"SLOWNESS={self.slowness}" + (IN_CONTAINER if place else ON_HOST) + TURNS
        for number, probe in enumerate(probes):
            script += f"""{{ {{ ({probe.command}) | while read -r it; do echo "{number} $it"; done; }} 2>&1 >&4 |
                while read -r it; do echo "{number}! $it"; done; }} 4>&1 &\n"""
        script += "wait"
        if place:
            script = f"{place} sh -c {shlex.quote(script)}"
        enter = ["ip", "netns", "exec", self.switch]
        if host:
            pid = (self.work / f"system{host}.system").read_text().strip()
            enter = ["nsenter", "-t", pid, "--all", "env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root"]
        limit = ["timeout", str(90 * self.slowness)]
        ran = subprocess.run([*limit, *enter, "bash", "-c", script], capture_output=True, text=True, errors="replace")
        printed: dict[str, list[str]] = defaultdict(list)
        for line in ran.stdout.splitlines():
            number, _, text = line.partition(" ")
            printed[number].append(text)
        failed = {}
        for number, probe in enumerate(probes):
            words = " ".join(printed[f"{number}"]).split()
            if set(words) != set(probe.expected.split()):
                failed[probe] = "\n".join([" ".join(words), *printed[f"{number}!"], *ran.stderr.splitlines()[:3]])
        return failed

    def settle(self, probes: list[Probe], end: float) -> dict[Probe, str]:
        """Repeats the probes that fail until a time."""
        while True:
            places: dict[tuple[int, str], list[Probe]] = defaultdict(list)
            for probe in probes:
                places[probe.host, probe.place].append(probe)
            with ThreadPoolExecutor(6) as pool:
                failed = {probe: text for some in pool.map(self.run, places.values()) for probe, text in some.items()}
            if not failed or time.monotonic() > end:
                return failed
            probes = list(failed)
            time.sleep(1)


def main() -> int:
    work, switch, patience, slowness, *addresses = sys.argv[1:]
    cluster, seconds = Cluster(Path(work), switch, int(slowness)), float(patience) * int(slowness)
    traffic = [it for n in HOSTS for it in (*between_containers(n), *on_host(n))]
    traffic += from_outside(dict(enumerate(addresses, 1)))
    # What must stay closed gets no second chance.
    closed = [it for it in traffic if it.feature.startswith("closed")]
    # After its own start, Docker may try a container before the one whose namespace it uses, and does not try again.
    cluster.settle([Probe("start", n, "", f"docker start task{n}", f"task{n}") for n in HOSTS], time.monotonic() + seconds)
    # Waiting for the verdict is cheaper than repeating all probes.
    cluster.settle([next(verdicts(1))], time.monotonic() + seconds)
    failed = cluster.settle([it for it in traffic if it not in closed], time.monotonic() + seconds)
    failed |= cluster.settle(closed, 0)
    # A start that fails once is a fault, too. Each host has one at a time, because all share the cores of this machine.
    for some in zip(*map(starts, HOSTS)):
        failed |= cluster.settle(list(some), 0)
    judged = cluster.settle([it for n in HOSTS for it in verdicts(n)], 0 if failed else time.monotonic() + seconds)
    shown: Counter[str] = Counter()
    for probe, text in (failed | judged).items():
        shown[probe.feature] += 1
        if shown[probe.feature] > (1 if probe.feature == "status" else 2):
            continue
        where = " ".join([f"host {probe.host}" if probe.host else "outside", *probe.place.split()[2:]])
        got = text.replace("\n", "\n        ")
        print(f"FAILS {probe.feature}, on {where}: {probe.command}\n    expected: {probe.expected}\n    got: {got}")
    if shown:
        print("FAILED probes:", ", ".join(f"{count} of {feature}" for feature, count in shown.items()))
    if failed and all(it.feature != "status" for it in judged):
        print("FAILS status: it is good on all hosts in spite of that")
    return 1 if failed or judged else 0


if __name__ == "__main__":
    sys.exit(main())
