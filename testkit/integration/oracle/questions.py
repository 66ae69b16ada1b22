"""Questions that both worlds must answer alike. Answers name containers by key, because addresses and ids differ."""

import asyncio
import ipaddress
import random
from dataclasses import dataclass
from typing import Iterator, Protocol

import wire
from commands import HOSTS, PORT
from world import Container, State

# A closed port of the name server, which is outside of all hosts.
OUTSIDE = ("10.77.0.1", 9)
OUTSIDE_NAME = "outside.example"
# Stands for the short id of the container whose key follows.
ID_PREFIX = "id of "
# Each name is asked for with A over UDP, and with one of these.
OTHER_LOOKUPS = [("A", "TCP")] * 3 + [("AAAA", "UDP")] * 2 + [
    ("AAAA", "TCP"), ("MX", "UDP"), ("MX", "TCP"), ("TXT", "UDP"), ("SRV", "UDP"), ("HTTPS", "UDP"),
]
NO_ANSWER = "no answer"
ABSENT = "absent"


class Question(Protocol):
    async def ask(self, state: State) -> str:
        """Returns the answer of a world. It may wait forever, and raises KeyError if its subject is absent."""


@dataclass(frozen=True)
class NetworkSettings:
    network: str
    host: int

    async def ask(self, state: State) -> str:
        network = state.networks[self.host][self.network]
        return f"internal: {network.is_internal}, IPv6: {network.has_ipv6}"


@dataclass(frozen=True)
class ContainerState:
    key: str

    async def ask(self, state: State) -> str:
        container = state.containers[self.key]
        return f"{container.name} {'runs' if container.pid else 'is stopped'} in {list(container.endpoints)}"


@dataclass(frozen=True)
class AddressKind:
    """The part of the subnet that the IPv4 address of a container is from."""

    key: str
    network: str

    async def ask(self, state: State) -> str:
        container = state.containers[self.key]
        endpoint = container.endpoints[self.network]
        address, pool = endpoint.addresses[4], state.networks[container.host][self.network].pool
        if 4 in endpoint.requested:
            return address
        if address in (pool.get("Gateway"), *pool.get("AuxiliaryAddresses", {}).values()):
            return "reserved"
        is_in_range = ipaddress.ip_address(address) in ipaddress.ip_network(pool.get("IPRange") or pool["Subnet"])
        return "in the range" if is_in_range else "outside the range"


@dataclass(frozen=True)
class Lookup:
    client: str
    name: str
    record_type: str
    transport: str

    async def ask(self, state: State) -> str:
        name = self.name
        if name.startswith(ID_PREFIX):
            name = state.containers[name.removeprefix(ID_PREFIX)].short_id
        return await look_up(state, self.client, name, self.record_type, self.transport)


@dataclass(frozen=True)
class ReverseLookup:
    client: str
    target: str
    network: str
    version: int
    transport: str

    async def ask(self, state: State) -> str:
        address = state.containers[self.target].endpoints[self.network].addresses[self.version]
        return await look_up(state, self.client, ipaddress.ip_address(address).reverse_pointer, "PTR", self.transport)


@dataclass(frozen=True)
class Connection:
    client: str
    target: str
    network: str
    version: int

    async def ask(self, state: State) -> str:
        address = state.containers[self.target].endpoints[self.network].addresses[self.version]
        try:
            return f"reaches {await wire.fetch(state.containers[self.client].process, address, PORT)}"
        except OSError:
            return NO_ANSWER


@dataclass(frozen=True)
class WayOut:
    client: str

    async def ask(self, state: State) -> str:
        try:
            return await wire.fetch(state.containers[self.client].process, *OUTSIDE)
        except ConnectionRefusedError:
            return "reaches the outside"
        except OSError:
            return NO_ANSWER


async def ask_all(questions: list[Question], state: State, seconds: float) -> list[str]:
    """Returns the answers of a world. A question that takes longer than `seconds` has no answer."""
    slots = asyncio.Semaphore(24)

    async def ask(question: Question) -> str:
        async with slots:
            try:
                return await asyncio.wait_for(question.ask(state), seconds)
            except KeyError:
                return ABSENT
            except asyncio.TimeoutError:
                return NO_ANSWER

    return await asyncio.gather(*map(ask, questions))


async def look_up(state: State, client: str, name: str, record_type: str, transport: str) -> str:
    try:
        process = state.containers[client].process
        reply = await wire.resolve(process, wire.name_server(process), name, record_type, transport)
    except OSError:
        return "no name server"
    # A server that cannot forward a query says so, at once or after seconds.
    if reply.code == "SERVFAIL":
        return NO_ANSWER
    records = []
    for record in reply.records:
        holders = [f"{container.key} in {network}" for container, network in state.holders(record)]
        holders += [ID_PREFIX + it.key for it in state.containers.values() if record == f"{it.short_id}."]
        records.append(" and ".join(holders) or record)
    return f"{reply.code} {sorted(records)}"


def choose(before: State, after: State, changed: set[str], domains: tuple[str, ...], rng: random.Random) -> list[Question]:
    """Returns the questions whose answers can depend on the containers in `changed`. Both states are the bridge's."""
    networks = sorted({name for state in (before, after) for host in HOSTS for name in state.networks[host]})
    questions: list[Question] = [NetworkSettings(network, host) for network in networks for host in HOSTS]
    questions += [ContainerState(key) for key in sorted(changed)]
    known = [*before.containers.values(), *after.containers.values()]
    changed_names = {name for it in known if it.key in changed for name in names_of(it, after)}
    all_names = {OUTSIDE_NAME, *(name for it in known for name in names_of(it, after))}
    for client in after.running():
        is_changed = client.key in changed
        links = {link for endpoint in client.endpoints.values() for link in endpoint.links}
        for name in sorted(links | (all_names if is_changed else changed_names)):
            questions.append(Lookup(client.key, name, "A", "UDP"))
            questions.append(Lookup(client.key, name, *rng.choice(OTHER_LOOKUPS)))
            if "." not in name and not name.startswith(ID_PREFIX):
                questions += [Lookup(client.key, name + domain, "A", "UDP") for domain in domains]
        if is_changed:
            questions.append(WayOut(client.key))
            questions += [AddressKind(client.key, network) for network in client.endpoints]
        for target in after.running():
            if is_changed or target.key in changed:
                questions += about_pair(client, target, rng)
    return questions


def about_pair(client: Container, target: Container, rng: random.Random) -> Iterator[Question]:
    for network, endpoint in target.endpoints.items():
        # Before version 27, Docker's bridges do not isolate IPv6.
        for version in endpoint.addresses if network in client.attached() else [4]:
            yield Connection(client.key, target.key, network, version)
            yield ReverseLookup(client.key, target.key, network, version, rng.choice(["UDP", "TCP"]))


def names_of(container: Container, state: State) -> set[str]:
    """Returns the names that may lead to a container."""
    names = {container.name, container.name.swapcase(), container.hostname}
    for network, endpoint in container.endpoints.items():
        names |= {f"{container.name}.{network}", *endpoint.aliases}
    names.discard(container.short_id)
    if container.key in state.containers:
        names.add(ID_PREFIX + container.key)
    return names
