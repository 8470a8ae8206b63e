"""A version table does what a dict would, while its logs grow, shrink and are compacted."""

import tracemalloc
from random import Random

import pytest

from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.tombstones.row_log import RowLog
from cacheservice.node.tombstones.version_table import ROW_BYTES, VersionTable

VERSIONS = (1, (1 << 61) - 1, 1 << 61, 1 << 63, (1 << 64) - 1)


@pytest.mark.parametrize("seed", range(5))
def test_a_log_beside_a_dict(seed):
    chance, log, model = Random(seed), RowLog(), {}
    names = ["", "😀", *(f"key:{number}" for number in range(300))]
    for serial in range(1, 4_000):
        is_growing = serial // 1_000 % 2 == 0
        name = next(iter(model)) if model and chance.random() < 0.2 else chance.choice(names)
        position = log.find(name)
        assert (position >= 0) == (name in model)
        if name in model:
            assert (log.serial(position), log.version(position), log.time(position)) == model.pop(name)
            log.remove(position)
        if chance.random() < (0.95 if is_growing else 0.02):
            model[name] = serial, chance.choice(VERSIONS), chance.randint(-(1 << 44), 1 << 44)
            log.add(serial, name, *model[name][1:])
        assert log.count == len(model)
        assert not model or log.name(log.oldest()) == next(iter(model))
        if serial % 50 == 0:
            assert log.versions() == [(row[0], each, row[1]) for each, row in model.items()]


@pytest.mark.parametrize("seed", range(3))
def test_a_full_table_evicts_its_oldest_rows(seed):
    chance, model, dropped, expected = Random(seed), {}, [], []
    table = VersionTable(Budgets(), "things", 0, 10**9, lambda *row: dropped.append(row))
    table.budget.limit = 1_000 * (ROW_BYTES + 4)
    for now in range(6_000):
        name = f"{chance.randrange(3_000):04}"
        model.pop(name, None)
        if chance.random() < 0.2:
            table.remove(name)
            continue
        model[name] = now + 1, now
        table.put(name, now + 1, now, "")
        table.trim()
        if len(model) > 1_000:
            oldest = next(iter(model))
            expected.append((oldest, *model.pop(oldest)))
    assert dropped == expected != []
    assert table.versions() == [(name, row[0]) for name, row in model.items()]


def test_removed_and_replaced_rows_give_their_memory_back():
    table = VersionTable(Budgets(), "things", 0, 10**9)
    tracemalloc.start()
    for number in range(10_000):
        table.put(f"key:{number}", 1, 0, "")
    for number in range(1_000, 10_000):
        table.remove(f"key:{number}")
        table.put("hot", 1, 0, "")
    table.trim()
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert table.count == 1_001
    assert taken < 1.5 * table.budget.total
