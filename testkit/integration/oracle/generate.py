"""Random commands. They depend only on the seed and on the state of the bridge, so a seed repeats them."""

import random

from commands import HOSTS, Command
from world import Container, Network, State

# Small sets make names meet. Docker orders the networks of a container by name, so local bridges lie between ours.
NETWORKS = ["app", "mid_net", "zone"]
BRIDGES = {1: "local", 2: "own"}
NAMES = ["web", "db", "api", "Cache", "job_1", "mail.shop"]
ALIASES = ["db", "pool", "www.example.org"]
HOSTNAMES = ["box", "pool"]
LINKS = ["peer", "db"]
# The third byte of subnets. Bridges have others, because only their own host knows them.
SUBNETS = [10, 11, 12, 13]
# The last byte of fixed addresses. Some are gateways or auxiliary addresses in some networks.
OFFSETS = [1, 70, 129, 200, 240, 254]

Words = list[str]


class Generator:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.state = State({}, {})

    def next(self, state: State) -> Command:
        """Returns a command that usually succeeds."""
        self.state = state
        host = self.rng.choice(HOSTS)
        networks, containers = len(state.networks[host]), len(state.containers)
        of_host = {
            self.create_network: 8 if networks < 2 else 1.5,
            self.remove_network: 1 if networks else 0,
            self.create_container: (8 if containers < 4 else 2) if networks else 0,
        }
        of_container = {self.connect: 5, self.disconnect: 2.5, self.start_or_stop: 3, self.restart: 1.5,
                        self.rename: 1.5, self.remove: 1.5} if containers else {}
        weights = {**of_host, **of_container}
        action = self.rng.choices(list(weights), list(weights.values()))[0]
        if action in of_host:
            return Command(host, tuple(action(host)))
        container = self.rng.choice(list(state.containers.values()))
        return Command(container.host, tuple(action(container)))

    def create_network(self, host: int) -> Words:
        words = ["network", "create", *self.maybe(0.2, "--internal")]
        if BRIDGES[host] not in self.state.networks[host] and self.chance(0.3):
            return [*words, "-d", "bridge", "--subnet", f"192.168.{host}.0/24", BRIDGES[host]]
        if self.chance(0.8):
            number = self.rng.choice(SUBNETS)
            prefix = f"192.168.{number}"
            words += ["--subnet", f"{prefix}.0/24"]
            words += self.maybe(0.3, "--ip-range", f"{prefix}.{self.rng.choice(['64/28', '128/25'])}")
            words += self.maybe(0.3, "--gateway", f"{prefix}.{self.rng.choice([65, 254])}")
            words += self.maybe(0.3, "--aux-address", f"router={prefix}.{self.rng.choice([2, 66, 129])}")
            words += self.maybe(0.35, "--ipv6", "--subnet", f"fd00:{number}::/64")
        free = [name for name in NETWORKS if name not in self.state.networks[host]]
        return [*words, self.usually(free, NETWORKS)]

    def remove_network(self, host: int) -> Words:
        def is_comparable(network: str) -> bool:
            users = self.state.users(network)
            return not users or any(user.pid for user in users)

        return ["network", "rm", self.pick([name for name in self.state.networks[host] if is_comparable(name)])]

    def create_container(self, host: int) -> Words:
        network = self.rng.choice(list(self.state.networks[host].values()))
        words = ["run" if self.chance(0.8) else "create", "--name", self.new_name(host), "--network", network.name]
        words += self.maybe(0.25, "--hostname", self.rng.choice(HOSTNAMES))
        if self.chance(0.1):
            return [*words, "--network", self.rng.choice(list(self.state.networks[host]))]
        return words + self.endpoint_options(network, "--network-alias")

    def connect(self, container: Container) -> Words:
        networks = self.state.networks[container.host]
        name = self.usually([name for name in networks if name not in container.endpoints], list(networks))
        options = self.endpoint_options(networks[name], "--alias") if name in networks else []
        return ["network", "connect", *options, name, container.name]

    def disconnect(self, container: Container) -> Words:
        return ["network", "disconnect", self.usually(list(container.endpoints), NETWORKS), container.name]

    def start_or_stop(self, container: Container) -> Words:
        return ["stop" if container.pid and self.chance(0.6) else "start", container.name]

    def restart(self, container: Container) -> Words:
        return ["restart", container.name]

    def rename(self, container: Container) -> Words:
        return ["rename", container.name, self.new_name(container.host)]

    def remove(self, container: Container) -> Words:
        return ["rm", *self.maybe(0.8, "--force"), container.name]

    def endpoint_options(self, network: Network, alias_option: str) -> Words:
        words = self.maybe(0.5, alias_option, self.rng.choice(ALIASES))
        words += self.maybe(0.2, "--link", f"{self.rng.choice(NAMES)}:{self.rng.choice(LINKS)}")
        subnet = network.pool["Subnet"]
        if subnet.startswith("192.168.") and self.chance(0.35):
            number, offset = subnet.split(".")[2], self.rng.choice(OFFSETS)
            if offset == 1 and network.name in BRIDGES.values():
                # Podman gives the address of its gateway to a container, which breaks that bridge in both worlds.
                return words
            words += ["--ip", f"192.168.{number}.{offset}"]
            if network.has_ipv6 and offset > 1:
                words += self.maybe(0.5, "--ip6", f"fd00:{number}::{offset:x}")
        return words

    def new_name(self, host: int) -> str:
        """Returns a name that no container of the other host has."""
        names = [name for name in NAMES if all(it.host == host for it in self.state.named(name))]
        return self.usually([name for name in names if not self.state.named(name)], names or [f"spare{host}"])

    def usually(self, likely: list[str], possible: list[str]) -> str:
        return self.pick(likely if likely and self.chance(0.9) else possible)

    def pick(self, names: list[str]) -> str:
        return self.rng.choice(names or ["missing"])

    def maybe(self, probability: float, *words: str) -> Words:
        return list(words) if self.chance(probability) else []

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability
