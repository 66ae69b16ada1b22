"""Asks the name server of a container, and prints the code and the sorted records of each reply on one line.

Usage: ask.py PID UDP|TCP TYPE NAME...
"""

import asyncio
import sys

sys.dont_write_bytecode = True
from oracle.wire import resolve  # noqa: E402

pid, transport, record_type, *names = sys.argv[1:]
for name in names:
    reply = asyncio.run(asyncio.wait_for(resolve(int(pid), name, record_type, transport), 5))
    print(reply.code, *sorted(reply.records))
