"""Commands with more keys or elements than fit into a transaction, or into memory."""

import pytest

from cacheservice.limits import MAX_BATCH
from cacheservice.resp.protocol import SLICE_KEYS, Parser, encode
from cacheservice.resp.table import MAX_ARGUMENTS
from tests.unit.frontends.resp.clients import Command, RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import redis_buffer_bytes


def names(prefix: str = "", count: int = MAX_BATCH + 1) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


async def store_some(redis: RedisClient, keys: list[str]) -> int:
    some = keys[::500]
    await redis.pipeline(*[f"SET {key} v" for key in some[1:]], f"SADD {some[0]} v")
    return len(some)


@pytest.mark.parametrize("count", [MAX_BATCH, MAX_BATCH + 1, MAX_BATCH + SLICE_KEYS])
@pytest.mark.parametrize("step", [11, 1 << 20])
def test_the_parser_slices_only_long_commands_with_the_given_names(count: int, step: int) -> None:
    keys = [name.encode() for name in names(count=count)]
    data = encode([b"DEL", *keys], 2) + b"PING\r\n" + encode([b"MGET", *keys], 2)
    parser, parsed = Parser(1 << 20, None, [b"del"]), []
    for at in range(0, len(data), step):
        parser.feed(data[at : at + step])
        while command := parser.next_command():
            parsed.append((command, parser.is_slice, parser.has_more_slices()))
    width = SLICE_KEYS if count > MAX_BATCH else count
    assert parsed == [
        *[
            ([b"DEL", *keys[at : at + width]], count > MAX_BATCH, at + width < count)
            for at in range(0, count, width)
        ],
        ([b"PING"], False, False),
        ([b"MGET", *keys], False, False),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "{tag}"])
async def test_a_command_may_exceed_a_message_also_in_a_transaction(prefix: str) -> None:
    async with redis_cluster(2, max_message_bytes="128KiB", max_value_bytes="1KiB") as cluster:
        redis, keys = await cluster.connect(), names(prefix)
        stored = await store_some(redis, keys)
        replies = await redis.pipeline(["EXISTS", *keys], ["DEL", *keys, *keys[:1]], ["EXISTS", *keys[::500]])
        assert replies == [stored, stored, 0]
        await store_some(redis, keys)
        replies = await redis.pipeline(
            "MULTI", f"SET {keys[1]} v", ["UNLINK", *keys], f"SET {keys[2]} v", "EXEC"
        )
        assert replies == [b"OK", *[b"QUEUED"] * 3, [b"OK", stored + 1, b"OK"]]
        assert await redis(["MGET", *keys[:3]]) == [None, None, b"v"]
        assert redis_buffer_bytes(cluster.servers["n1"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("last", ["plain", "{tag}"])
async def test_mset_and_mget_of_more_keys_than_a_batch_keep_their_order(last: str) -> None:
    async with redis_cluster(2) as cluster:
        redis, keys = await cluster.connect(), [*names(), last]
        pairs = [word for key in keys for word in (key, f"of {key}")]
        assert await redis.pipeline(["MSET", *pairs, keys[0], "again"], "SADD set v") == [b"OK", 1]
        expected = [b"again", *[f"of {key}".encode() for key in keys[1:]], None, None]
        assert await redis(["MGET", *keys, "missing", "set"]) == expected
        assert (await redis(["MSET", *pairs, "k" * 100_000, "v"])).startswith("ERR")
        assert await redis(["GET", keys[0]]) == b"again"
        assert redis_buffer_bytes(cluster.servers["n1"]) == 0


@pytest.mark.parametrize("size", [200, 2_000])
async def test_the_reply_to_mget_of_many_keys_is_bounded(size: int) -> None:
    async with redis_cluster(1, max_message_bytes="1MiB", max_value_bytes="2KiB") as cluster:
        redis = await cluster.connect()
        await redis(["SET", "k", "v" * size])
        assert "max_message_bytes" in await redis(["MGET", *["k"] * (MAX_BATCH + 1)])


async def test_a_transaction_that_needs_atomicity_is_refused(redis: RedisClient) -> None:
    for commands in (["MULTI", "INCR {t}a"], ["WATCH {t}a", "MULTI"]):
        *_, reply, left = await redis.pipeline(
            "SET {t}0 v", *commands, ["DEL", *names("{t}")], "EXEC", "GET {t}0"
        )
        assert (reply.split()[0], left) == ("EXECABORT", b"v")


@pytest.mark.slow
async def test_a_shorter_command_on_many_hash_tags_is_sliced_too(redis: RedisClient) -> None:
    keys = names(count=2 * SLICE_KEYS + 1)
    stored = await store_some(redis, keys)
    assert await redis.pipeline(["TOUCH", *keys], ["DEL", *keys], "DBSIZE") == [stored, stored, 0]


@pytest.mark.slow
async def test_a_key_that_is_too_long_is_missing(redis: RedisClient) -> None:
    keys = names()
    stored = await store_some(redis, keys)
    assert await redis(["DEL", *keys[:9], "x" * 9_000, *keys[9:]]) == stored
    assert await redis(["EXISTS", *keys[::500]]) == 0


async def test_bad_input_within_a_command_gets_its_error(redis: RedisClient) -> None:
    redis.writer.write(b"*20000\r\n$3\r\nDEL\r\n" + b"$1\r\na\r\n" * 1_500 + b"x")
    assert await redis.until_closed() == ["ERR Protocol error: expected '$', got 'x'"]


@pytest.mark.slow
async def test_a_tracking_client_drops_its_copies(cluster: RedisCluster) -> None:
    redis = await cluster.connect()
    await redis.pipeline("HELLO 3", "CLIENT TRACKING ON")
    assert [await redis(["DEL", *names()]), await redis.receive()] == [0, [b"invalidate", None]]
    hdel: Command = ["HDEL", "h", *names(count=MAX_ARGUMENTS)]
    assert [await redis(hdel), await redis.receive()] == [0, [b"invalidate", None]]


@pytest.mark.slow
async def test_hdel_takes_more_fields_than_other_commands(cluster: RedisCluster, redis: RedisClient) -> None:
    fields = names(count=MAX_ARGUMENTS)
    await redis(["HSET", "h", fields[0], "v", fields[1_000], "v", fields[-1], "v", "kept", "v"])
    assert await redis.pipeline(["HDEL", "h", *fields], "HKEYS h") == [3, [b"kept"]]
    assert all(redis_buffer_bytes(server) == 0 for server in cluster.servers.values())
