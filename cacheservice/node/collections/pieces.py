"""Splits and joins *pieces*: the packed collections in which clients export and upload a large one."""

from cacheservice.node.collections.encoding import HASH, LIST, SET, SORTED_SET, check_kind
from cacheservice.node.collections.forms import to_large
from cacheservice.node.collections.hashes import TIME_BYTES
from cacheservice.node.collections.large import Large
from cacheservice.node.collections.tree import (
    Splice,
    Subtree,
    decode_rows,
    encode_row,
    find,
    offset_of,
    rank_at,
    rows_between,
    updates,
)


def end_of_piece(tree: Subtree, start: int, max_rows: int, max_bytes: int) -> int:
    """Returns the rank after the rows from `start` on that are within both bounds. The first always is."""
    limit = offset_of(tree, start) + max_bytes
    stop = tree.count if limit >= tree.size else rank_at(tree, limit + 1) - 1
    return max(start + 1, min(stop, start + max_rows))


def with_piece(large: Large, piece: bytes) -> Large:
    """Adds the elements of a valid packed collection, which replace those of the same name.

    A list gets them at its end. Raises WrongKind.
    """
    check_kind(piece[0], large.kind)
    added = to_large(piece).rows
    run = rows_between(added, 0, added.count)
    if large.kind == LIST:
        return large.edited([(large.rows.count, large.rows.count, run)], [])
    keys, values = decode_rows(run)
    rows = _updates(large.rows, {key: values[row] for row, key in enumerate(keys)})
    order: dict[bytes, bytes | None] = {}
    replaced = b"".join([rows_between(large.rows, start, stop) for start, stop, _ in rows])
    for key in _order_keys(large.kind, replaced):
        order[key] = None
    for key in _order_keys(large.kind, run):
        order[key] = b""
    return large.edited(rows, _updates(large.order, order))


def _order_keys(kind: int, run: bytes) -> list[bytes]:
    """Returns the keys that the tree ORDER has for these rows of the tree ROWS."""
    keys, values = decode_rows(run)
    if kind == SORTED_SET:
        return [values[row] + key for row, key in enumerate(keys)]
    if kind == HASH:
        return [values[row][1 : 1 + TIME_BYTES] + key for row, key in enumerate(keys) if values[row][0]]
    if kind in (LIST, SET):
        return []
    raise ValueError(f"unknown kind of collection: {kind}")


def _updates(tree: Subtree, values: dict[bytes, bytes | None]) -> list[Splice]:
    """Like `updates`, but with two lookups in all if the keys are new neighbours, as from sorted input."""
    if not values:
        return []
    rank = find(tree, min(values))[0]
    last, found = find(tree, max(values))
    if last != rank or found is not None:
        return updates(tree, values)
    return [(rank, rank, b"".join([encode_row(key, values[key] or b"") for key in sorted(values)]))]
