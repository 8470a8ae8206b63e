"""The exception of a signal handler reaches the caller, whatever its class."""

import errno
import pickle
import signal
import socket
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NoReturn

import pytest

from cacheservice import JsonCodec, PickleCodec, SyncClient
from cacheservice.client.cached.parameters import converted
from cacheservice.client.loading.verification import compare
from cacheservice.client.loading.warming import Warming
from cacheservice.client.values.values import Values
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.dogpile import unpickled
from cacheservice.errors import LoadFailed
from cacheservice.testing import LocalCluster
from tests.steady_time import SteadyTime
from tests.unit.client.internals import decode_with


class TimeLimit(ValueError):
    pass


def variadic(*_: object) -> NoReturn:
    raise TimeLimit


def without_arguments(number: int, frame: object) -> NoReturn:
    del number, frame
    raise TimeLimit


def once(error: Exception, number: int, _: object) -> NoReturn:
    signal.signal(number, signal.SIG_IGN)
    raise error


@pytest.fixture(autouse=True)
def _handler() -> Iterator[None]:
    previous = signal.signal(signal.SIGUSR1, variadic)
    yield
    signal.signal(signal.SIGUSR1, previous)


def strike(*_: object) -> Any:
    signal.raise_signal(signal.SIGUSR1)


class SlowToRead:
    def __reduce__(self) -> tuple[Any, ...]:
        return signal.raise_signal, (signal.SIGUSR1,)


class SlowToWrite:
    __reduce__ = strike


class SlowNumber(int):
    __new__: Any = strike


class WrappingCodec(PickleCodec):
    def decode(self, data: bytes) -> Any:
        try:
            return super().decode(data)
        except Exception as error:
            raise LookupError from error


def warm() -> None:
    try:
        strike()
    except TimeLimit as error:
        Warming(None, None).fail("k", error)


DATA = pickle.dumps(SlowToRead())
PICKLES = Values(PickleCodec(), None)
WORK: dict[str, Callable[[], object]] = {
    "read": lambda: PICKLES.read("k", DATA, None),
    "encode": lambda: PICKLES.encode("k", SlowToWrite()),
    "wrapped by the codec": lambda: Values(WrappingCodec(), None).read("k", DATA, None),
    "compare": lambda: compare(PICKLES, "k", DATA, pickle.dumps(1)),
    "key": lambda: converted("1", SlowNumber, "id"),
    "warm": warm,
    "django": lambda: decode_with(CacheServiceCache("127.0.0.1:1", {}), DATA),
    "dogpile": lambda: unpickled(DATA),
}


@pytest.mark.parametrize("name", WORK)
def test_a_time_limit_is_no_bad_value(name: str) -> None:
    handlers: list[Any] = [variadic, without_arguments, partial(once, TimeLimit())]
    for handler in handlers:
        signal.signal(signal.SIGUSR1, handler)
        with pytest.raises(TimeLimit):
            WORK[name]()


def test_a_bad_value_is_a_miss_in_a_handler_and_after_its_exception() -> None:
    read = partial(Values(JsonCodec(), None).read, "k", b"{", "miss")
    results = []
    try:
        strike()
    except TimeLimit:
        results.append(read())
    signal.signal(signal.SIGUSR1, lambda *_: results.append(read()))
    strike()
    assert results == ["miss", "miss"]


@pytest.mark.parametrize("call", ["connect_ex", "getsockopt", "send"])
def test_a_time_limit_is_no_socket_error(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    signal.signal(signal.SIGUSR1, partial(once, TimeoutError(errno.ETIMEDOUT, "time limit")))
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(socket.socket, call, strike)
        cache = SyncClient(f"127.0.0.1:{server.getsockname()[1]}", timeout=20)
        with cache, pytest.raises(TimeoutError, match="time limit"):
            cache.get("k")


def test_a_time_limit_in_a_loader_ends_its_own_call_and_no_other(steady_time: SteadyTime) -> None:
    with LocalCluster(slow_failure_seconds=0) as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        report = cache.cached("report")(lambda: strike())
        for expected in (TimeLimit, TimeLimit, LoadFailed):
            with pytest.raises(expected):
                report()
        cache.set("stale", b"old", ttl=0.001, stale=60)
        steady_time.advance(0.01)
        with pytest.raises(TimeLimit):
            cache.get_or_load("stale", strike)
