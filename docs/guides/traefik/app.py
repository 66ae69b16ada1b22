"""A web application that reports its host name, and whether it reaches the database."""

import os
import signal
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def database() -> str:
    try:
        socket.create_connection(("db", 5432), timeout=2).close()
    except OSError as error:
        return f"does not reach db: {error}"
    return "reaches db"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        text = "shop_ready 1" if self.path == "/metrics" else f"{socket.gethostname()} {database()}"
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


# The proxy needs a moment to learn that this container stops, so it serves for three more seconds.
signal.signal(signal.SIGTERM, lambda *_: threading.Timer(3, os._exit, [0]).start())
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
