"""The same operations on a real redis-server. Both answer alike, except for what DIFFERENCES lists."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test
from redis import ResponseError

from cacheservice.errors import InvalidArgument
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from tests.e2e.importers.servers import RedisProcess
from tests.effort import examples
from tests.unit.node.collections.edits import expiring, made
from tests.unit.node.collections.hash_machine import HashMachine
from tests.unit.node.collections.in_redis import RedisHash, RedisList, RedisSet, RedisSortedSet
from tests.unit.node.collections.list_machine import ListMachine
from tests.unit.node.collections.set_machine import SetMachine
from tests.unit.node.collections.sorted_set_machine import SortedSetMachine

DOCUMENTATION = Path(__file__).resolve().parents[3] / "docs/guides/collections.md"


class Difference(NamedTuple):
    """A row of the documentation's table, with what shows it."""

    what: str
    in_redis: str
    here: str
    commands: str
    """What Redis is asked, separated by semicolons. The last answer counts."""
    its_answer: object
    ask_ours: Callable[[], object]
    our_answer: object


def is_refused(member: bytes) -> bool:
    try:
        check(made(PackedSet().add([member])[0]))
    except InvalidArgument:
        return True
    return False


LIST = PackedList(made(PackedList().push_back([b"a", b"b", b"c"])))
HASH = PackedHash(made(PackedHash(now=0).set(expiring({b"b": b"05", b"a": b"2"}))[0]), now=0)
SET = PackedSet(made(PackedSet().add([b"9", b"10"])[0]))

DIFFERENCES = [
    Difference(
        "a range of ranks or positions",
        "includes its stop",
        "ends before its stop, as slices do",
        *("RPUSH k a b c; LRANGE k 0 1", [b"a", b"b"]),
        *(lambda: LIST.elements(0, 1), [b"a"]),
    ),
    Difference(
        "a pop from an empty list",
        "returns nil",
        "returns no elements",
        *("LPOP k 1", None),
        *(lambda: PackedList().pop_front(), (None, [])),
    ),
    Difference(
        "the fields of a hash",
        "come in any order",
        "come in the order of their bytes",
        *("HSET k b 05 a 2; HKEYS k", [b"b", b"a"]),
        *(lambda: [field for field, _ in HASH.items()], [b"a", b"b"]),
    ),
    Difference(
        "the members of a set",
        "come in any order",
        "come in the order of their bytes",
        *("SADD k 9 10; SORT k BY nosort", [b"9", b"10"]),
        *(lambda: SET.page(), [b"10", b"9"]),
    ),
    Difference(
        "an increment of a field that has leading zeros",
        "is refused",
        "reads it as a decimal number, as Increment of a key does",
        *("HSET k b 05; HINCRBY k b 1", "hash value is not an integer"),
        *(lambda: HASH.increment({b"b": 1})[1], [6]),
    ),
    Difference(
        "a member or field that is empty, longer than 3,072 bytes or not UTF-8",
        "is allowed",
        "is refused",
        *("SADD k \xff; SCARD k", 1),
        *(
            lambda: [
                is_refused(made(PackedSet().add([member])[0])) for member in (b"\xff", b"", b"x" * 3_073)
            ],
            [True] * 3,
        ),
    ),
]
"""Redis can let single fields of a hash expire since 7.4. That is not compared."""


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    server = RedisProcess(tmp_path_factory.mktemp("redis"), "redis-server")
    yield server.client
    server.stop()


@pytest.mark.parametrize(
    ("machine", "other"),
    [
        (SortedSetMachine, RedisSortedSet),
        (HashMachine, RedisHash),
        (ListMachine, RedisList),
        (SetMachine, RedisSet),
    ],
)
def test_collections_respond_as_those_of_redis_do(
    client: Any, machine: type[RuleBasedStateMachine], other: Callable[[Any], Any]
) -> None:
    class BesideRedis(machine):  # type: ignore[misc, valid-type]
        def make_other(self) -> None:
            self.other = other(client)

    run_state_machine_as_test(
        BesideRedis, settings=settings(max_examples=examples(15), stateful_step_count=30)
    )


def test_the_documentation_lists_the_differences() -> None:
    rows = re.findall(r"^\| ([^|]+) \|", DOCUMENTATION.read_text(), re.MULTILINE)
    assert {difference.what for difference in DIFFERENCES} <= set(rows)


@pytest.mark.parametrize("difference", DIFFERENCES, ids=lambda difference: difference.what)
def test_known_differences_from_redis_still_hold(client: Any, difference: Difference) -> None:
    client.delete("k")
    for command in difference.commands.encode("latin-1").split(b"; "):
        try:
            answer = client.execute_command(*command.split())
        except ResponseError as error:
            answer = str(error)
    assert answer == difference.its_answer
    assert difference.ask_ours() == difference.our_answer
