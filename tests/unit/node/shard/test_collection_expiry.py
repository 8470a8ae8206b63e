"""When collections and counters expire: with their last field, and never later than a writer has asked."""

from collections.abc import Callable
from typing import Any

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.collections.stored import NO_IDS
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Increment, Set, Touch
from cacheservice.node.shard import merging
from cacheservice.server.codecs import collections as codec
from cacheservice.server.config import Settings
from cacheservice.server.from_settings import namespaces_of
from cacheservice.store import unpack
from cacheservice.v1 import collections_pb2 as pb
from tests.unit.node.shard.plain import Fixture


def write(node: Fixture, name: str, field_ttl: float = 0, **options: Any) -> None:
    field = pb.HashField(name=name, ttl_seconds=field_ttl)
    node.do(codec.decode(pb.HashSetRequest(key="k", fields=[field], options=pb.CollectionOptions(**options))))


def assert_lives_for(node: Fixture, seconds: int) -> None:
    node.clock.advance(seconds * 1_000 - 1)
    assert node.shard.holds("k")
    node.clock.advance(1)
    assert not node.shard.holds("k")


def copy_whole(node: Fixture) -> None:
    change = node.shard.change("k")
    assert change is not None
    assert change.packed is not None
    node.do(Set("k", unpack(change.packed).value.removeprefix(NO_IDS), collection=True))


@pytest.mark.parametrize("ttl", [0, 600])
@pytest.mark.parametrize("then", [lambda _: None, lambda node: node.do(Touch("k", 900_000)), copy_whole])
def test_a_hash_expires_with_its_last_field(ttl: int, then: Callable[[Fixture], object]) -> None:
    node = Fixture()
    write(node, "a", 5, ttl_seconds=ttl)
    write(node, "b", 2)
    then(node)
    assert_lives_for(node, 5)


def test_a_hash_expires_with_the_fields_that_a_removal_leaves() -> None:
    node = Fixture()
    write(node, "a", 5)
    write(node, "b")
    node.do(codec.decode(pb.HashRemoveRequest(key="k", names=["b"])))
    assert_lives_for(node, 5)


def test_a_replica_knows_the_time_to_live_of_the_hash_itself() -> None:
    primary, replica = Fixture(), Fixture()
    write(primary, "a", 5, ttl_seconds=600)
    change = primary.shard.change("k")
    assert change is not None
    merging.merge(replica.shard, change)
    write(replica, "b")
    assert_lives_for(replica, 600)


def test_a_hash_without_a_time_to_live_outlives_its_first_fields() -> None:
    node = Fixture()
    write(node, "a", 5)
    write(node, "b")
    node.clock.advance(10**12)
    assert node.shard.holds("k")


def test_renewing_needs_a_time_to_live() -> None:
    node = Fixture()
    write(node, "a", ttl_seconds=60)
    with pytest.raises(InvalidArgument, match="above 0 to renew"):
        write(node, "a", renews=True)
    assert_lives_for(node, 60)
    node = Fixture(namespaces=Namespaces(NamespacePolicy(default_ttl_ms=90_000)))
    write(node, "a", ttl_seconds=60)
    write(node, "a", renews=True)
    assert_lives_for(node, 90)


def test_a_time_to_live_applies_to_an_entry_that_has_none() -> None:
    node = Fixture()
    for ttl in (0, 60, 600):
        write(node, "a", ttl_seconds=ttl)
    assert_lives_for(node, 60)
    for ttl in (0, 60, 600):
        node.do(Increment("k", 1, 0, ttl * 1_000))
    assert_lives_for(node, 60)


@pytest.mark.parametrize("setting", ["default_ttl_seconds", "max_ttl_seconds"])
def test_a_tiny_setting_does_not_mean_never(setting: str) -> None:
    settings = Settings.model_validate({setting: 0.0004})
    assert namespaces_of(settings).default.ttl_ms(0, 0) == 1
