"""Running servers of memcached."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from cacheservice.clock import SystemClock
from cacheservice.testing import free_port
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.memcached import (
    CLIENT_FLAGS,
    SERVERS_DISAGREE,
    ListedKeys,
    MemcachedConnection,
    MemcachedSource,
)
from cacheservice.tools.importers.source import KeyBatch, Position, SourceFailed, SourceValue
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.util.address import split_address
from tests.e2e.importers.servers import MemcachedProcess


@pytest.fixture
def servers() -> Iterator[list[MemcachedProcess]]:
    made = [MemcachedProcess() for _ in range(2)]
    yield made
    for server in made:
        server.stop()


def opened(*servers: MemcachedProcess, match: tuple[str, ...] = (), page: int = 1_000) -> MemcachedSource:
    addresses = [split_address(server.url.removeprefix("memcached://")) for server in servers]
    return MemcachedSource(addresses, KeyRules(match).selects, SystemClock(), page)


def read(
    source: MemcachedSource, start: Position | None = None
) -> tuple[dict[bytes, SourceValue], KeyTally, list[KeyBatch]]:
    tally = KeyTally()
    found: dict[bytes, SourceValue] = {}
    batches: list[KeyBatch] = []
    with closing(source):
        for batch in source.batches(start):
            tally.add(batch.tally)
            found |= batch.read(batch.keys)
            batches.append(batch)
        assert source.progress() == 1
    return found, tally, batches


def test_everything_that_a_server_has(servers: list[MemcachedProcess]) -> None:
    server = servers[0]
    now = SystemClock().now_ms()
    server.send(
        b"set plain 0 0 3\r\na\r\n\r\n"
        b"set flagged 5 0 1\r\nv\r\n"
        b"set empty 0 0 0\r\n\r\n"
        b"set later 0 1000 1\r\nv\r\n"
        b"set per%41cent 0 0 1\r\nv\r\n"
        b"ms YSBi 1 b\r\nv\r\n" + "set ключ 0 0 1\r\nv\r\n".encode()
    )
    found, tally, _ = read(opened(server))
    later = found.pop(b"later")
    assert later.value == b"v"
    assert now + 990_000 < later.expires_ms <= SystemClock().now_ms() + 1_000_000
    assert found == {
        b"plain": SourceValue(b"a\r\n", 0),
        b"flagged": SourceValue(b"v", 0, CLIENT_FLAGS),
        b"empty": SourceValue(b"", 0),
        b"per%41cent": SourceValue(b"v", 0),
        b"a b": SourceValue(b"v", 0),
        "ключ".encode(): SourceValue(b"v", 0),
    }
    assert tally == KeyTally()


def test_invalidated_items_do_not_come_and_are_still_to_be_loaded(servers: list[MemcachedProcess]) -> None:
    """Plain `get` shows both as if they were fresh."""
    server = servers[0]
    server.send(b"set stale 0 0 3\r\nold\r\nmd stale I T1000\r\nmg placeholder N1000 v\r\n")
    assert server.send(b"get stale placeholder\r\n").count(b"VALUE") == 2
    found, _, [batch] = read(opened(server))
    assert set(batch.keys) == {b"stale", b"placeholder"}
    assert found == {}
    # The next reader is told to load the value, and the one after that to wait.
    first, second = (server.send(b"mg stale v\r\n") for _ in range(2))
    assert b" W" in first
    assert b" W" not in second
    assert b" Z" in second


def test_an_item_that_is_refreshed_early_is_good(servers: list[MemcachedProcess]) -> None:
    servers[0].send(b"set early 0 10 1\r\nv\r\n")
    assert b" W" in servers[0].send(b"mg early v R1000\r\n")
    found, _, _ = read(opened(servers[0]))
    assert found[b"early"].value == b"v"


def test_each_server_is_read_by_itself(servers: list[MemcachedProcess]) -> None:
    keys = {f"k{number}".encode() for number in range(600)}
    for number, key in enumerate(sorted(keys)):
        servers[number % 2].send(b"set %s 0 0 1\r\nv\r\n" % key)
    found, _, batches = read(opened(*servers, page=100))
    assert found.keys() == keys
    assert len(batches) == 6
    # After two thirds, the first server is done. The second one is read again.
    rest, _, _ = read(opened(*servers), batches[3].position)
    assert rest.keys() == set(sorted(keys)[1::2])


def test_a_key_on_two_servers_comes_once_and_only_if_they_agree(servers: list[MemcachedProcess]) -> None:
    both = (
        b"set same 0 %d 1\r\nv\r\nset value 0 0 1\r\n%s\r\nset flags %d 0 1\r\nv\r\nset stale 0 0 1\r\nv\r\n"
    )
    servers[0].send(both % (0, b"a", 0))
    servers[1].send(both % (1_000, b"b", 1) + b"md stale I\r\n")
    for order in (servers, servers[::-1]):
        found, _, batches = read(opened(*order))
        assert sorted(key for batch in batches for key in batch.keys) == [
            b"flags",
            b"same",
            b"stale",
            b"value",
        ]
        same = found.pop(b"same")
        assert same.value == b"v"
        assert 0 < same.expires_ms <= SystemClock().now_ms() + 1_000_000
        assert found == dict.fromkeys((b"value", b"flags"), SourceValue(b"", 0, skip_reason=SERVERS_DISAGREE))


def test_a_server_that_is_done_still_has_a_say(servers: list[MemcachedProcess]) -> None:
    servers[0].send(b"set a 0 0 1\r\n1\r\nset first 0 0 1\r\n1\r\n")
    servers[1].send(b"set a 0 0 1\r\n2\r\n")
    _, _, batches = read(opened(*servers))
    rest, _, _ = read(opened(*servers), batches[0].position)
    assert rest == {b"a": SourceValue(b"", 0, skip_reason=SERVERS_DISAGREE)}


def test_only_selected_keys_are_read(servers: list[MemcachedProcess]) -> None:
    servers[0].send(b"set a:1 0 0 1\r\nv\r\nset b:1 0 0 1\r\nv\r\n")
    found, tally, _ = read(opened(servers[0], match=("a:*",)))
    assert found.keys() == {b"a:1"}
    assert tally == KeyTally(not_selected=1)


def test_more_values_than_fit_into_the_connections_buffers(servers: list[MemcachedProcess]) -> None:
    value = bytes(100_000)
    for number in range(200):
        servers[0].send(b"set k%d%s 0 0 100000\r\n%s\r\n" % (number, b"x" * 200, value))
    found, _, _ = read(opened(servers[0]))
    assert len(found) == 200
    assert {found[key].value for key in found} == {value}


def test_an_empty_server(servers: list[MemcachedProcess]) -> None:
    source = opened(servers[0])
    with closing(source):
        assert list(source.batches(None)) == []


def test_no_server() -> None:
    source = MemcachedSource([("127.0.0.1", free_port())], KeyRules().selects, SystemClock(), 1)
    with pytest.raises(SourceFailed, match="Connection refused"):
        list(source.batches(None))


def keys_in(answer: bytes) -> list[tuple[bytes, int]]:
    """Plays back what other versions answer than the one that is installed."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(MemcachedConnection(listener.getsockname())) as connection,
        listener.accept()[0] as server,
    ):
        server.sendall(answer)
        return list(connection.list_keys())


@pytest.mark.parametrize("first", [b"", b"OK\r\n", b"OK\r\nERROR locked try again later\r\nOK\r\n"])
@pytest.mark.parametrize("last", [b"", b" flags=0 ", b" flags=5 ext_page=1 ext_offset=20 "])
def test_the_listings_of_all_versions(first: bytes, last: bytes) -> None:
    line = b"key=a%3Db exp=-1 la=1708028539 cas=4 fetch=no cls=1 size=73"
    assert keys_in(first + line + last + b"\nEND\r\n") == [(b"a=b", 73)]


def test_a_listing_that_is_not_understood() -> None:
    with pytest.raises(SourceFailed, match="responded with 'key=a exp=-1'"):
        keys_in(b"key=a exp=-1\nEND\r\n")


def test_a_connection_that_has_ended_while_others_were_read_is_opened_again(
    servers: list[MemcachedProcess],
) -> None:
    servers[0].send(b"set a 0 0 1\r\nv\r\n")
    with closing(
        MemcachedConnection(split_address(servers[0].url.removeprefix("memcached://")))
    ) as connection:
        connection._socket.shutdown(socket.SHUT_WR)
        assert connection.get_many([b"a"]) == [(b"v", -1, 0)]


def test_a_key_that_is_listed_twice_is_on_one_server() -> None:
    """Old servers do that if it is used during the listing."""
    with closing(ListedKeys()) as listed:
        listed.add(0, [(b"a", 1), (b"a", 1)], is_done=False)
        listed.merge()
        assert list(listed.of(0)) == [(b"a", 1, (0,))]
