"""A persistent, counted B+ tree of rows, each with a key and a value.

Rows are addressed by rank, and can be found by key if the keys ascend. A change copies the nodes on its way
and shares all others (path copying: Driscoll, Sarnak, Sleator and Tarjan, JCSS 1989). A leaf is one `bytes`,
the concatenation of its rows:

    sizes  uint8, uint8              of the key and the value, if both are below 255
           or 255, uint16, uint32    big-endian
    key, value

Runs of rows have the same form in deltas, so they go from leaves to messages and files without conversion.
"""

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, TypeAlias

from mypy_extensions import i64, mypyc_attr

LEAF_BYTES = 1_536
"""Maximum size of a leaf with more than one row."""
FANOUT = 16
"""A change touches every child of each node on its way, and most of them are not in the processor's cache."""
NODE_BYTES: Final = 200
"""Approximate memory of a node without its rows: the object, its `bytes`, first key and parent's slot."""

NODES_PER_STEP: Final = 4_000

_STRIDE: Final = 8
"""A search in a leaf first compares only one in so many keys, because skipping a row is much cheaper."""
_FIRST_BYTES: Final = 128
"""How much of its first key a node copies. All of a long one would double the memory of its leaf."""
_LONG: Final = 255
_LONG_SIZES: Final = Struct(">BHI")
_LONG_BYTES: Final = 7
_BYTE: Final = [bytes((number,)) for number in range(_LONG)]

Splice: TypeAlias = tuple[int, int, bytes]
"""(start, stop, rows): replaces the rows with ranks from start to before stop by encoded rows."""


@mypyc_attr(acyclic=True)  # The garbage collector need not visit a million leaves.
class Subtree:
    """The root of a subtree. Immutable. Only the root of an empty tree has no rows."""

    __slots__ = ("children", "count", "data", "first", "memory", "size")

    def __init__(
        self, data: bytes, children: list[Subtree], first: bytes, count: int, size: int, memory: int
    ) -> None:
        self.data = data
        """The rows of a leaf."""
        self.children = children
        """Empty for a leaf."""
        self.first = first
        """The key of the first row, up to _FIRST_BYTES."""
        self.count = count
        """Number of rows."""
        self.size = size
        """Size of the encoded rows in bytes."""
        self.memory = memory
        """Approximate memory of the subtree in bytes."""


_NO_CHILDREN: Final[list[Subtree]] = []
EMPTY: Final = Subtree(b"", _NO_CHILDREN, b"", 0, 0, 0)


# Runs of rows.


def encode_row(key: bytes, value: bytes) -> bytes:
    if len(key) < _LONG and len(value) < _LONG:
        return b"%b%b%b%b" % (_BYTE[len(key)], _BYTE[len(value)], key, value)
    return b"".join([_LONG_SIZES.pack(_LONG, len(key), len(value)), key, value])


def _bounds(rows: bytes, at: int) -> tuple[int, int, int]:
    """Returns where the key and the value of the row at offset `at` begin, and where the row ends."""
    size = rows[at]
    if size != _LONG:
        return at + 2, at + 2 + size, at + 2 + size + rows[at + 1]
    value = at + _LONG_BYTES + (rows[at + 1] << 8 | rows[at + 2])
    size = rows[at + 3] << 24 | rows[at + 4] << 16 | rows[at + 5] << 8 | rows[at + 6]
    return at + _LONG_BYTES, value, value + size


def _skip(rows: bytes, at: int, count: int) -> int:
    """Returns the offset `count` rows after the offset `at`."""
    end: i64 = at
    for _row in range(i64(count)):  # Compiled, a variable that is named `_` would be an object.
        size: i64 = rows[end]
        end = end + 2 + size + i64(rows[end + 1]) if size != _LONG else i64(_bounds(rows, end)[2])
    return end


def count_rows(rows: bytes) -> int:
    """Returns the number of rows. Raises ValueError if the last one is incomplete."""
    at = count = 0
    end = len(rows)
    try:
        while at < end:
            size = rows[at]
            at = at + 2 + size + rows[at + 1] if size != _LONG else _bounds(rows, at)[2]
            count += 1
    except IndexError:
        at = -1
    if at != end:
        raise ValueError("a row is incomplete")
    return count


def in_leaves(runs: Iterable[bytes]) -> list[bytes]:
    """Joins neighbouring runs of rows as far as they fit into a leaf. The others are not copied."""
    joined: list[bytes] = []
    waiting: list[bytes] = []
    size, limit = 0, LEAF_BYTES
    for run in runs:
        if size and size + len(run) > limit:
            joined.append(b"".join(waiting))
            waiting, size = [], 0
        if run:
            waiting.append(run)
            size += len(run)
    if size:
        joined.append(b"".join(waiting))
    return joined


def largest_value(rows: bytes) -> int:
    """Returns the size of the largest value, in bytes."""
    at = largest = 0
    while at < len(rows):
        _, value, at = _bounds(rows, at)
        largest = max(largest, at - value)
    return largest


def decode_rows(rows: bytes) -> tuple[list[bytes], list[bytes]]:
    """Returns the keys and the values."""
    keys: list[bytes] = []
    values: list[bytes] = []
    at = 0
    while at < len(rows):
        key, value, at = _bounds(rows, at)
        keys.append(rows[key:value])
        values.append(rows[value:at])
    return keys, values


# Reading.


def find(node: Subtree, key: bytes) -> tuple[int, bytes | None]:
    """Returns the number of rows with lesser keys, and the key's value or None. O(log n)."""
    rank, is_short = 0, len(key) < _FIRST_BYTES
    while children := node.children:
        low, high = 1, len(children)
        while low < high:
            middle = (low + high) >> 1
            if children[middle].first <= key and (is_short or not _begins_after(children[middle], key)):
                low = middle + 1
            else:
                high = middle
        if 2 * low <= len(children):  # Each child that is counted may be a cache miss.
            for index in range(low - 1):
                rank += children[index].count
        else:
            rank += node.count
            for index in range(low - 1, len(children)):
                rank -= children[index].count
        node = children[low - 1]
    rows, at, end = node.data, 0, node.size
    for _step in range((node.count - 1) // _STRIDE):
        ahead = _skip(rows, at, _STRIDE)
        start, value, _end = _bounds(rows, ahead)
        if rows[start:value] >= key:
            break
        at, rank = ahead, rank + _STRIDE
    while at < end:
        size = rows[at]
        if size != _LONG:  # `_bounds`, inlined for uncompiled nodes.
            start, value = at + 2, at + 2 + size
            at = value + rows[at + 1]
        else:
            start, value, at = _bounds(rows, at)
        if rows[start:value] >= key:
            return rank, rows[value:at] if rows[start:value] == key else None
        rank += 1
    return rank, None


def _begins_after(node: Subtree, key: bytes) -> bool:
    """Whether the node's first key is greater than `key`, although its `first` is not."""
    if not key.startswith(node.first):
        return False
    while node.children:
        node = node.children[0]
    start, value, _ = _bounds(node.data, 0)
    return node.data[start:value] > key


def rows_between(node: Subtree, start: int, stop: int) -> bytes:
    """Returns the encoded rows with ranks from `start` to before `stop`. O(log n + rows returned)."""
    if start >= stop:
        return b""
    runs: list[bytes] = []
    _collect(node, start, stop, runs)
    return b"".join(runs)


def _collect(node: Subtree, start: int, stop: int, runs: list[bytes]) -> None:
    if not node.children:
        first = _skip(node.data, 0, start)
        end = node.size if stop >= node.count else _skip(node.data, first, stop - max(start, 0))
        runs.append(node.data[first:end])
    for child in node.children:
        if stop <= 0:
            break
        count = child.count
        if start < count:
            _collect(child, start, stop, runs)
        start -= count
        stop -= count


def offset_of(node: Subtree, rank: int) -> int:
    """Returns the size in bytes of the encoded rows before `rank`. O(log n)."""
    if rank >= node.count:
        return node.size
    offset = 0
    for child in node.children:
        if rank < child.count:
            return offset + offset_of(child, rank)
        rank -= child.count
        offset += child.size
    return _skip(node.data, 0, rank)


def rank_at(node: Subtree, offset: int) -> int:
    """Returns the number of rows that begin before the byte at `offset`. O(log n)."""
    if offset >= node.size:
        return node.count
    rank = at = 0
    for child in node.children:
        if offset < child.size:
            return rank + rank_at(child, offset)
        rank += child.count
        offset -= child.size
    while at < offset:
        at = _bounds(node.data, at)[2]
        rank += 1
    return rank


# Writing.


def updates(root: Subtree, values: dict[bytes, bytes | None]) -> list[Splice]:
    """Returns the splices that give keys these values, where None removes the key. O(log n) for each.

    It empties `values`, so that their memory can be reused for the rows.
    """
    splices: list[Splice] = []
    keys = sorted(values)
    for index, key in enumerate(keys):
        value, keys[index] = values.pop(key), b""
        rank, old = find(root, key)
        if value != old:
            splices.append(
                (rank, rank if old is None else rank + 1, b"" if value is None else encode_row(key, value))
            )
    return splices


def replacement(start: int, stop: int, rows: Iterable[bytes]) -> list[Splice]:
    """Returns splices that replace a range by these rows, and whose runs can become leaves as they are."""
    splices: list[Splice] = []
    for run in in_leaves(rows):
        splices.append((start, stop, run))
        start = stop
    return [(start, stop, b"")] if start < stop else splices


def spliced(root: Subtree, splices: list[Splice]) -> Subtree:
    """Returns the tree after the splices, which must ascend, not overlap, and lie within the tree.

    Takes O(log n) for each, however many rows it removes, and O(1) for each row that it inserts.
    """
    if not splices:
        return root
    nodes = _spliced(root, splices, 0)
    while len(nodes) > 1:
        nodes = _branches(nodes)
    root = nodes[0] if nodes else EMPTY
    while len(root.children) == 1:
        root = root.children[0]
    return root


def _spliced(node: Subtree, splices: list[Splice], offset: int) -> list[Subtree]:
    """Returns the nodes that replace `node`, whose first row has the rank `offset`.

    The first splice may have begun in an earlier node, which then has its new rows.
    """
    if not node.children:
        return _spliced_leaf(node, splices, offset)
    children = node.children.copy()
    last, index, at, is_sparse = children[-1], 0, 0, False
    count, size, memory = node.count, node.size, node.memory
    next_start = splices[0][0]
    for child in node.children:
        end = offset + child.count
        if next_start >= end and child is not last:
            offset, at = end, at + 1
            continue
        first, index = index, index + 1
        while index < len(splices) and (splices[index][0] < end or child is last):
            index += 1
        start, stop, _ = splices[index - 1]
        own = splices if index - first == len(splices) else splices[first:index]
        nodes = _spliced(child, own, offset) if start >= offset or stop < end else []
        count, size, memory = count - child.count, size - child.size, memory - child.memory
        for new in nodes:
            count, size, memory = count + new.count, size + new.size, memory + new.memory
            is_sparse = is_sparse or _is_sparse(new)
        if len(nodes) == 1:
            children[at] = nodes[0]
        else:
            children[at : at + 1] = nodes
        if stop > end:
            index -= 1
        if index == len(splices):
            break
        offset, at, next_start = end, at + len(nodes), splices[index][0]
    if is_sparse or not 0 < len(children) <= FANOUT:
        return _branches(_merged(children) if is_sparse else children)
    return [Subtree(b"", children, children[0].first, count, size, memory)]


def _spliced_leaf(leaf: Subtree, splices: list[Splice], offset: int) -> list[Subtree]:
    data, count, limit = leaf.data, leaf.count, LEAF_BYTES
    runs: list[bytes] = []
    at = row = added = 0
    for start, stop, rows in splices:
        first, end = max(0, start - offset), min(leaf.count, stop - offset)
        kept = len(data) if first == leaf.count else _skip(data, at, first - row)
        runs.append(data if kept - at == len(data) else data[at:kept])  # Compiled, every slice is a copy.
        if rows and start >= offset:
            runs.append(rows)
            count += count_rows(rows)
            added += len(rows)
        at, row = len(data) if end == leaf.count else _skip(data, kept, end - first), end
        count -= end - first
    runs.append(data[at:] if at else data)
    if added > limit or leaf.size > limit:
        return [new for run in in_leaves(runs) for new in _leaves(run, count_rows(run))]
    return _leaves(b"".join(runs), count)


def _leaves(rows: bytes, count: int) -> list[Subtree]:
    """Divides rows into leaves of about equal size. A large row gets a leaf of its own."""
    limit = LEAF_BYTES
    if len(rows) <= limit or count == 1:
        return [_leaf(rows, count)] if count else []
    wanted = len(rows) // (len(rows) // limit + 1)
    leaves: list[Subtree] = []
    start = at = count = 0
    while at < len(rows):
        end = _bounds(rows, at)[2]
        if count and (at - start >= wanted or end - start > limit):
            leaves.append(_leaf(rows[start:at], count))
            start, count = at, 0
        at = end
        count += 1
    leaves.append(_leaf(rows[start:], count))
    return leaves


def _leaf(rows: bytes, count: int) -> Subtree:
    key, value, _ = _bounds(rows, 0)
    end = value if value - key < _FIRST_BYTES else key + _FIRST_BYTES
    return Subtree(rows, _NO_CHILDREN, rows[key:end], count, len(rows), NODE_BYTES + len(rows) + end - key)


def _branches(children: list[Subtree]) -> list[Subtree]:
    """Divides nodes among parents, about equally."""
    total, fanout = len(children), FANOUT
    if total <= fanout:
        return [_branch(children)] if children else []
    parents = (total + fanout - 1) // fanout
    return [_branch(children[total * at // parents : total * (at + 1) // parents]) for at in range(parents)]


def _branch(children: list[Subtree]) -> Subtree:
    count = size = 0
    memory = NODE_BYTES
    for child in children:
        count += child.count
        size += child.size
        memory += child.memory
    return Subtree(b"", children, children[0].first, count, size, memory)


def _is_sparse(node: Subtree) -> bool:
    return 3 * len(node.children) <= FANOUT if node.children else 3 * node.size <= LEAF_BYTES


def _merged(nodes: list[Subtree]) -> list[Subtree]:
    """Merges each sparse node with a neighbour, if the two fit into one."""
    merged = [nodes[0]]
    for node in nodes[1:]:
        left = merged[-1]
        if not (_is_sparse(left) or _is_sparse(node)):
            merged.append(node)
        elif not node.children and left.size + node.size <= LEAF_BYTES:
            merged[-1] = _leaf(left.data + node.data, left.count + node.count)
        elif node.children and len(left.children) + len(node.children) <= FANOUT:
            merged[-1] = _branch(_merged(left.children + node.children))
        else:
            merged.append(node)
    return merged


# Comparing.


def unshared_memory(old: Subtree, new: Subtree) -> Iterator[int]:
    """Yields amounts whose sum is the memory of the nodes that only `old` has.

    It descends both trees level by level, but not into what they share. A step visits about NODES_PER_STEP.
    """
    old_height, new_height = _height(old), _height(new)
    ours, theirs = [old], {new}
    memory = visited = 0
    for level in range(max(old_height, new_height), -1, -1):
        our_children: list[Subtree] = []
        their_children: set[Subtree] = set()
        for node in ours if level <= old_height else []:
            if node in theirs:
                theirs.remove(node)
            else:
                memory += NODE_BYTES if node.children else node.memory
                our_children += node.children
            visited += 1
            if visited % NODES_PER_STEP == 0:
                yield memory
                memory = 0
        for node in list(theirs) if 0 < level <= new_height else []:
            their_children.update(node.children)
            visited += 1
            if visited % (NODES_PER_STEP // FANOUT) == 0:
                yield memory
                memory = 0
        ours = our_children if level <= old_height else ours
        theirs = their_children if level <= new_height else theirs
    yield memory


def _height(node: Subtree) -> int:
    return 1 + _height(node.children[0]) if node.children else 0
