"""Django and dogpile.cache run no code that another writer has put into the cache."""

import json
import pickle
import zlib
from collections import OrderedDict
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("django")
pytest.importorskip("dogpile.cache")

from django.core.cache.backends.redis import RedisSerializer
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE
from dogpile.cache.exception import ValidationError
from dogpile.cache.proxy import ProxyBackend

from cacheservice import SyncClient
from cacheservice.contrib.django import PickleSerializer
from cacheservice.contrib.shared import pickles
from tests.unit.contrib.django_cache import cache_at
from tests.unit.contrib.dogpile_region import region_at

PLAIN = {
    "times": [date(2020, 1, 2), time(3), timedelta(4), datetime(2020, 1, 2, tzinfo=UTC)],
    "zone": datetime(2020, 1, 2, tzinfo=ZoneInfo("Europe/Paris")),
    "others": (Decimal("1.5"), UUID(int=7), {1}, frozenset([b"x"]), OrderedDict(a=None), 2**70, 1j),
}
OBJECT = Fraction(1, 3)
METADATA = b'{"ct": 1700000000.5, "v": 2}|'

calls: list[str] = []


def note() -> None:
    calls.append("ran")


class Foreign:
    def __reduce__(self) -> tuple[Any, ...]:
        return note, ()


class Compressing:
    def dumps(self, value: Any) -> bytes:
        return zlib.compress(pickle.dumps(value))

    def loads(self, data: bytes) -> Any:
        return pickle.loads(zlib.decompress(data))


@pytest.fixture
def stranger(node: str) -> Iterator[SyncClient]:
    calls.clear()
    with SyncClient(node, timeout=10) as client:
        yield client
    assert not calls


def stored(client: SyncClient, key: str) -> bytes:
    return client.get(key, b"")


@pytest.mark.parametrize("serializer", [PickleSerializer(), RedisSerializer(), pickle, Compressing()])
def test_django_takes_foreign_pickles_for_misses(node: str, stranger: SyncClient, serializer: Any) -> None:
    cache = cache_at(node, "foreign", serializer=serializer)
    cache.set_many({"own": OBJECT, "plain": PLAIN})
    assert cache.get_many(["own", "plain"]) == {"own": OBJECT, "plain": PLAIN}
    own, foreign = stored(stranger, "django:foreign:1:own"), serializer.dumps(Foreign())
    for data in (foreign, pickle.dumps(Foreign(), 0), foreign + own[-18:], own):
        stranger.set("django:foreign:1:k", data)
        assert cache.get("k") is None
        assert cache.get_many(["k"]) == {}
        with pytest.raises(ValueError, match="not found"):
            cache.incr_version("k")
        assert cache.get_or_set("k", lambda: OBJECT) == cache.get("k") == OBJECT
    assert cache.get("own", version=cache.incr_version("own")) == OBJECT


def test_plain_pickles_are_unchanged_and_any_reader_reads_signed_ones(
    node: str, stranger: SyncClient
) -> None:
    cache, region = cache_at(node, "format"), region_at(node, namespace="format")
    cache.set_many({"plain": PLAIN, "own": OBJECT})
    region.set_multi({"plain": PLAIN, "own": OBJECT})
    assert stored(stranger, "django:format:1:plain") == pickle.dumps(PLAIN)
    assert stored(stranger, "format:plain").partition(b"|")[2] == pickle.dumps(PLAIN)
    assert pickle.loads(stored(stranger, "django:format:1:own")) == OBJECT
    assert pickle.loads(stored(stranger, "format:own").partition(b"|")[2]) == OBJECT


def test_a_value_that_was_verified_before_vouches_for_no_other() -> None:
    signed = pickles.sign("s", "k", b"value")
    assert pickles.verified(["s"], "k", signed) == pickles.verified(["t", "s"], "k", signed) == b"value"
    for secret, key, data in (
        ("t", "k", signed),
        ("s", "other", signed),
        ("s", "k", b"V" + signed[1:]),
        ("s", "k", b"value!" + signed[5:]),
    ):
        with pytest.raises(pickles.Untrusted):
            pickles.verified([secret], key, data)


def test_a_plain_pickle_cannot_change_a_class_or_reach_its_attributes() -> None:
    for (module, name), kind in pickles._HARMLESS.items():
        named = f"c{module}\n{name}\n".encode()
        assert pickles.load_plain(named + b".") is kind
        for state in (b"}Vplanted\nI1\ns", b"N}Vplanted\nI1\ns\x86"):
            assert not pickles.is_plain(named + state + b"b.")
        assert not hasattr(kind, "planted")
        assert not pickles.is_plain(b"cbuiltins\ngetattr\n" + named + b"V__init__\n\x86R.")


def test_django_signs_with_its_secret_key_and_accepts_the_fallbacks(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def use(secret: str, *fallbacks: str) -> None:
        settings = SimpleNamespace(SECRET_KEY=secret, SECRET_KEY_FALLBACKS=fallbacks)
        monkeypatch.setattr("cacheservice.contrib.django.values.settings", settings)

    cache = cache_at(node, "rotation")
    use("old")
    cache.set_many({"old": OBJECT, "plain": PLAIN})
    use("new", "old")
    cache.set("new", OBJECT)
    assert cache.get("old") == OBJECT
    use("new")
    assert cache.get_many(["old", "new", "plain"]) == {"new": OBJECT, "plain": PLAIN}


class CompressingProxy(ProxyBackend):
    def get_serialized(self, key: str) -> Any:
        data = self.proxied.get_serialized(key)
        return zlib.decompress(data) if isinstance(data, bytes) else data

    def set_serialized(self, key: str, value: bytes) -> None:
        self.proxied.set_serialized(key, zlib.compress(value))


@pytest.mark.parametrize("kind", ["default", "pickle", "compressing", "proxy"])
def test_dogpile_takes_foreign_pickles_for_misses(node: str, stranger: SyncClient, kind: str) -> None:
    own: Any = {"pickle": pickle, "compressing": Compressing()}.get(kind)
    region = make_region(serializer=own.dumps, deserializer=own.loads) if own else make_region()
    arguments = {"targets": node, "timeout": 10, "namespace": kind}
    with pytest.raises(ValidationError, match="needs the argument 'secret'"):
        region.configure("cacheservice", arguments=arguments)
    wrap = [CompressingProxy] if kind == "proxy" else []
    region.configure("cacheservice", arguments={**arguments, "secret": "s"}, wrap=wrap)
    for value in (PLAIN, OBJECT):
        region.set("own", value)
        assert region.get("own") == value
    signed, foreign = stored(stranger, f"{kind}:own"), METADATA + (own or pickle).dumps(Foreign())
    for data in (foreign, zlib.compress(foreign), foreign + signed[-18:], pickle.dumps(Foreign()), signed):
        stranger.set(f"{kind}:k", data)
        assert region.get("k") is NO_VALUE
        assert region.get_multi(["k"]) == [NO_VALUE]
        assert region.get_or_create("k", lambda: OBJECT) == region.get("k") == OBJECT


def test_dogpile_accepts_earlier_secrets(node: str) -> None:
    region_at(node, namespace="rotation", secret="old").set("k", OBJECT)
    assert region_at(node, namespace="rotation", secret=["new", "old"]).get("k") == OBJECT
    assert region_at(node, namespace="rotation", secret="new").get("k") is NO_VALUE


def test_a_region_with_json_needs_no_secret(node: str, stranger: SyncClient) -> None:
    region = make_region(serializer=lambda value: json.dumps(value).encode(), deserializer=json.loads)
    region.configure("cacheservice", arguments={"targets": node, "timeout": 10, "namespace": "json"})
    region.set("k", [1])
    assert (region.get("k"), stored(stranger, "json:k").partition(b"|")[2]) == ([1], b"[1]")
