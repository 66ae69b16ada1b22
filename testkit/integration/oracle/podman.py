"""Podman as the engine of a world, and the allowed differences from its bridge. docs/reference/engines.md has
a row for each one."""

import re
from dataclasses import replace

from commands import Command
from differences import DIFFERENCES as OF_DOCKER, Difference, Step
from questions import NO_ANSWER, Connection, Lookup, Question, ReverseLookup
from world import DRIVER, Container, Network, Outcome, State, World, by_version

# Answers for an unknown name. An internal network has no server to ask.
UNKNOWN = ("NXDOMAIN []", NO_ANSWER)
EMPTY = "NOERROR []"


class PodmanWorld(World):
    """Podman's API for Docker's clients lacks requested addresses and ranges, so this world remembers them."""

    program = "podman"
    socket = "/run/podman/podman.sock"
    driver_options = ["-d", DRIVER]
    lacking = ("--link", "--aux-address")
    domains = (".dns.podman",)

    def __init__(self, pids: list[int]) -> None:
        super().__init__(pids)
        # By the key of the container and the network.
        self.requested: dict[tuple[str, str], dict[int, str]] = {}
        self.ranges: dict[str, str | None] = {}
        # The names that containers had at their start, by id and process.
        self.first_names: dict[tuple[str, int], str] = {}

    def run(self, command: Command, step: int) -> Outcome:
        # Podman ignores a second connection of a stopped container, and reports success.
        found = self.state().named(command.words[-1]) if command.verb == "network connect" else []
        joining = [it for it in found if command.words[-2] not in it.endpoints]
        outcome = super().run(command, step)
        if command.verb == "network connect" and re.search("netavark|IPAM error", outcome.text):
            # Podman keeps a connection that has failed, and then cannot inspect the container.
            self.engine(command.host).run("podman", "network", "disconnect", *command.words[-2:])

        def first(option: str) -> str | None:
            return next(iter(command.values(option)), None)

        addresses = by_version(first("--ip"), first("--ip6"))
        if command.verb in ("run", "create"):
            self.requested |= {(f"{first('--name')}@{step}", network): addresses for network in command.values("--network")}
        elif command.verb == "network connect" and not outcome.code:
            self.requested |= {(it.key, command.words[-2]): addresses for it in joining}
        elif command.verb == "network create" and not outcome.code:
            self.ranges[command.words[-1]] = first("--ip-range")
        return outcome

    def state(self) -> State:
        def with_requests(container: Container) -> Container:
            endpoints = container.endpoints.items()
            found = {name: replace(it, requested=self.requested.get((container.key, name), {})) for name, it in endpoints}
            first_name = self.first_names.setdefault((container.short_id, container.pid), container.name)
            return replace(container, endpoints=found, is_renamed=bool(container.pid) and first_name != container.name)

        def with_range(network: Network) -> Network:
            return replace(network, pool={**network.pool, "IPRange": self.ranges.get(network.name)})

        state = super().state()
        networks = {host: {name: with_range(it) for name, it in found.items()} for host, found in state.networks.items()}
        return State({key: with_requests(it) for key, it in state.containers.items()}, networks)


def network_is_used_on_other_host(step: Step) -> bool:
    hosts = {container.host for container in step.bridge_before.users(step.command.words[-1])}
    return step.only_fails_on_bridge("has associated containers") and hosts == {3 - step.command.host}


def address_is_reserved(step: Step) -> bool:
    return step.only_fails_on_ours("is reserved")


def networks_are_apart(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, Connection) or ours != NO_ANSWER:
        return False
    return question.network not in step.bridge_after.containers[question.client].endpoints


def name_has_network(step: Step, question: Question, bridge: str, ours: str) -> bool:
    networks = tuple(f".{name}" for found in step.bridge_before.networks.values() for name in found)
    return isinstance(question, Lookup) and question.name.endswith(networks) and bridge in UNKNOWN and ours.startswith("NOERROR")


def name_lacks_type(step: Step, question: Question, bridge: str, ours: str) -> bool:
    return isinstance(question, Lookup) and question.record_type not in ("A", "AAAA") and bridge in UNKNOWN and ours == EMPTY


def first_network_answers(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, Lookup) or not bridge.startswith("NOERROR") or not ours.startswith("NOERROR"):
        return False
    theirs, own = (set(re.findall(r"'(\S+) in (\S+)'", answer)) for answer in (bridge, ours))
    if not own:
        # The first network has no IPv6.
        return question.record_type == "AAAA" and len(step.bridge_after.containers[question.client].endpoints) > 1
    return own == {it for it in theirs if it[1] == min(own)[1]}


def address_has_one_name(step: Step, question: Question, bridge: str, ours: str) -> bool:
    if not isinstance(question, ReverseLookup):
        return False
    found = re.fullmatch(rf"NOERROR \['(.*)\.{re.escape(question.network)}\.'\]", ours)
    return bool(found) and f"'{found[1].lower()}.'" in bridge.lower()


def running_container_is_renamed(step: Step, question: Question, bridge: str, ours: str) -> bool:
    return isinstance(question, (Lookup, ReverseLookup)) and any(it.is_renamed for it in step.bridge_after.running())


SHARED = ("container-name", "address-order", "ip6-offset", "ip6-gateway")

DIFFERENCES = [
    Difference("ip-reserved", ends_sequence=True, explains_codes=address_is_reserved),
    *(difference for difference in OF_DOCKER if difference.id in SHARED),
    Difference("remove-used", ends_sequence=False, explains_codes=network_is_used_on_other_host),
    Difference("isolation", ends_sequence=False, explains_answers=networks_are_apart),
    Difference("name-network", ends_sequence=False, explains_answers=name_has_network),
    Difference("name-type", ends_sequence=False, explains_answers=name_lacks_type),
    Difference("name-first", ends_sequence=False, explains_answers=first_network_answers),
    Difference("name-reverse", ends_sequence=False, explains_answers=address_has_one_name),
    Difference("rename", ends_sequence=True, explains_answers=running_container_is_renamed),
]
