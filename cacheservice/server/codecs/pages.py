"""Cuts the reads of collections into pages, so that no response exceeds its limit in elements or bytes.

A page reads little more than it returns, and has at least one element if any follows.
"""

from collections.abc import Sequence
from typing import Final

from cacheservice.errors import CollectionTooLarge
from cacheservice.limits import MAX_BATCH, MAX_MEMBER_BYTES, MAX_PAGE_BYTES, MAX_WHOLE_READ
from cacheservice.node.collections.hashes import ExpiringValue, HashView
from cacheservice.node.collections.large import too_much_to_read
from cacheservice.node.collections.lists import ListView
from cacheservice.node.collections.sets import SetView, intersection, union
from cacheservice.node.collections.sorted_sets import Scored, SortedSetView
from cacheservice.node.collections.stored import StoredCollection

ROW_BYTES: Final = 12
"""Maximum overhead of one element or scored member in a response, in bytes."""
FIELD_BYTES: Final = 2 * ROW_BYTES
_LONGEST_MEMBER: Final = ROW_BYTES + MAX_MEMBER_BYTES


def size_of(texts: list[bytes]) -> int:
    """Returns how many bytes the texts take up in a response, at most."""
    return sum(ROW_BYTES + len(text) for text in texts)


def check_whole(count: int) -> None:
    """Raises CollectionTooLarge if a read without pages would return too many elements."""
    if count > MAX_WHOLE_READ:
        raise too_much_to_read(f"{count:,} elements", f"{MAX_WHOLE_READ:,}")


def checked_size(stored: StoredCollection, size: int) -> int:
    """Returns the size of a response. Raises CollectionTooLarge if it may not fit into a message."""
    if size > stored.max_bytes and stored.large is not None:
        raise too_much_to_read(f"{size:,} bytes", f"max_message_bytes ({stored.max_bytes:,})")
    return size


def room(stored: StoredCollection, max_bytes: int = MAX_PAGE_BYTES) -> int:
    """Returns the size of a page in bytes, which is less than `max_bytes` on a node with small messages."""
    return min(max_bytes, stored.max_bytes // 2)


def count_fitting(texts: list[bytes], max_bytes: int, overhead: int = ROW_BYTES) -> int:
    """Returns how many leading texts fit into `max_bytes`, with `overhead` each. The first always does."""
    size = 0
    for count, text in enumerate(texts):
        size += overhead + len(text)
        if count and size > max_bytes:
            return count
    return len(texts)


def of_list(stored: StoredCollection, found: ListView, start: int, limit: int) -> list[bytes]:
    """Returns a page of the elements from `start` on; 0 <= start <= size."""
    max_bytes = room(stored)
    elements = found.elements(start, start + min(limit, found.count_within(start, max_bytes)))
    return elements[: count_fitting(elements, max_bytes)]


def of_hash(
    stored: StoredCollection, found: HashView, after: bytes, limit: int
) -> tuple[list[tuple[bytes, ExpiringValue]], bytes]:
    """Returns a page of fields like `HashView.page`."""
    left = room(stored)
    items, following = found.page(after, limit, left)
    for count, item in enumerate(items):
        left -= FIELD_BYTES + len(item[0]) + len(item[1][0])
        if count and left < 0:
            return items[:count], items[count - 1][0]
    return items, following


# The next three read in steps, each of as many members as would fit if they had the greatest length.


def of_set(stored: StoredCollection, found: SetView, after: bytes, limit: int) -> list[bytes]:
    """Returns a page of the members that follow the member `after`."""
    members: list[bytes] = []
    left = room(stored)
    while count := min(limit - len(members), left // _LONGEST_MEMBER):
        step = found.page(count, members[-1] if members else after)
        members += step
        if len(step) < count:
            break
        left -= size_of(step)
    return members


def by_member(stored: StoredCollection, found: SortedSetView, after: bytes, limit: int) -> Scored:
    """Returns a page of the members that follow the member `after` in the order of their bytes."""
    members: list[bytes] = []
    scores: list[float] = []
    left = room(stored)
    while count := min(limit - len(members), left // _LONGEST_MEMBER):
        step, step_scores = found.page(members[-1] if members else after, count)
        members += step
        scores += step_scores
        if len(step) < count:
            break
        left -= size_of(step)
    return members, scores


def by_rank(
    stored: StoredCollection, found: SortedSetView, start: int, stop: int, descending: bool, scored: bool
) -> Scored:
    """Returns a page of the members with these ranks; 0 <= start <= stop <= size."""
    members: list[bytes] = []
    scores: list[float] = []
    left = room(stored)
    while count := min(stop - start, left // _LONGEST_MEMBER):
        step, step_scores = found.by_rank(start, start + count, descending=descending, scored=scored)
        members += step
        scores += step_scores
        start += count
        left -= size_of(step)
    return members, scores


def combined(opened: Sequence[StoredCollection], is_union: bool) -> list[bytes]:
    """Returns the union or intersection of sets, ascending. Raises CollectionTooLarge before it begins."""
    sets = [stored.as_set() for stored in opened]
    sizes = [each.size for each in sets]
    if not is_union and min(sizes) * max(1, len(sets) - 1) <= MAX_BATCH:
        return intersection(sets)
    large_bytes, max_bytes = 0, 0
    for stored in opened:
        if stored.large is not None:
            large_bytes, max_bytes = large_bytes + stored.large.rows.size, stored.max_bytes
    if sum(sizes) > MAX_WHOLE_READ or large_bytes > max_bytes:
        raise CollectionTooLarge(
            f"the sets have {sum(sizes):,} members together, but one operation reads at most "
            f"{MAX_WHOLE_READ:,} and max_message_bytes; combine the pages of SetMembers instead"
        )
    if is_union:
        return union(sets)
    # To read a member costs much less than to look one up.
    return sorted(set(sets[0].page()).intersection(*[each.page() for each in sets[1:]]))
