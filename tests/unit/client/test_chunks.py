"""A call with many keys is sent in chunks, and every key keeps its own value and result."""

import pytest

from cacheservice.errors import InvalidArgument
from tests.unit.client.conftest import DIRECT, in_ways

pytest_generate_tests = in_ways(DIRECT[0])
VALUES = {f"key:{number}": bytes([number]) * (9 if number % 4 == 1 else 2) for number in range(11)}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr("cacheservice.client.commands.MAX_KEYS_IN_FLIGHT", 3)
    monkeypatch.setattr("cacheservice.client.commands.MAX_ON_STREAM", 8)


async def test_values_and_counts_span_the_chunks(cache):
    assert await cache.set_many(VALUES) is None

    assert await cache.get_many([*VALUES, "other", *VALUES]) == VALUES
    assert await cache.delete_many(iter([*VALUES, "other", *VALUES])) == len(VALUES)


async def test_each_key_has_its_result_or_error(cache):
    written = await cache.set_many({"": b"v", "wrong": 1, **VALUES}, return_errors=True)

    assert {type(written.pop(key)) for key in ("", "wrong")} == {InvalidArgument}
    assert {key: result.version for key, result in written.items()} == {
        key: (await cache.lookup(key)).version for key in VALUES
    }
    assert await cache.get_many(VALUES) == VALUES
    removed = await cache.delete_many([*VALUES, "other"], return_errors=True)
    assert removed == dict.fromkeys(VALUES, True) | {"other": False}


async def test_a_mapping_that_repeats_a_key_is_refused(cache):
    class MultiDict(dict):
        def __iter__(self):
            return iter("aab")

        def __len__(self):
            return 3

        def values(self):
            return [b"1", b"2", b"3"]

    with pytest.raises(InvalidArgument, match="one value for each key"):
        await cache.set_many(MultiDict())
    assert await cache.get_many(["a", "b"]) == {}
