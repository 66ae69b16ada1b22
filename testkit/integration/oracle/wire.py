"""Sockets in the namespace of a container, and as much of DNS (RFC 1035) as a client needs."""

import asyncio
import ctypes
import os
import re
import socket
import struct
from dataclasses import dataclass

TYPES = {"A": 1, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28, "SRV": 33, "HTTPS": 65}
CODES = {0: "NOERROR", 1: "FORMERR", 2: "SERVFAIL", 3: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED"}
HEADER = struct.Struct("!6H")
RECORD = struct.Struct("!HHIH")
RECURSION_DESIRED = 0x0100
TRUNCATED = 0x0200
CLONE_NEWNET = 0x40000000

libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Reply:
    code: str
    is_truncated: bool
    # Addresses and names as text; only the type of other records.
    records: list[str]


def open_socket(process: str, family: int, kind: int) -> socket.socket:
    """Opens a socket in the network namespace of a process directory. That costs much less than a process in the container."""
    with open("/proc/thread-self/ns/net") as own, open(f"{process}/ns/net") as other:
        enter(other.fileno())
        try:
            return socket.socket(family, kind | socket.SOCK_NONBLOCK)
        finally:
            enter(own.fileno())


def enter(namespace: int) -> None:
    if libc.setns(namespace, CLONE_NEWNET) != 0:
        raise RuntimeError(f"setns: {os.strerror(ctypes.get_errno())}")


async def fetch(process: str, address: str, port: int) -> str:
    """Returns the text that a TCP server sends to a container."""
    loop = asyncio.get_running_loop()
    with open_socket(process, socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as stream:
        await loop.sock_connect(stream, (address, port))
        return (await loop.sock_recv(stream, 256)).decode().strip()


async def resolve(process: str, server: str, name: str, record_type: str, transport: str) -> Reply:
    """Asks a name server from a container. A truncated reply is repeated over TCP, as resolvers do."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = HEADER.pack(1, RECURSION_DESIRED, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, TYPES[record_type], 1)
    if transport == "UDP":
        reply = parse(await exchange_datagrams(process, server, query))
        if not reply.is_truncated:
            return reply
    return parse(await exchange_in_stream(process, server, query))


def name_server(process: str) -> str:
    """Returns the first name server of a container that has an IPv4 address."""
    with open(f"{process}/root/etc/resolv.conf") as file:
        found = re.search(r"^nameserver ([0-9.]+)$", file.read(), re.MULTILINE)
    if not found:
        raise ConnectionRefusedError
    return found[1]


async def exchange_datagrams(process: str, server: str, query: bytes) -> bytes:
    with open_socket(process, socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
        datagrams.connect((server, 53))
        datagrams.send(query)
        return await asyncio.get_running_loop().sock_recv(datagrams, 4096)


async def exchange_in_stream(process: str, server: str, query: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with open_socket(process, socket.AF_INET, socket.SOCK_STREAM) as stream:
        await loop.sock_connect(stream, (server, 53))
        await loop.sock_sendall(stream, len(query).to_bytes(2, "big") + query)
        received = b""
        while len(received) < 2 + int.from_bytes(received[:2], "big"):
            more = await loop.sock_recv(stream, 4096)
            if not more:
                raise ConnectionResetError
            received += more
        return received[2:]


def parse(message: bytes) -> Reply:
    _, flags, questions, answers, _, _ = HEADER.unpack_from(message)
    offset = HEADER.size
    for _ in range(questions):
        offset = read_name(message, offset)[1] + 4
    records = []
    for _ in range(answers):
        offset = read_name(message, offset)[1]
        record_type, _, _, length = RECORD.unpack_from(message, offset)
        offset += RECORD.size
        data = message[offset:offset + length]
        if record_type in (TYPES["A"], TYPES["AAAA"]):
            records.append(socket.inet_ntop(socket.AF_INET if length == 4 else socket.AF_INET6, data))
        elif record_type == TYPES["PTR"]:
            records.append(read_name(message, offset)[0])
        else:
            records.append(f"type {record_type}")
        offset += length
    return Reply(CODES.get(flags & 0xF, f"code {flags & 0xF}"), bool(flags & TRUNCATED), records)


def read_name(message: bytes, offset: int) -> tuple[str, int]:
    """Returns the name at an offset, and the offset after it."""
    length = message[offset]
    if length == 0:
        return "", offset + 1
    if length >= 0xC0:
        return read_name(message, (length - 0xC0) << 8 | message[offset + 1])[0], offset + 2
    rest, end = read_name(message, offset + 1 + length)
    return f"{message[offset + 1:offset + 1 + length].decode()}.{rest}", end
