"""Sends random bytes over TCP, and compares their checksums: transfer.py serve | transfer.py send ADDRESS MEGABYTES

Without a size, `send` goes on until SIGTERM. It fails if the connection is reset.
"""

import hashlib
import itertools
import os
import signal
import socket
import socketserver
import sys
import threading

PORT = 82
MEGABYTE = 1_000_000


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(hashlib.file_digest(self.rfile, "sha256").digest())


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6


def send(address: str, megabytes: int | None) -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    digest, block = hashlib.sha256(), os.urandom(2 * MEGABYTE)
    with socket.create_connection((address, PORT), timeout=120) as server:
        for number in itertools.islice(itertools.count(), megabytes):
            if stop.is_set():
                break
            data = memoryview(block)[number % MEGABYTE:][:MEGABYTE]
            digest.update(data)
            server.sendall(data)
            if megabytes is None:
                print(number, flush=True)
                stop.wait(0.1)
        server.shutdown(socket.SHUT_WR)
        if server.makefile("rb").read() != digest.digest():
            sys.exit("the checksums differ")


if sys.argv[1] == "serve":
    Server(("::", PORT), Handler).serve_forever()
else:
    send(sys.argv[2], int(sys.argv[3]) if sys.argv[3:] else None)
