"""Changes with compressed entries."""

from hypothesis import strategies as st

from cacheservice.node.changes import Change
from cacheservice.store import CompressedEntry, Dictionary, Entry, pack
from tests.unit.client.compressing import value

KINDS = ("person", "place", "thing")
MiB = 1 << 20


def held_change(kind: str, number: int, tags: tuple[str, ...] = ()) -> Change:
    dictionary = Dictionary(value(0, kind), number, "a", 1)
    held = dictionary.compress(pack(Entry(value(1, kind), 7, 0, tags=tags)))
    return Change(f"a:{kind}", 7, CompressedEntry(held, dictionary))


CHANGES = st.one_of(
    st.builds(held_change, st.sampled_from(KINDS), st.integers(0, 1), st.sampled_from([(), ("red",)])),
    st.sampled_from([Change("gone", 1, None), Change.of("plain", Entry(value(1), 2, 0))]),
)
