"""Data folders and backups that releases have written, which every later build must open whole.

To add those of a release, run `python -m tests.e2e.releases COMMIT`. Never write an archive again.
What a release adds to the files goes into a folder that older archives lack, as with records.py.
"""

import time
from pathlib import Path

from cacheservice import SyncClient
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.testing import ProcessCluster, wait_until

ARCHIVES = sorted(Path(__file__).parent.glob("*.tar.xz"))
NAMESPACES = {
    "order": {"journal": "write"},
    "job": {"policy": "noeviction", "share": 0.2},
    "text": {"compression": "dictionary"},
}
EARLY, LATE = ("product", "order", "job"), ("order:late",)
"""The prefixes that are written before the first snapshot, and after it."""
LARGE = {f"member {number}": float(number) for number in range(3_000)}
"""A sorted set that is too large to be packed."""
TEXTS = {
    f"text:{number}": b"a sentence that a dictionary makes much shorter, " * 3 + b"%d" % number
    for number in range(3_000)
}


def start(folder, source=None, **settings):
    settings["redis_listen"] = "127.0.0.1:0"
    return ProcessCluster(1, source=source, data_dir=folder, namespaces=NAMESPACES, **settings)


def values_of(prefix):
    return {f"{prefix}:{number}": b"value %d " % number * number for number in range(50)}


def fill(cluster, prefixes):
    with SyncClient(cluster.addresses, timeout=30) as cache:
        for prefix in prefixes:
            cache.set_many(values_of(prefix))
            cache.set(f"{prefix}:tagged", b"later", ttl=MAX_TTL_SECONDS, tags=["red", prefix])
            cache.incr(f"{prefix}:counter", -7)
            cache.hash(f"{prefix}:hash").set({"name": "Zoë".encode()})
            cache.list(f"{prefix}:list").push(b"first", b"", b"last")
            cache.unsorted_set(f"{prefix}:set").add("a", "b")
            cache.sorted_set(f"{prefix}:large").add(LARGE)
            cache.set(f"{prefix}:deleted", b"old")
            cache.delete(f"{prefix}:deleted")
            cache.set(f"{prefix}:invalidated", b"old", tags=[f"old {prefix}"])
            cache.invalidate_tag(f"old {prefix}")


def fill_compressed(cluster):
    with SyncClient(cluster.addresses, timeout=30) as cache:

        def is_compressed():
            cache.set_many(TEXTS)
            return 0 < cache.lookup("text:0").held_size < len(TEXTS["text:0"])

        wait_until(is_compressed, "the node has a dictionary")


def write(cluster):
    fill(cluster, EARLY)
    fill_compressed(cluster)
    cluster.nodes[0].snapshot()
    fill(cluster, LATE)


def check(cluster, written_at):
    """Reads what `fill` has left of all prefixes, at `written_at` in seconds since 1970."""
    left = written_at + MAX_TTL_SECONDS - time.time()
    with SyncClient(cluster.addresses, timeout=30) as cache:
        for prefix in EARLY + LATE:
            values = values_of(prefix) | {f"{prefix}:counter": b"-7"}
            assert cache.get_many([*values, f"{prefix}:deleted", f"{prefix}:invalidated"]) == values
            assert cache.hash(f"{prefix}:hash").all() == {"name": "Zoë".encode()}
            assert cache.list(f"{prefix}:list").range() == [b"first", b"", b"last"]
            assert set(cache.unsorted_set(f"{prefix}:set")) == {"a", "b"}
            assert dict(iter(cache.sorted_set(f"{prefix}:large"))) == LARGE
            if left > MAX_TTL_SECONDS / 2:
                [tagged] = cache.scan(f"{prefix}:tagged", values=True)
                assert (tagged.value, set(tagged.tags)) == (b"later", {"red", prefix})
                assert 0.8 * left < tagged.ttl < 1.2 * left
        assert cache.get_many(TEXTS) == TEXTS
        others = sum(not each.key.endswith(":tagged") for each in cache.scan(""))
        assert others == 55 * len(EARLY + LATE) + len(TEXTS)
