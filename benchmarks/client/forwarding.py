"""What the hop between nodes costs, beside its floor: processes that only pass bytes on over TLS.

    python -m benchmarks forwarding

One thread calls one of three full nodes with TLS, rights and metrics, for values of 2 kB. The floor has as
many processes and messages as the call. Figures are the CPU time of all servers, in µs.
"""

from __future__ import annotations

import itertools
import socket
import ssl
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import redis

from benchmarks.harness.production import (
    HOST,
    Ours,
    Setting,
    System,
    in_thread,
    make_credentials,
    measure,
    measure_idle,
    medians,
    wait_until,
)
from cacheservice.ring import Ring, RingMember
from cacheservice.v1 import cache_pb2, cache_pb2_grpc

SETTING = Setting(2048, zipf=True, nodes=3, full=True, tls=True, rules=True, metrics=True)
PORT = 23_600
ROUNDS, SECONDS = 7, 0.25


def relay(port: int, next_port: int) -> None:
    """Serves one connection: passes each command on to `next_port`, or answers it if that is 0."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile="ca.crt")
    server.load_cert_chain("node.crt", "node.key")
    listener = socket.create_server((HOST, port))
    print("listening", flush=True)
    caller = server.wrap_socket(listener.accept()[0], server_side=True)
    value = b"$%d\r\n%s\r\n" % (SETTING.value_bytes, bytes(SETTING.value_bytes))
    following = next_port and client.wrap_socket(
        socket.create_connection((HOST, next_port)), server_hostname=HOST
    )
    while command := caller.recv(16_384):
        if following:
            following.sendall(command)
            caller.sendall(following.recv(16_384))
        else:
            caller.sendall(value if command.startswith(b"*2") else b"+OK\r\n" * command.count(b"*"))


def floor(stack: ExitStack, folder: Path, length: int) -> tuple[System, redis.Redis]:
    """Starts a chain of relays, and returns it with a client of the first."""
    chain = stack.enter_context(System(SETTING, folder, PORT + 200 + 10 * length))
    ports = range(chain.port, chain.port + length)
    for port, next_port in itertools.pairwise([*ports, 0]):
        chain.spawn([sys.executable, "-m", "benchmarks.client.forwarding", str(port), str(next_port)])
    wait_until(lambda: all((folder / f"{port}.log").read_text() for port in ports), "no relay")
    return chain, stack.enter_context(redis.Redis(port=chain.port, protocol=2, **chain.redis_options))


def main() -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        make_credentials(folder)
        ours = stack.enter_context(Ours(SETTING, folder, PORT))
        ours.start()
        floors = {length: floor(stack, folder, length) for length in (1, 2, 3)}
        ours.wait()
        ours.fill()
        measure_idle([ours], 3)
        ring, value = Ring(RingMember(f"n{n}") for n in range(3)), bytes(SETTING.value_bytes)
        own = itertools.cycle([key for key in ours.work.keys if ring.owners(key, 1) == ("n0",)])
        foreign = itertools.cycle([key for key in ours.work.keys if "n0" not in ring.owners(key, 2)])
        port = stack.enter_context(redis.Redis(port=PORT + 50, **ours.redis_options))
        stub = cache_pb2_grpc.CacheServiceStub(stack.enter_context(ours.channel(ours.targets[0])))

        def row(name: str, length: int, call: Callable[[], object]) -> None:
            chain, client = floors[length]
            bare = (lambda: client.set("key", value)) if "SET" in name else lambda: client.get("key")
            rounds = [
                (measure(ours, in_thread(call), SECONDS), measure(chain, in_thread(bare), SECONDS))
                for _ in range(ROUNDS)
            ]
            mine, least = (medians(list(each))["servers"] for each in zip(*rounds, strict=True))
            print(f"{name:<30}{mine:8.0f}{least:8.0f}{mine / least:8.1f}", flush=True)

        print(f"{'µs of CPU':<30}{'nodes':>8}{'floor':>8}{'ratio':>8}")
        row("GET at the primary", 1, lambda: port.get(next(own)))
        row("GET, forwarded", 2, lambda: port.get(next(foreign)))
        row("a stub's Get at the primary", 1, lambda: stub.Get(cache_pb2.GetRequest(key=next(own))))
        row("a stub's Get, forwarded", 2, lambda: stub.Get(cache_pb2.GetRequest(key=next(foreign))))
        row("SET at the primary", 2, lambda: port.set(next(own), value))
        row("SET, forwarded", 3, lambda: port.set(next(foreign), value))


if __name__ == "__main__":
    if sys.argv[1:]:
        relay(*map(int, sys.argv[1:]))
    else:
        main()
