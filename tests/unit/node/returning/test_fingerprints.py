from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.returning.fingerprints import (
    bounded,
    fingerprint_of,
    has,
    mark_of,
    packed,
    united,
    unpacked,
    wildcard_of,
)

KEYS = st.builds("{}{}".format, st.sampled_from(["", "a:", "b:", "c:"]), st.integers(0, 50))


def may_have(data: bytes, key: str) -> bool:
    return has(data, fingerprint_of(key)) or has(data, wildcard_of(key))


@given(st.lists(st.sets(KEYS)), st.integers(0, 40))
def test_a_bounded_set_loses_no_key(parts: list[set[str]], limit: int) -> None:
    data = b""
    for part in parts:
        data = packed(bounded(unpacked(data).union(map(fingerprint_of, part)), limit))
        assert len(unpacked(data)) <= max(limit, 2 * 4)
    assert all(may_have(data, key) for part in parts for key in part)


def test_only_the_largest_namespace_becomes_a_wildcard() -> None:
    keys = [f"page:{number}" for number in range(20)] + [f"job:{number}" for number in range(5)]
    data = packed(bounded(set(map(fingerprint_of, keys)), 10))
    assert may_have(data, "page:other")
    assert not may_have(data, "job:other")


@given(st.lists(st.tuples(st.sets(KEYS), st.sets(KEYS, max_size=1))), st.integers(0, 40))
def test_a_wildcard_is_marked_unless_it_stands_for_a_scan(
    parts: list[tuple[set[str], set[str]]], limit: int
) -> None:
    found: set[int] = set()
    for written, scanned in parts:
        part = bounded({*map(fingerprint_of, written), *map(wildcard_of, scanned)}, limit)
        found = bounded(united([found, part]), limit)
    scans = {wildcard_of(key) for _, scanned in parts for key in scanned}
    for wildcard in found.intersection(map(wildcard_of, ["", "a:", "b:", "c:"])):
        assert (mark_of(wildcard) in found) == (wildcard not in scans)


def test_fingerprints_do_not_change() -> None:
    assert fingerprint_of("job:1") == 0x0DD9B22C9A1B3C39
