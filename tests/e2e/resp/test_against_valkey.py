"""Random pipelines of all commands on keys get the same bytes from a cluster as from Valkey."""

import socket
import time
from collections.abc import Iterator
from threading import Thread
from typing import BinaryIO, NamedTuple

import pytest
import redis

from cacheservice.resp import slices
from cacheservice.resp.blocking import BLOCKING_COMMANDS
from cacheservice.resp.protocol import encode
from cacheservice.resp.refusals import refusal_of
from cacheservice.resp.table import COMMANDS
from cacheservice.testing import LocalCluster
from tests.e2e.importers.servers import RedisProcess
from tests.e2e.resp.random_commands import ANY_OWNERS, ONE_OWNER, TIME_STEP_SECONDS, Args, RandomCommands
from tests.effort import SOAK

SEQUENCES = 100 if SOAK else 4
UNORDERED = b"hkeys hvals smembers sinter sunion sdiff keys".split()
RANDOM = b"spop srandmember hrandfield zrandmember".split()
NOT_IN_VALKEY = {"increx", "delex", "digest"}
WITHOUT_TEMPLATE = {
    "eval",
    "eval_ro",
    "dump",
    "restore",
    "memory",
    "time",
    "publish",
    "spublish",
    *NOT_IN_VALKEY,
}
"""Scripts wrap the other commands. The replies of the rest differ by design, or Valkey 9.1 lacks them."""


class Frame(NamedTuple):
    """The bytes of a reply. An aggregate has its first line here, and its elements in `items`."""

    head: bytes
    items: list[Frame]


def read_frame(stream: BinaryIO) -> Frame:
    line = stream.readline()
    assert line, "the connection was closed"
    if line[:1] in b"$=" and int(line[1:]) >= 0:
        return Frame(line + stream.read(int(line[1:]) + 2), [])
    count = int(line[1:]) * (2 if line[:1] == b"%" else 1) if line[:1] in b"*~%" else 0
    return Frame(line, [read_frame(stream) for _ in range(count)])


def in_order(frame: Frame, width: int) -> Frame:
    rows = sorted(frame.items[at : at + width] for at in range(0, len(frame.items), width))
    return Frame(frame.head, [item for row in rows for item in row])


def normalised(args: Args, frame: Frame, now: int) -> Frame:
    """Sorts unordered replies, rounds times, and keeps only the type of a random member or score."""
    name, (head, items) = args[0].lower(), frame
    if name == b"eval":
        return normalised(args[3 + int(args[2]) :], frame, now)
    if name in UNORDERED or name == b"hgetall":
        return in_order(frame, 1 if name in UNORDERED else 2)
    if name.endswith(b"scan") and items:
        is_single = name == b"sscan" or {b"novalues", b"noscores"} & {arg.lower() for arg in args}
        return Frame(head, [items[0], in_order(items[1], 1 if is_single else 2)])
    if name in RANDOM and head[:1] in b"$," and head != b"$-1\r\n":
        head = head[:1]
    if name.endswith((b"ttl", b"expiretime")) and head[:1] == b":" and int(head[1:]) > 0:
        seconds = int(head[1:]) / (1_000 if name.startswith((b"p", b"hp")) else 1)
        head = b"%d steps" % round((seconds - (0 if name.endswith(b"ttl") else now)) / TIME_STEP_SECONDS)
    return Frame(head, [normalised(args, item, now) for item in items])


def replies(port: int, version: int, commands: list[Args], now: int) -> list[Frame]:
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile("rb") as stream:
        connection.sendall(b"HELLO %d\r\n" % version)
        read_frame(stream)
        frames: list[Frame] = []
        queued: list[Args] = []
        sent = 0
        for at, args in enumerate(commands):
            if at == sent:
                # Valkey 9.1 may never answer the end of a long pipeline in which a pop has waited.
                pops = (
                    row for row in range(at, len(commands)) if commands[row][0].lower() in BLOCKING_COMMANDS
                )
                sent = next(pops, len(commands)) + 1
                data = b"".join(encode(each, 2) for each in commands[at:sent])
                Thread(target=connection.sendall, args=[data]).start()  # It may exceed both sides' buffers.
            frame = read_frame(stream)
            if args == [b"MULTI"]:
                queued = []
            elif frame.head == b"+QUEUED\r\n":
                queued.append(args)
            elif args[0].upper() == b"EXEC" and frame.items:
                frame.items[:] = [normalised(*pair, now) for pair in zip(queued, frame.items, strict=True)]
            frames.append(normalised(args, frame, now))
        return frames


@pytest.fixture(scope="module")
def valkey(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisProcess]:
    server = RedisProcess(tmp_path_factory.mktemp("valkey"), "valkey-server")
    # As a skip list, a sorted set answers differently: see LIMIT in docs/reference/redis-commands.md.
    replies(server.port, 2, [[b"CONFIG", b"SET", b"zset-max-listpack-value", b"1024"]], 0)
    yield server
    server.stop()


@pytest.fixture(scope="module")
def ports() -> Iterator[list[int]]:
    pytest.importorskip("lupa")
    namespaces = {"@db15": {"colocate": True}}
    with LocalCluster(3, redis_listen="127.0.0.1:0", redis_scripts=True, namespaces=namespaces) as cluster:
        yield [server.redis_port for server in cluster.servers.values()]


@pytest.mark.parametrize(
    ("keys", "version"),
    [
        ("one hash tag", 2),
        ("several owners", 3),
        ("colocated", 3),
        pytest.param("one hash tag", 3, marks=pytest.mark.soak),
        pytest.param("several owners", 2, marks=pytest.mark.soak),
        pytest.param("colocated", 2, marks=pytest.mark.soak),
    ],
)
def test_replies_are_the_same(
    valkey: RedisProcess, ports: list[int], version: int, keys: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tag, is_colocated = b"{tag}" if keys == "one hash tag" else b"", keys == "colocated"
    for number in range(SEQUENCES):
        monkeypatch.setattr(slices, "SLICE_ELEMENTS", 1_000 if number % 4 == 0 else 9)
        seed, now = 2 * number + version, int(time.time())
        start = [[b"SELECT", b"%d" % (15 if is_colocated else number % 2)], [b"FLUSHDB"]]
        commands = start + RandomCommands(seed, tag, now, is_colocated=is_colocated).sequence(300)
        expected = replies(valkey.port, version, commands, now)
        found = replies(ports[number % len(ports)], version, commands, now)
        for at, args in enumerate(commands):
            assert found[at] == expected[at], f"seed {seed}: {args} after {commands[max(0, at - 8) : at]}"
            for head, _ in [expected[at], *expected[at].items]:
                if head.startswith(b"-") and b"unknown command" not in head.lower():
                    assert not refusal_of(args, head[1:-2].decode(errors="replace")), "Redis gives it too"


def test_command_info_has_the_same_keys_and_flags(valkey: RedisProcess, ports: list[int]) -> None:
    def keys_by_command(port: int) -> dict[bytes, tuple[object, ...]]:
        with redis.Redis(port=port, protocol=2) as client:
            client.set_response_callback("COMMAND", lambda reply, **_: reply)
            rows = client.execute_command("COMMAND")
        return {
            name: ({b"movablekeys", b"pubsub", b"readonly", b"write"} & {*flags}, *rest[:3])
            for name, _, flags, *rest in rows
        }

    expected, found = keys_by_command(valkey.port), keys_by_command(ports[0])
    # Valkey has the key of MEMORY under its subcommand USAGE.
    common = (expected.keys() & found.keys()) - {b"memory"}
    assert len(common) > 150
    assert {name: found[name] for name in common} == {name: expected[name] for name in common}


def test_every_command_on_keys_has_a_template() -> None:
    parts = ";".join(ANY_OWNERS + ONE_OWNER).split(";")
    names = {name for part in parts for name in part.split()[0].lower().split("|")}
    assert {command.name for command in COMMANDS.values()} - names <= WITHOUT_TEMPLATE
