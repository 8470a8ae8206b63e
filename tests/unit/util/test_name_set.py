"""A NameSet is a set, and its memory has a bound."""

import tracemalloc
from itertools import chain
from random import Random

import pytest

from cacheservice.util import name_set
from cacheservice.util.name_set import NameSet


@pytest.mark.parametrize("limit", [0, 2_000, 1_000_000])
def test_it_behaves_like_a_set(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_set, "MAX_BYTES", limit)
    random, names, model = Random(limit), NameSet(), set[str]()
    for _ in range(500):
        name = random.choice(["", "0", "é\0"]) + str(random.randrange(15))
        assert (name in names, len(names), bool(names)) == (name in model, len(model), bool(model))
        change = random.choice(["add", "discard"])
        for each in (names, model):
            getattr(each, change)(name)
        assert sorted(chain.from_iterable(names.parts(7))) == sorted(model)


def test_many_names_take_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_set, "MAX_BYTES", 10_000)
    names = NameSet()
    names.update(map(str, range(200)))
    tracemalloc.start()
    try:
        names.update(f"{number:01000}" for number in range(5_000))
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()
    assert len(names) == 5_200
