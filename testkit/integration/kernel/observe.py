"""Runs a command, and fails unless its agents have used some features of the kernel: observe.py FEATURE,... COMMAND...

It reads the counters of the kernel in the namespaces of those agents, and asks no agent. They must not use a substitute either.
"""

import ctypes
import fcntl
import os
import re
import signal
import socket
import struct
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Iterator

# Each feature with what is counted of it, and its substitute.
FEATURES = {
    "ipvs": ("connections through IPVS", "the load balancer of nftables"),
    "wireguard": ("packets from the kernel's WireGuard", "the WireGuard process"),
}
DEVICE = re.compile(r"(networkdb-wg|nwg[0-9a-f]+):")
PERIOD_SECONDS = 2

PR_SET_CHILD_SUBREAPER = 36
SIOCETHTOOL, ETHTOOL_GDRVINFO = 0x8946, 3
NETLINK_NETFILTER, GET_CHAINS, DUMP_REQUEST = 12, 10 << 8 | 4, 0x301
LIBC = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: int) -> None:
    if getattr(LIBC, function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


def is_descendant(pid: int) -> bool:
    while pid not in (0, os.getpid()):
        pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pid != 0


def namespaces() -> Iterator[Path]:
    """Returns the files of the namespaces of all agents that the command has started, unless it has chosen their WireGuard."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        # A process can end at any time.
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:2] == [b"agent"] and is_descendant(int(pid)):
                if b"NETWORKDB_TEST_WIREGUARD=" not in Path(f"/proc/{pid}/environ").read_bytes():
                    yield from Path(f"/proc/{pid}/root/run/networkdb/netns").iterdir()


def rows(name: str) -> list[list[str]]:
    return [it.split() for it in Path("/proc/thread-self/net", name).read_text().splitlines()]


def ipvs_connections() -> int:
    with suppress(FileNotFoundError):
        return sum(int(it[1], 16) for it in rows("ip_vs_stats_percpu") if len(it) == 6 and it[0] not in ("CPU", "~"))
    return 0


def balances_with_nftables() -> bool:
    """Same as `nft list chains | grep networkdb-services`."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as link:
        link.send(struct.pack("IHHIII", 20, GET_CHAINS, DUMP_REQUEST, 0, 0, 0))
        with suppress(BlockingIOError):
            while True:
                if b"networkdb-services\0" in link.recv(65536, socket.MSG_DONTWAIT):
                    return True
    return False


def driver_of(device: str) -> str:
    """Same as `ethtool --driver`."""
    info = ctypes.create_string_buffer(struct.pack("I", ETHTOOL_GDRVINFO), 196)
    with socket.socket(type=socket.SOCK_DGRAM) as it:
        fcntl.ioctl(it, SIOCETHTOOL, struct.pack("16sP16x", device.encode(), ctypes.addressof(info)))
    return info.raw[4:36].partition(b"\0")[0].decode()


class Observer:
    def __init__(self) -> None:
        # The highest count of each feature, by namespace.
        self.counts: dict[str, dict[int, int]] = defaultdict(dict)
        self.substituted: set[str] = set()
        self.has_ended = threading.Event()

    def count(self, feature: str, namespace: int, count: int) -> None:
        if count > self.counts[feature].get(namespace, 0):
            self.counts[feature][namespace] = count

    def look(self, namespace: int) -> None:
        """Reads the namespace that this thread is in."""
        self.count("ipvs", namespace, ipvs_connections())
        if balances_with_nftables():
            self.substituted.add("ipvs")
        for row in rows("dev"):
            device = DEVICE.fullmatch(row[0])
            if device and driver_of(device[1]) == "wireguard":
                self.count("wireguard", namespace, int(row[2]))
            elif device:
                self.substituted.add("wireguard")

    def watch(self) -> None:
        with open("/proc/thread-self/ns/net") as home:
            while not self.has_ended.wait(PERIOD_SECONDS):
                for path in namespaces():
                    # Some files are no namespaces, and an agent can remove one at any time.
                    with suppress(OSError), open(path) as file:
                        call("setns", file.fileno(), 0)
                        self.look(os.fstat(file.fileno()).st_ino)
                    call("setns", home.fileno(), 0)

    def faults(self, wanted: list[str]) -> Iterator[str]:
        for feature, (counted, substitute) in FEATURES.items():
            if feature in self.substituted:
                yield f"an agent has used {substitute}"
            if feature in wanted and not self.counts[feature]:
                yield f"the agents have had no {counted}"


def run(command: list[str]) -> int:
    """Runs a command, and reaps the processes that it leaves."""
    child = os.posix_spawnp(command[0], command, os.environ, setsigdef=[signal.SIGPIPE, signal.SIGXFSZ])
    # A terminal signals the command itself.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, _: os.kill(child, number))
    while True:
        pid, status = os.wait()
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def main() -> int:
    wanted, *command = sys.argv[1:]
    # Agents that detach themselves remain descendants. Those of other tests on this machine must not count.
    call("prctl", PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    observer = Observer()
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(observer.watch)
        try:
            code = run(command)
        finally:
            observer.has_ended.set()
        watching.result()
    seen = (f"{sum(observer.counts[feature].values())} {counted}" for feature, (counted, _) in FEATURES.items())
    print(f"# Linux {os.uname().release}: at least {' and '.join(seen)}")
    faults = list(observer.faults(wanted.split(",")))
    for fault in faults:
        print(f"FAILS {fault}")
    return code or int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
