"""The allowed differences from Docker's bridge. docs/reference/engines.md has a row for each one."""

import ipaddress
import re
from dataclasses import dataclass
from typing import Callable

from commands import Command
from questions import ABSENT, NO_ANSWER, Lookup, NetworkSettings, Question, ReverseLookup, WayOut
from world import Outcome, State

RESTRICTING_OPTIONS = ("host_binding_ipv4=", "enable_icc=false", "enable_ip_masquerade=false")


@dataclass(frozen=True)
class Step:
    """A command, and for each world its outcome and the state before it. The bridge also has its state afterwards."""

    command: Command
    bridge: Outcome
    ours: Outcome
    bridge_before: State
    ours_before: State
    bridge_after: State

    def only_fails_on_bridge(self, text: str) -> bool:
        return self.ours.code == 0 and self.bridge.code != 0 and text in self.bridge.text

    def only_fails_on_ours(self, text: str) -> bool:
        return self.bridge.code == 0 and self.ours.code != 0 and text in self.ours.text

    def requested(self, version: int) -> list[str]:
        """Returns the addresses that the command needs, from its options or from the container that it starts."""
        if self.command.verb not in ("start", "restart"):
            return self.command.values("--ip" if version == 4 else "--ip6")
        endpoints = [it for found in self.bridge_before.named(self.command.words[-1]) for it in found.endpoints.values()]
        return [it.requested[version] for it in endpoints if version in it.requested]


@dataclass(frozen=True)
class Difference:
    id: str
    # True if the worlds stay different, so that the rest of the sequence cannot be compared.
    ends_sequence: bool
    explains_codes: Callable[[Step], bool] = lambda step: False
    # Both worlds refuse the command, but at different steps of it.
    explains_errors: Callable[[Step], bool] = lambda step: False
    # Gets the question, the answer of the bridge, and ours.
    explains_answers: Callable[[Step, Question, str, str], bool] = lambda step, question, bridge, ours: False
    # The major version of the engine from which it is not allowed.
    until_version: int | None = None


def name_is_taken_on_other_host(step: Step) -> bool:
    command = step.command
    names = command.words[-1:] if command.verb == "rename" else command.values("--name")
    hosts = {container.host for name in names for container in step.bridge_before.named(name)}
    return step.only_fails_on_bridge("is already in use") and hosts == {3 - command.host}


def network_runs_on_other_host(step: Step) -> bool:
    hosts = {container.host for container in step.bridge_before.running() if step.command.words[-1] in container.attached()}
    return step.only_fails_on_bridge("has active endpoints") and hosts == {3 - step.command.host}


def network_has_stopped_user(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if step.command.verb != "network rm" or not isinstance(question, NetworkSettings):
        return False
    is_used = any(container.host != step.command.host for container in step.bridge_before.users(question.network))
    return question.network == step.command.words[-1] and is_used and bridge == ABSENT


def address_was_assigned(step: Step) -> bool:
    """The world that refuses an address has chosen it for another container."""
    if (step.bridge.code == 0) == (step.ours.code == 0):
        return False
    state = step.bridge_before if step.bridge.code else step.ours_before
    return any(
        4 not in container.endpoints[network].requested
        for address in step.requested(4)
        for container, network in state.holders(address)
    )


def address_needs_subnet(step: Step) -> bool:
    text = "user specified IP address is supported only"
    return text in step.bridge.text and text not in step.ours.text


def ipv6_offset_differs(step: Step) -> bool:
    # The subnets of the sequences have offsets of one byte.
    ipv4, ipv6 = ({ipaddress.ip_address(it).packed[-1] for it in step.requested(version)} for version in (4, 6))
    return step.only_fails_on_ours("") and not ipv6 <= ipv4


def offset_is_ipv6_gateway(step: Step) -> bool:
    # The sequences leave the IPv6 gateway at the first address.
    networks = step.bridge_before.networks[step.command.host].values()
    firsts = {str(ipaddress.ip_network(network.pool["Subnet"])[1]) for network in networks if network.has_ipv6}
    return any(step.only_fails_on_ours(address) for address in step.requested(4) if address in firsts)


def gateway_is_outside_range(step: Step) -> bool:
    """Only one world has the requested address as its gateway."""
    pools = [network.pool for network in step.bridge_before.networks[step.command.host].values() if network.pool.get("IPRange")]
    ours = {str(ipaddress.ip_network(pool["Subnet"])[1]) for pool in pools}
    of_bridge = {str(ipaddress.ip_network(pool["IPRange"])[0]) for pool in pools}
    return any(
        address in ours and step.only_fails_on_ours(f"{address} is reserved")
        or address in of_bridge and step.only_fails_on_bridge("already in use")
        for address in step.requested(4)
    )


def internal_bridge_is_gateway(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, (Lookup, ReverseLookup, WayOut)) or ours != NO_ANSWER or bridge.startswith("NOERROR ['"):
        return False
    client = step.bridge_after.containers[question.client]
    networks = [step.bridge_after.networks[client.host][name] for name in client.attached()]
    return {network.is_internal for network in networks if network.host} == {True} and not all(it.is_internal for it in networks)


def internal_ipv6_network_answers(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, Lookup) or not ours.startswith("NOERROR"):
        return False
    client = step.bridge_after.containers[question.client]
    networks = [step.bridge_after.networks[client.host][name] for name in client.attached()]
    endings = [f" in {network.name}'" for network in networks if network.is_internal and network.has_ipv6]
    has_other = any(not network.has_ipv6 for network in networks)
    return has_other and any(ending in bridge and ending not in ours for ending in endings)


def option_restricts(step: Step) -> bool:
    options = [name for name in RESTRICTING_OPTIONS for option in step.command.values("-o") if name in option]
    return any(step.only_fails_on_ours(name.partition("=")[0]) for name in options)


def link_has_other_case(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, Lookup):
        return False
    aliases = {link.rpartition(":")[2] for link in step.command.values("--link")}
    if client := step.bridge_before.containers.get(question.client):
        aliases |= {link for endpoint in client.endpoints.values() for link in endpoint.links}
    return question.name not in aliases and question.name.lower() in {alias.lower() for alias in aliases}


DIFFERENCES = [
    Difference("container-name", ends_sequence=True, explains_codes=name_is_taken_on_other_host),
    Difference("remove-used", ends_sequence=False, explains_codes=network_runs_on_other_host),
    Difference("remove-stopped", ends_sequence=True, explains_answers=network_has_stopped_user),
    Difference("address-order", ends_sequence=True, explains_codes=address_was_assigned),
    Difference("ip-any-subnet", ends_sequence=True, explains_codes=address_needs_subnet, explains_errors=address_needs_subnet),
    Difference("ip6-offset", ends_sequence=True, explains_codes=ipv6_offset_differs),
    Difference("ip6-gateway", ends_sequence=True, explains_codes=offset_is_ipv6_gateway),
    Difference("range-gateway", ends_sequence=True, explains_codes=gateway_is_outside_range),
    Difference("internal-bridge", ends_sequence=True, explains_answers=internal_bridge_is_gateway, until_version=25),
    Difference("internal-ipv6", ends_sequence=False, explains_answers=internal_ipv6_network_answers, until_version=28),
    Difference("link-case", ends_sequence=False, explains_answers=link_has_other_case),
    Difference("restricting-option", ends_sequence=True, explains_codes=option_restricts),
]


def documented(manual: str, engine: str) -> list[str]:
    """Returns the ids in the manual's table of differences from the bridge of an engine."""
    section = manual.partition(f"\n### Differences from {engine.title()}")[2].partition("\n#")[0]
    return re.findall(r"^\| `([a-z0-9-]+)` \|", section, re.MULTILINE)
