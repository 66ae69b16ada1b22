"""Counts its requests in Redis."""

import os
import signal
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Counter(BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            # Each connection looks the name up again, so the database can move.
            with socket.create_connection(("db", 6379), timeout=2) as db:
                db.sendall(b"INCR visits\r\n")
                count = int(db.makefile().readline().removeprefix(":"))
            status, text = 200, f"version {os.environ['VERSION']}, visit {count}\n"
        except (OSError, ValueError):
            status, text = 503, "no database\n"
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


server = ThreadingHTTPServer(("", 8000), Counter)
# The other hosts need a moment to learn that this container stops.
signal.signal(signal.SIGTERM, lambda *_: threading.Timer(3, server.shutdown).start())
server.serve_forever()
