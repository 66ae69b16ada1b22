"""Prints the records, links, rules and files of the host on which it runs, without ids and counters: trace.py TEXT=NAME...

Each text, such as the present address of a host, is replaced by its name. So an earlier one stands out.
"""

import base64
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Iterator

# What differs between two new clusters.
MASKS = [
    (r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b", "MAC"),
    (r"\bfe80::[0-9a-f:]+", "LINK-LOCAL"),
    (r"\b10\.60\.[23]\.\d+|\bfd60::[23][0-9a-f]{2}\b", "IN-APP"),
    (r"\b10\.63\.0\.\d+", "IN-BACK"),
    (r"\b10\.64\.0\.\d{3}", "IN-APART"),
    (r"\b172\.(1[6-9]|[23]\d)\.\d+\.\d+", "IN-GATEWAY"),
    (r"\b(24\d|25[0-5]|0)\.\d+\.\d+\.\d+|(?<=inner.number=)\d+", "INNER"),
    (r"(-(vips|ports)[46]-\d+-)\d+", r"\1N"),
    (r"veth[0-9a-f]{7}|(nd|dk)[0-9a-f]{13}", "PORT"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}", "ID"),
    (r"(Attached.interface=)(eth\d|UPLINK)", r"\1ETH"),
    # The zone of a host in connection tracking.
    (r"(networkdb-clients MAC : )\d+$", r"\1N"),
    (r"(@if|packets |bytes |link-netnsid |handle )\d+", r"\1N"),
]

# History that is kept on purpose, each with its reason.
KEPT = [
    # A host that was down learns from these which change of a definition is the later one.
    r"^record _cluster ((network|service)-changes|service-ends) |^record \S+ (networks|definition|services) .*\.changes\[\]",
    # It names the networks that a host has created plain on purpose, so that no other one encrypts them.
    r"^record _cluster security plain/",
    # A removed host stays out until it uses an invitation.
    r"^record _cluster security revoked/\S+ .(address|may_return)=",
    # Clients may have cached the VIP of a removed service.
    r"^record _cluster freed-vips ",
    # Discovery updates its last lists only while a program reads them.
    r"^record _host-\S+ last-lists ",
    # It dates the last contact with another host.
    r"^record _host-\S+ contact ",
    # A freed address returns only to the same name.
    r"^record _host-\S+ addresses \S+ .(Released|Freed)",
    # These say where the host has joined, and with which address. The state file has the present addresses of its members.
    r"^file (agent.json .join|address.json .(inner.members|contacts))|^record _cluster members \S+ .origin",
    # A container keeps the MAC address that it has requested or got, until it is removed.
    r"^record _host-\S+ (endpoints \S+ .Attached.mac|kept-macs )",
    # Compose has given its containers the earlier id of a network.
    r"^docker ID null$",
    # A host that was down learns from these that another one has left.
    r"^record _cluster former-members ",
    # A running container that is connected again keeps its address, as if that were a fixed one.
    r"^record _host-\S+ fixed ",
    # The plugins leave their notes in this directory.
    r"^file /run/networkdb/unplugged$",
    # A host lists a container for two minutes after its end.
    r"^record _cluster containers ",
    # Any host can have issued an invitation.
    r"^file /var/lib/networkdb/invitations.json",
]

# A host leases more blocks than it needs for a while, so only the holders of each network count.
LEASES = ("leases", "grants")


def output(command: str) -> str:
    return subprocess.run(["sh", "-ec", command], stdout=subprocess.PIPE, text=True, check=True).stdout


def entries(network: str, table: str) -> Iterator[tuple[str, bytes]]:
    for entry in json.loads(output(f"networkdb table ls -o json {network} {table}")):
        yield entry["key"], base64.b64decode(entry["base64"])


def texts(message: bytes) -> Iterator[str]:
    """Returns the fields of a protobuf message that are texts. Those of our records have less than 128 bytes."""
    while message:
        # The fields of isolated networks have numbers of two bytes.
        if message[0] & 128:
            message = message[:1] + message[2:]
        length = message[1] if message[0] & 7 == 2 else 0
        yield message[2:2 + length].decode(errors="replace")
        message = message[2 + length:]


def flat(value: Any, path: str = "") -> Iterator[str]:
    """Returns the leaves of a JSON value. Large numbers are times and counters."""
    if isinstance(value, dict):
        for key, it in value.items():
            yield from flat(it, f"{path}.{key}")
    elif isinstance(value, list):
        for it in value:
            yield from flat(it, f"{path}[]")
    else:
        yield f"{path}={'N' if isinstance(value, int) and value > 65_535 else value}"


def words(table: str, value: bytes) -> list[str]:
    if table in ("endpoint_table", "overlay_peer_table"):
        return [" ".join(sorted(masked(it) for it in texts(value) if it and it.isprintable()))]
    if table == "addresses":
        # A host stores the name of an address's holder only if the request has named it.
        value = re.sub(rb'"Held":\[("[^"]*"),.*\]', rb'"Endpoint":\1', value)
    try:
        return list(flat(json.loads(value)))
    except ValueError:
        return ["=bytes"]


def records() -> Iterator[str]:
    for network in output("networkdb table ls -q").split():
        for table in output(f"networkdb table ls -q {network}").split():
            lines = []
            for key, value in entries(network, table):
                key = re.sub(r"/\d+(?=/|$)", "", key)
                values = [""] if table in LEASES else words(table, value)
                lines += [masked(f"record {network} {table} {key} {it}") for it in values]
            yield from set(lines) if table in LEASES else lines


def kernel() -> Iterator[str]:
    namespaces = [it for it in Path("/run/networkdb/netns").iterdir() if not it.suffix]
    for place, enter in [("host", ""), *((it.name.split("-")[0], f"nsenter --net={it} ") for it in namespaces)]:
        links = json.loads(output(f"{enter}ip -j address"))
        for link in links:
            addresses = sorted(masked(it["local"]) for it in link["addr_info"] if it["scope"] == "global")
            yield f"link {place} {link['ifname']} mtu {link['mtu']} {link.get('master', '-')} {addresses}"
        for command in "-4 route show table all", "-6 route show table all", "rule", "-6 rule", "neighbour show nud permanent":
            lines = output(f"{enter}ip {command}").splitlines()
            yield from (f"route {place} {it}" for it in lines if not re.search("fe80::|table local", it))
        yield from (f"row {place} {it}" for it in output(f"{enter}bridge fdb").splitlines() if " dst " in it)
        for table in re.findall(r"table (\S+ networkdb\S*)", output(f"{enter}nft list tables")):
            text = output(f"{enter}nft list table {table}")
            parts = (it.strip() for it in re.split(r"[\n,{}]", text))
            yield from (f"rule {place} {table} {it}" for it in parts if it and not re.search("expires|^elements", it))
    saved = output("iptables-save; ip6tables-save").splitlines()
    yield from (f"rule host iptables {it}" for it in saved if "networkdb" in it.lower())


def files() -> Iterator[str]:
    for directory in "/var/lib/networkdb", "/run/networkdb", "/etc/containers/networks", "/run/wireguard":
        yield from (f"file {it}" for it in Path(directory).rglob("*"))
    for name in "agent.json", "address.json":
        content = json.loads(Path("/var/lib/networkdb", name).read_text())
        # A host with an inner address selects its own one again only when it gives that up.
        if "inner" in content:
            del content["address"]
        yield from (f"file {name} {it}" for it in flat(content))
    yield from (f"docker {it}" for it in output("docker network ls --format '{{.Name}} {{.Driver}}'").splitlines())


def masked(text: str) -> str:
    text = PATTERN.sub(lambda it: NAMES[it[0]], text)
    for pattern, mask in MASKS:
        text = re.sub(pattern, mask, text)
    return text


NAMES = dict(it.split("=") for it in sys.argv[1:])
for tag, record in entries("_cluster", "members"):
    member = json.loads(record)
    NAMES[tag] = NAMES[member["node"]] = re.sub(r"^host(\d).*", r"HOST\1", member["name"])
for line in output("networkdb table ls").splitlines()[1:]:
    name, network_id, _ = line.split()
    if name != network_id:
        NAMES[network_id] = NAMES[network_id[:24]] = name
PATTERN = re.compile(r"(?<![0-9a-z.])(" + "|".join(map(re.escape, sorted(NAMES, key=len, reverse=True))) + r")(?![0-9a-z])")

for line in sorted(masked(it) for it in (*records(), *kernel(), *files())):
    if not any(re.search(it, line) for it in KEPT):
        print(line)
