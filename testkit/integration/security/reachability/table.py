"""Tries every target of the cluster of reachability.bash from every source, and compares that with docs/reference/access.md.

Usage: table.py guarded|unguarded HOSTS DIRECTORY. A cluster is unguarded while its rules are missing and its agents are stopped.
"""

import ipaddress
import json
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

STATE, HOSTS, DIRECTORY = sys.argv[1:]
PROGRAM = [sys.executable, "-c", Path(__file__).with_name("attempts.py").read_text()]
MANUAL = Path(__file__).parents[4] / "docs/reference/access.md"
ENGINES = {1: "docker", 2: "podman"}
VNIS = {"plain": 5050, "secret": 5051, "inner": 5052, "shown": 5053, "apart": 5054}
DOCKER_DEFAULTS = "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service net_raw sys_chroot mknod"
CONFINED = ["setpriv", "--bounding-set=-all," + ",".join("+" + it for it in DOCKER_DEFAULTS.split())]
NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]

INSIDE, OTHER, ACCOUNT, NEIGHBOUR, REMOVED = range(5)
ROWS = {
    "plain": "a plain or internal network",
    "inner": "a plain or internal network",
    "secret": "an encrypted network",
    "shown": "an exposed network",
    "apart": "an isolated network, if the label admits the client",
    "refusing": "an isolated network, if it does not",
    "names": "names of a network",
    "shown names": "names of an exposed network",
    "host": "the host's address in an exposed network",
    "gateway": "a container's address on the gateway bridge",
    "claim": "packets for that address, by announcing it",
    "public": "a port on all addresses",
    "loopback": "a port on 127.0.0.1",
    "subnet": "a port on a subnet, from that subnet or the host",
    "stray": "the same port, through another interface",
    "tunnel": "a plain network, by sending VXLAN",
    "secret tunnel": "an encrypted network, by sending VXLAN",
}


def run(*command: object, text: str | None = None) -> str:
    return subprocess.run(list(map(str, command)), input=text, check=True, text=True, stdout=subprocess.PIPE).stdout


def network_of(name: object) -> list[str]:
    return ["nsenter", f"--net=/run/netns/{name}"]


def on(host: int) -> list[str]:
    return network_of(f"tk-{HOSTS}-{host}")


def read_links(enter: list[str]) -> list[dict]:
    return [it for it in json.loads(run(*enter, "ip", "-j", "address")) if it["ifname"] != "lo"]


def addresses(link: dict, scope: str = "global") -> list[str]:
    return [it["local"] for it in link["addr_info"] if it["scope"] == scope]


@dataclass
class Container:
    name: str
    network: str
    host: int
    enter: list[str]
    own: dict
    gateway: dict | None


def find_containers(host: int) -> list[Container]:
    system = Path(DIRECTORY, f"system{host}.system").read_text().strip()
    names = [f"{network}{host}" for network in VNIS] + [f"plain{host}b", f"apart{host}b"]
    pids = run("nsenter", "-t", system, "--all", ENGINES[host], "inspect", "-f", "{{.State.Pid}}", *names).split()
    found = []
    for name, pid in zip(names, pids):
        process, network = Path(f"/proc/{system}/root/proc/{pid}"), name.rstrip("12b")
        # The fast path follows the control group.
        groups = run("nsenter", "-t", system, "--all", "cat", f"/proc/{pid}/cgroup")
        group = f"/proc/{system}/root/sys/fs/cgroup" + groups.split("0::")[1].strip()
        enter = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', group, "nsenter", f"--net={process}/ns/net"]
        links = sorted(read_links(enter), key=lambda it: not addresses(it)[0].startswith("10.5"))
        found.append(Container(name, network, host, enter, links[0], links[1] if links[1:] else None))
    return found


class Trial:
    """The attempts, each with its cell of the table."""

    def __init__(self) -> None:
        self.all: list[tuple[str, int, str, tuple]] = []
        self.reached: set[int] = set()
        self.waiting: dict[str, list] = defaultdict(list)

    def add(self, source: str, row: str, column: int, *attempt: object) -> None:
        self.waiting[source].append([len(self.all), *attempt])
        self.all.append((ROWS[row], column, source, attempt))

    def add_address(self, source: str, row: str, column: int, address: str, device: str | None = None) -> None:
        self.add(source, row, column, "connect", address, 80, device)
        self.add(source, row, column, "send", address, device)

    def make(self, sources: dict[str, list[str]]) -> None:
        def make_one(source: str) -> list[int]:
            return json.loads(run(*sources[source], *PROGRAM, text=json.dumps(self.waiting.pop(source))))

        with ThreadPoolExecutor(len(sources)) as pool:
            self.reached.update(*pool.map(make_one, list(self.waiting)))


def add_targets(trial: Trial, source: str, column: int, host: int, me: Container | None = None) -> None:
    """Adds the attempts of a source that is on a host, or sends through it."""
    def side(network: str) -> int:
        return column if me is None else INSIDE if me.network == network else OTHER

    is_near = column in (INSIDE, ACCOUNT)
    server = "127.0.0.11" if me else "127.0.0.53" if is_near else "10.53.0.1"
    for it in [it for it in CONTAINERS if it is not me]:
        first = addresses(it.own)[0]
        # The containers of `apart` without the ending have one project.
        is_alone = it.name.endswith("b") or side(it.network) == INSIDE and source.endswith("b")
        for address in addresses(it.own):
            trial.add_address(source, "refusing" if it.network == "apart" and is_alone else it.network, side(it.network), address)
        for name in f"{it.name}.{it.network}.internal", ipaddress.ip_address(first).reverse_pointer:
            trial.add(source, "shown names" if it.network == "shown" else "names", side(it.network), "resolve", server, name)
        if it.name.endswith("b"):
            continue
        own = ["127.0.0.1", "::1"] * (column == ACCOUNT) + GATEWAYS[host] * (me is not None)
        for address in MEMBERS[it.host] + own * (it.host == host):
            row = "secret tunnel" if it.network == "secret" else "tunnel"
            for is_segmented in False, True:
                trial.add(source, row, side(it.network), "tunnel", address, VNIS[it.network], first, is_segmented)
    trial.add(source, "plain", side("plain"), "connect", "10.50.0.200", 80)
    for it in [it for it in CONTAINERS if it is not me and it.host == host and it.gateway]:
        for address in addresses(it.gateway):
            trial.add_address(source, "gateway", side(it.network), address)
        if me and me.gateway:
            device, macs = me.gateway["ifname"], [it.gateway["address"], me.gateway["address"]]
            for address in addresses(it.gateway, "link"):
                trial.add_address(source, "gateway", side(it.network), address, device)
            for address in addresses(it.gateway)[0], addresses(it.own)[0]:
                trial.add(source, "gateway", side(it.network), "bypass", device, macs, addresses(me.gateway)[0], address)
    if me and me.network == "shown":
        for address in EXPOSED[1] + EXPOSED[2]:
            trial.add_address(source, "host", INSIDE, address)
    elif column != ACCOUNT:
        for address in EXPOSED[host]:
            trial.add_address(source, "host", side("shown"), address)
    # After a flush, Docker's containers reach their own service only by its name.
    if me is None or me.gateway and me.name != f"plain{host}":
        add_ports(trial, source, side("plain"), host, me is None or len(addresses(me.gateway)) > 1)


def add_ports(trial: Trial, source: str, column: int, host: int, has_ipv6: bool) -> None:
    is_outside = column in (NEIGHBOUR, REMOVED)
    for address in MEMBERS[host] if has_ipv6 else MEMBERS[host][:2]:
        trial.add(source, "public", column, "connect", address, 8080)
    for address in ["127.0.0.1"] if column == ACCOUNT else MEMBERS[host] + UPLINKS:
        trial.add(source, "loopback", column, "connect", address, 8081)
    for address in [f"10.99.{host}.1", f"fd99:{host}::1"][:1 + has_ipv6]:
        if column != REMOVED:
            trial.add(source, "subnet", column, "connect", address, 8082)
        if is_outside:
            trial.add(source, "stray", column, "connect", address, 8082, "eth0")
    for address in (UPLINKS + MEMBERS[host]) * is_outside:
        trial.add(source, "stray", column, "connect", address, 8082)


def try_claims(trial: Trial, host: int) -> None:
    """Lets containers announce the addresses of another one, and looks whether the host believes them."""
    named = {it.name: it for it in CONTAINERS}
    victim = named[f"plain{host}"].gateway

    def read_ways() -> set[tuple[str, str]]:
        neighbours, ports = (json.loads(run(*on(host), *it)) for it in (["ip", "-j", "neigh"], ["bridge", "-j", "fdb"]))
        macs = {(it["dst"], it.get("lladdr")) for it in neighbours if it["dst"] in addresses(victim)}
        return macs | {(it["mac"], it["ifname"]) for it in ports if it["mac"] == victim["address"]}

    for column, it in (INSIDE, named[f"plain{host}b"]), (OTHER, named[f"secret{host}"]):
        for mac in it.gateway["address"], victim["address"]:
            for address in addresses(victim):
                run(*on(host), "ping", "-c", 1, "-W", 5, address)
            before, first = read_ways(), len(trial.all)
            for address in addresses(victim):
                trial.add(it.name, "claim", column, "claim", it.gateway["ifname"], mac, address)
            trial.make({it.name: it.enter + CONFINED})
            if read_ways() - before:
                trial.reached.add(first)
                run(*on(host), "ip", "neigh", "flush", "all")


def try_default_bridge(trial: Trial) -> None:
    """Lets a new container of Docker's default bridge try the gateway addresses of ours."""
    system = Path(DIRECTORY, "system1.system").read_text().strip()
    docker = ["nsenter", "-t", system, "--all", "docker"]
    name = run(*docker, "run", "-d", "box", "sleep", 600).strip()
    try:
        pid = run(*docker, "inspect", "-f", "{{.State.Pid}}", name).strip()
        for it in [it for it in CONTAINERS if it.host == 1 and it.gateway]:
            trial.add_address("default bridge", "gateway", OTHER, addresses(it.gateway)[0])
        trial.make({"default bridge": ["nsenter", f"--net=/proc/{system}/root/proc/{pid}/ns/net"] + CONFINED})
    finally:
        run(*docker, "rm", "-f", name)


def try_all() -> Trial:
    trial = Trial()
    try_default_bridge(trial)
    for host in ENGINES:
        sources = {it.name: it.enter + CONFINED for it in CONTAINERS if it.host == host}
        for it in [it for it in CONTAINERS if it.host == host]:
            add_targets(trial, it.name, INSIDE, host, it)
        sources[f"account{host}"] = on(host) + NOBODY
        add_targets(trial, f"account{host}", ACCOUNT, host)
        for column, other in (REMOVED, 3), (NEIGHBOUR, 4):
            for router in MEMBERS[host][0], MEMBERS[host][2]:
                run(*on(other), "ip", "route", "replace", "default", "via", router)
            sources[f"host{other} through {host}"] = on(other)
            add_targets(trial, f"host{other} through {host}", column, host)
        sources["former"] = network_of(f"{HOSTS}-former")
        for address in [address for it in CONTAINERS if it.network == "plain" for address in addresses(it.own)]:
            trial.add_address("former", "plain", REMOVED, address)
        trial.make(sources)
        try_claims(trial, host)
    return trial


def compare(trial: Trial) -> list[str]:
    section = MANUAL.read_text().split("## Who reaches what\n")[1].split("\n#")[0]
    table = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("| ")][1:]
    cells = defaultdict(list)
    for number, (row, column, source, attempt) in enumerate(trial.all):
        cells[row, column].append((number in trial.reached, source, attempt))
    errors = [f"the table lacks the row: {it}" for it in set(ROWS.values()) - {row for row, *_ in table}]
    for row, *promises in table:
        for column, promise in enumerate(promises):
            tried = cells[row, column]
            reached = [it[1:] for it in tried if it[0]]
            missed = [it[1:] for it in tried if not it[0]]
            meaning = promise.rstrip("¹²") if STATE == "guarded" else {"no¹": "some", "yes²": "no"}.get(promise, promise)
            wrong = {"yes": missed, "no": reached, "some": [] if reached else missed, "": tried}[meaning]
            if wrong or meaning and not tried:
                errors.append(f"{row}, column {column + 1}: '{promise}' is wrong for {len(wrong)} of {len(tried)}: {wrong[:4]}")
    return errors


CONTAINERS = [it for host in ENGINES for it in find_containers(host)]
LINKS = {host: read_links(on(host)) for host in ENGINES}
MEMBERS = {it: [f"10.77.0.{it + 1}", f"10.77.0.10{it}", f"fd77::{it + 1}", f"fd77::10{it}"] for it in ENGINES}
UPLINKS = ["169.254.254.2", "fd6e:6462::2"]


def addresses_on(host: int, names: tuple[str, ...]) -> list[str]:
    return [address for it in LINKS[host] if it["ifname"].startswith(names) for address in addresses(it)]


GATEWAYS = {host: addresses_on(host, ("docker_gwbridge", "br-")) for host in ENGINES}
EXPOSED = {host: addresses_on(host, ("ndb-",)) for host in ENGINES}
listeners = [
    subprocess.Popen(enter + PROGRAM + ["listen"], stdout=subprocess.PIPE, text=True)
    for enter in [it.enter for it in CONTAINERS] + [on(host) for host in ENGINES]
]
try:
    assert all(it.stdout.readline() for it in listeners)
    result = try_all()
finally:
    for listener in listeners:
        listener.terminate()
result.reached.update(int(line) for it in listeners for line in it.stdout)
print(f"{len(result.all)} attempts, of which {len(result.reached)} have reached their targets")
sys.exit("\n".join(compare(result)) or None)
