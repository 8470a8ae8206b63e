"""The steps in which a page of an export is written."""

from random import Random

from cacheservice.client.export import Batch, Column
from cacheservice.clock import ManualClock
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.node.export.columns import PageWriter
from cacheservice.node.export.index import bound_at
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Entry, Store, pack


def test_large_collections_are_written_in_steps() -> None:
    names = [b"%030d" % number for number in range(2_500)]
    fields = {name: (name[-4:], 5 if row % 3 else NEVER) for row, name in enumerate(names)}
    edits = {
        b"hash": PackedHash(now=0).set(fields)[0],
        b"list": PackedList().push_back(names),
        b"set": PackedSet().add(names)[0],
        b"sorted": PackedSortedSet().add({name: float(name) for name in names})[0],
    }
    found: dict[bytes, bytes] = {
        key: pack(Entry(edit.value(bytes(2)), 1, 0, collection=True)) for key, edit in edits.items() if edit
    }
    shard = Shard("n1", Store(1 << 20), ManualClock(), Namespaces(), Random(1))
    page = PageWriter(shard.compression, shard.random, ["members", "elements", "scores"], [], 1 << 20)
    page.add(found, bound_at(0), bound_at(1 << 64), 0)
    assert max(page.write_contents(10)) <= 512
    columns = {
        each.name: Column(b"".join(each.pieces()), each.offsets.getvalue(), each.list_offsets.getvalue())
        for each in page.columns
    }
    batch = Batch(page.rows, columns)
    assert batch.to_list("members") == [names[::3], [], names, names]
    assert batch.to_list("elements") == [[name[-4:] for name in names[::3]], names, [], []]
    assert batch.to_list("scores") == [[], [], [], list(range(2_500))]
