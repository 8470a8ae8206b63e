"""A very large collection is freed in steps, and only once it has left the store."""

from sys import getrefcount

from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import Large
from cacheservice.node.collections.lazy_free import LazyFree
from cacheservice.node.collections.tree import encode_row
from cacheservice.store import Entry, Store, pack


def test_a_deletion_leaves_the_leaves_to_later_steps() -> None:
    store = Store(1 << 30)
    lazy_free = LazyFree(store)
    large = Large(LIST).edited([(0, 0, encode_row(b"", bytes(1_000)) * 5_000)], []).committed()
    store.set("key", large.attached_to(pack(Entry(large.summary(), 1, 0, collection=True))))
    lazy_free.stored("key", large, 0)
    first = large.rows
    while first.children:
        first = first.children[0]
    del large
    in_tree = getrefcount(first)
    assert not lazy_free.maintain(0)
    store.delete("key")
    assert lazy_free.maintain(0)
    assert getrefcount(first) == in_tree
    while lazy_free.maintain(0):
        pass
    assert getrefcount(first) == in_tree - 1
