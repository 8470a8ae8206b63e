"""Runs Redis until its input ends, and prints its port."""

import socket
import subprocess
import sys

with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
    try:
        assert server.stdout is not None
        if any("Ready to accept connections" in line for line in server.stdout):
            print(port, flush=True)
            sys.stdin.read()
    finally:
        server.kill()
