"""A name server that knows no name, and says so at once. Usage: name-server.py ADDRESS"""

import socket
import sys

# A response, recursion desired and available, no such name. One question and no records.
HEADER = bytes.fromhex("8183 0001 0000 0000 0000")

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(4096)
    # The question is a name that ends with an empty label, a type and a class.
    end = query.find(b"\0", 12) + 5
    server.sendto(query[:2] + HEADER + query[12:end], client)
