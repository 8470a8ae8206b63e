"""Long or expensive work of one connection leaves gaps for the others."""

import asyncio

import pytest

from cacheservice.frontends.resp import turns
from cacheservice.frontends.resp.batches import COMMANDS_PER_STEP
from cacheservice.frontends.resp.turns import TurnQueue
from cacheservice.resp.protocol import ARGUMENTS_PER_STEP, Parser, encode
from cacheservice.resp.table import COMMANDS
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import gateway_of, redis_connections, shorten_slices


class EarlierCalls:
    """A function that returns how often it was called in earlier iterations of the event loop."""

    def __init__(self) -> None:
        self._calls: list[None] = []

    def __call__(self, *_: object) -> int:
        asyncio.get_running_loop().call_soon(self._calls.append, None)
        return len(self._calls)


@pytest.mark.parametrize(("seconds", "expected"), [(0, [0, 1, 2]), (3_600, [0, 0, 0])])
async def test_steps_share_an_iteration_until_its_time_is_used(
    seconds: int, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "TURN_SECONDS", seconds)
    queue, step = TurnQueue(), EarlierCalls()
    assert await asyncio.gather(*[queue.call(step) for _ in expected]) == expected


async def test_a_cancelled_call_is_skipped_and_an_error_reaches_its_caller(monkeypatch) -> None:
    monkeypatch.setattr(turns, "TURN_SECONDS", 0)
    queue, items = TurnQueue(), [1]
    assert queue.call(len, items).result() == 1
    queue.call(items.pop).cancel()
    assert await queue.call(items.pop) == 1
    with pytest.raises(IndexError):
        await queue.call(items.pop)


async def test_no_call_begins_within_another():
    queue = TurnQueue()
    assert not await queue.call(lambda: queue.call(int).done())


async def test_a_command_that_waits_for_nothing_ends_within_its_turn(cluster, redis):
    await redis.pipeline("MULTI", "INCR a")
    [connection] = redis_connections(cluster.servers["n1"])
    connection.data_received(b"EXEC\r\n")
    assert not connection.is_busy
    assert await redis.receive() == [1]


async def test_a_waiting_transaction_holds_up_no_earlier_reply(redis, monkeypatch):
    turn = asyncio.Event()

    async def call(_queue, function, *args):
        await turn.wait()
        return function(*args)

    monkeypatch.setattr(TurnQueue, "call", call)
    redis.send("ECHO earlier", "MULTI", "INCR a", "EXEC")
    assert await redis.receive() == b"earlier"
    turn.set()
    assert [await redis.receive() for _ in range(3)] == [b"OK", b"QUEUED", [1]]


async def test_transactions_take_turns(cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "TURN_SECONDS", 0)
    monkeypatch.setattr(COMMANDS[b"dump"], "run", EarlierCalls())
    clients = [await cluster.connect() for _ in range(2)]
    for client in clients:
        await client.pipeline("MULTI", "DUMP a")
    assert sorted(await asyncio.gather(*[client("EXEC") for client in clients])) == [[0], [1]]


@pytest.mark.parametrize("offset", [-1, 0, 1, 7])
def test_the_parser_pauses_within_a_long_command(offset: int) -> None:
    command, pauses = [b"a"] * (2 * ARGUMENTS_PER_STEP + 2), []
    data, parser = encode(command, 2), Parser(1 << 20, lambda: pauses.append(True))
    cut = data.index(b"$") + ARGUMENTS_PER_STEP * len(encode(b"a", 2)) + offset
    for part in (data[:cut], data[cut:]):
        parser.feed(part)
        assert parser.next_command() is None
    assert len(pauses) == 1
    while (parsed := parser.next_command()) is None:
        assert parser.is_paused
        parser.is_paused = False
    assert parsed == command


async def test_a_long_command_waits_for_its_turn_and_survives_the_end_of_input(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    await redis("PING")
    [connection] = redis_connections(cluster.servers["n1"])
    count = 3 * ARGUMENTS_PER_STEP
    connection.data_received(encode(["RPUSH", "a", *["x"] * count], 2) + b"LLEN a\r\n")
    assert not connection.is_busy
    assert not connection.transport.is_reading()
    connection.finish()
    assert await redis.until_closed() == [count, count]


@pytest.mark.parametrize("command", ["SET k{} v", "GET k{}", "ECHO {}"])
async def test_only_a_long_pipeline_is_a_job(cluster: RedisCluster, redis: RedisClient, command: str) -> None:
    stats = gateway_of(cluster.servers["n1"]).scheduler.stats
    await redis.pipeline(*map("SET k{} v".format, range(COMMANDS_PER_STEP)))
    assert "pipeline" not in stats
    assert (
        len(await redis.pipeline(*map(command.format, range(4 * COMMANDS_PER_STEP)))) == 4 * COMMANDS_PER_STEP
    )
    assert stats["pipeline"].steps >= 3


async def test_a_read_overtakes_a_long_pipeline_which_keeps_its_order(cluster: RedisCluster) -> None:
    writer, reader = await cluster.connect(), await cluster.connect()
    await writer("CLIENT SETNAME writer")
    await reader("PING")
    first, second = redis_connections(cluster.servers["n1"])
    count = 2 * COMMANDS_PER_STEP
    first.data_received(b"".join(b"SET k%d %d\r\n" % (n, n) for n in range(count)) + b"GETDEL k0\r\n")
    second.data_received(b"GET k0\r\n")
    for connection in (first, second):
        connection.finish()
    assert await reader.until_closed() == [None]
    assert await writer.until_closed() == [b"OK"] * count + [b"0"]


async def test_the_reads_of_a_long_pipeline_keep_their_order_in_a_colocated_database() -> None:
    async with redis_cluster(redis_placement="colocated") as cluster:
        writer, reader = await cluster.connect(), await cluster.connect()
        shorten_slices(cluster.servers["n1"])
        await writer("CLIENT SETNAME writer")
        writing = redis_connections(cluster.servers["n1"])[0]
        reads = asyncio.ensure_future(reader.pipeline(*["GET a"] * COMMANDS_PER_STEP, "MGET b c", "GET a"))
        count = 0
        while not reads.done():
            if not writing.is_busy:
                count += 1
                writing.data_received(b"SET a %d\r\nSET b %d\r\n" % (count, count))
            await asyncio.sleep(0)
        *_, (b, _), a = reads.result()
        assert int(a) >= int(b)
