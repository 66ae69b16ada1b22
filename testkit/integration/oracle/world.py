"""The engines of one side of the comparison, and their state."""

import http.client
import json
import socket
import subprocess
import time
from dataclasses import dataclass
from typing import Any

from commands import HOST_LABEL, HOSTS, KEY_LABEL, Command

DRIVER = "networkdb"
COMMAND_SECONDS_MAX = 120
BUILT_IN_NETWORKS = ("bridge", "host", "none", "docker_gwbridge", "podman")


@dataclass(frozen=True)
class Outcome:
    code: int
    text: str

    def __str__(self) -> str:
        return f"exit code {self.code} ({self.text})" if self.code else "exit code 0"


@dataclass(frozen=True)
class Endpoint:
    """A container in a network. Addresses are by IP version."""

    addresses: dict[int, str]
    requested: dict[int, str]
    aliases: tuple[str, ...]
    links: tuple[str, ...]

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> "Endpoint":
        requested = data.get("IPAMConfig") or {}
        return cls(
            addresses=by_version(data["IPAddress"], data["GlobalIPv6Address"]),
            requested=by_version(requested.get("IPv4Address"), requested.get("IPv6Address")),
            aliases=tuple(data.get("Aliases") or ()),
            links=tuple(link.rpartition(":")[2] for link in data.get("Links") or ()),
        )


@dataclass(frozen=True)
class Container:
    key: str
    host: int
    name: str
    short_id: str
    hostname: str
    # 0 unless the container runs.
    pid: int
    # Its directory in the /proc of its host.
    process: str
    endpoints: dict[str, Endpoint]
    # It has got another name since its start. Only the world of Podman sets this.
    is_renamed: bool = False

    def attached(self) -> list[str]:
        """Returns the networks in which it has an address. Docker also lists those that have refused it."""
        return [name for name, endpoint in self.endpoints.items() if endpoint.addresses]

    @classmethod
    def from_json(cls, data: dict[str, Any], host_pid: int) -> "Container":
        labels = data["Config"]["Labels"]
        networks = data["NetworkSettings"]["Networks"] or {}
        return cls(
            key=labels[KEY_LABEL],
            host=int(labels[HOST_LABEL]),
            name=data["Name"].lstrip("/"),
            short_id=data["Id"][:12],
            hostname=data["Config"]["Hostname"],
            pid=data["State"]["Pid"],
            process=f"/proc/{host_pid}/root/proc/{data['State']['Pid']}",
            endpoints={name: Endpoint.from_json(endpoint) for name, endpoint in sorted(networks.items())},
        )


@dataclass(frozen=True)
class Network:
    name: str
    # The host of a local bridge; None for a network that all hosts have.
    host: int | None
    is_internal: bool
    has_ipv6: bool
    # The members of `IPAM.Config` for IPv4.
    pool: dict[str, Any]

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> "Network":
        host = (data["Labels"] or {}).get(HOST_LABEL)
        pools = [pool for pool in data["IPAM"]["Config"] or () if "." in pool.get("Subnet", "")]
        return cls(data["Name"], host and int(host), data["Internal"], data["EnableIPv6"], pools[0] if pools else {})


@dataclass(frozen=True)
class State:
    """The containers by key, and the networks of each host by name."""

    containers: dict[str, Container]
    networks: dict[int, dict[str, Network]]

    def named(self, name: str) -> list[Container]:
        return [container for container in self.containers.values() if container.name == name]

    def running(self) -> list[Container]:
        return [container for container in self.containers.values() if container.pid]

    def users(self, network: str) -> list[Container]:
        return [container for container in self.containers.values() if network in container.endpoints]

    def holders(self, address: str) -> list[tuple[Container, str]]:
        """Returns the running containers that have an address, each with the network."""
        return [
            (container, network)
            for container in self.running()
            for network, endpoint in container.endpoints.items()
            if address in endpoint.addresses.values()
        ]


@dataclass(frozen=True)
class Engine:
    """The engine on the host that a process belongs to."""

    pid: int
    socket: str

    def run(self, *words: str) -> Outcome:
        command = ["nsenter", "--target", str(self.pid), "--all", "--", *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX)
        return Outcome(done.returncode, " ".join((done.stderr or done.stdout).split()))

    def call(self, method: str, path: str) -> Any:
        """Calls Docker's API, which costs much less than its client. Returns None if Docker refuses."""
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(COMMAND_SECONDS_MAX)
            stream.connect(f"/proc/{self.pid}/root{self.socket}")
            connection = http.client.HTTPConnection("docker")
            connection.sock = stream
            connection.request(method, path)
            response = connection.getresponse()
            body = response.read()
        return json.loads(body) if response.status == 200 else None

    def container_ids(self) -> list[str]:
        # Podman has refused this directly after a removal.
        for _ in range(50):
            if (listed := self.call("GET", "/containers/json?all=1")) is not None:
                return [container["Id"] for container in listed]
            time.sleep(0.1)
        raise RuntimeError(f"{self.socket} on {self.run('hostname').text} does not list its containers")

    def networks(self) -> list[dict[str, Any]]:
        return [network for network in self.call("GET", "/networks") if network["Name"] not in BUILT_IN_NETWORKS]


class World:
    """One engine that plays all hosts with its bridge, or an engine for each host with our driver."""

    program = "docker"
    socket = "/run/docker.sock"
    driver_options = ["-d", DRIVER, "--ipam-driver", DRIVER]
    # Options of Docker that the engine lacks. Each has a value.
    lacking: tuple[str, ...] = ()
    # Endings that the engine accepts for each name.
    domains: tuple[str, ...] = ()

    def __init__(self, pids: list[int]) -> None:
        self.engines = [Engine(pid, self.socket) for pid in pids]
        self.driver = self.driver_options if len(pids) > 1 else []

    def engine(self, host: int) -> Engine:
        return self.engines[(host - 1) % len(self.engines)]

    def major_version(self) -> int:
        return int(self.engine(1).call("GET", "/version")["Version"].partition(".")[0])

    def run(self, command: Command, step: int) -> Outcome:
        return self.engine(command.host).run(self.program, *command.arguments(step, self.driver))

    def state(self) -> State:
        containers = [
            Container.from_json(engine.call("GET", f"/containers/{container}/json"), engine.pid)
            for engine in self.engines
            for container in engine.container_ids()
        ]
        networks = {}
        for host in HOSTS:
            found = map(Network.from_json, self.engine(host).networks())
            networks[host] = {it.name: it for it in sorted(found, key=lambda it: it.name) if it.host in (None, host)}
        return State({it.key: it for it in sorted(containers, key=lambda it: it.key)}, networks)

    def clear(self) -> bool:
        """Removes all containers and networks. Returns true if there were none."""
        found = False
        for engine in self.engines:
            for container in engine.container_ids():
                found = True
                engine.call("DELETE", f"/containers/{container}?force=1")
        for engine in self.engines:
            for network in engine.networks():
                found = True
                engine.call("DELETE", f"/networks/{network['Id']}")
        if self.driver and not found:
            return " overlay " not in self.engines[0].run("networkdb", "network", "ls").text
        return not found


def by_version(ipv4: str | None, ipv6: str | None) -> dict[int, str]:
    return {version: address for version, address in ((4, ipv4), (6, ipv6)) if address}
