"""A node whose memory is wanted for requests as well as for entries."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random

import grpc
import pytest

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.headers import request_head
from cacheservice.rpc.http2.messages import MESSAGE_HEADER_BYTES
from cacheservice.rpc.http2.protocol import Http2Protocol
from cacheservice.testing import NodeProcess
from tests.e2e.large_writes import LARGE, write_at_a_time
from tests.e2e.processes import PATIENT
from tests.stubs import cache_stub
from tests.unit.rpc.both_ends import Heard

SMALL = b"v" * 1_000
ENTRIES = 15_000


def send_but_for_a_byte(stream: Stream, message: bytes) -> None:
    """As `send`, which would not leave one out."""
    data = b"\0" + len(message).to_bytes(MESSAGE_HEADER_BYTES - 1) + message[:-1]
    stream._queue([data])
    stream._connection.sending.add(stream)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    process = NodeProcess(tmp_path_factory.mktemp("node"), "n1", "--max-memory", "32MiB")
    yield process
    process.stop()


async def unfinished_writes(node: NodeProcess, count: int) -> Http2Protocol:
    """Begins large writes that lack their last byte, all on the connection that is returned."""
    host, port = node.address.split(":")
    _, protocol = await asyncio.get_running_loop().create_connection(
        lambda: Http2Protocol(len(LARGE)), host, int(port)
    )
    await protocol.ready
    headers = request_head("/cacheservice.v1.CacheService/Set", node.address, is_tls=False)
    request = pb.SetRequest(key="large", value=LARGE).SerializeToString()
    for _ in range(count):
        send_but_for_a_byte(protocol.connection.open(headers, Heard()), request)
    return protocol


async def test_no_entry_goes_for_requests_that_do_not_end(node: NodeProcess) -> None:
    async with Client(node.address, timeout=20) as cache:
        entries = {f"entry:{number}": SMALL for number in range(ENTRIES)}
        await cache.set_many(entries)
        others = await unfinished_writes(node, 20)
        for _ in range(3):
            await cache.set_many(entries)
    assert node.stats().evictions == 0
    others.abort()


async def test_a_large_write_is_refused_with_a_delay_while_others_take_all_memory(node: NodeProcess) -> None:
    async def outcome() -> str:
        [name] = await write_at_a_time(node.address, 1)
        return name

    async with asyncio.timeout(60):
        others = [await unfinished_writes(node, 5) for _ in range(10)]
        while await outcome() != "Overloaded":
            pass
        for each in others:
            each.abort()
        while await outcome() != "done":
            pass


async def test_leases_that_nobody_fills_leave_the_entries_their_room(tmp_path: Path) -> None:
    """Some 25 MiB of them, and then entries that take four fifths of the default memory."""
    flags = "--max-memory", "256MiB", "--lease-seconds", "1"
    node = NodeProcess(tmp_path, "n1", *flags, *PATIENT)
    leases = 30_000
    batches, value = 210, Random(1).randbytes(10_000)
    try:
        async with grpc.aio.insecure_channel(node.address) as channel:
            cache = cache_stub(channel)
            for first in range(0, leases, 1_000):
                keys = [f"product:{number:012}:details" for number in range(first, first + 1_000)]
                await cache.BatchGet(pb.BatchGetRequest(keys=keys, lease=pb.LeaseOptions()))
            for batch in range(batches):
                writes = [pb.SetRequest(key=f"k{batch}:{number}", value=value) for number in range(100)]
                await cache.BatchSet(pb.BatchSetRequest(requests=writes))
        stats = node.stats()
    finally:
        node.stop()
    assert stats.leases_granted == leases
    assert stats.bytes > stats.entries * len(value)
    assert stats.entries >= 0.95 * batches * 100
