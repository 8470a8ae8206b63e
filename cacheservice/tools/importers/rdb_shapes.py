"""What the parts of an RDB file consist of, so that those without a counterpart here can be skipped.

The types of Redis up to 8.8 and of Valkey up to 9.1 are known.
"""

from __future__ import annotations

from typing import Any, Final

from cacheservice.tools.importers.rdb_reader import RdbReader

STRING: Final = "string"
LENGTH: Final = "length"
DECIMAL: Final = "decimal"
"""A number as text, with its size in a byte before it. Sizes from 253 to 255 stand for NaN and infinities."""
MODULE: Final = "module"
"""Parts that say of themselves what they are, up to one that ends them."""

Shape = tuple[Any, ...]
"""Parts in their order: one of the above, a number of bytes, `Many`, or a dict of Shapes, of which a length
chooses one."""


class Many:
    """Parts that are repeated as often as a length says, and what is between that length and them."""

    def __init__(self, *each: Any, after: Shape = ()) -> None:
        self.each: Shape = each
        self.after = after


_MODULE_PARTS: Final[dict[int, Shape]] = {1: (LENGTH,), 2: (LENGTH,), 3: (4,), 4: (8,), 5: (STRING,)}
_LONGEST_DECIMAL: Final = 252


def _stream(version: int) -> Shape:
    """Redis has extended streams four times."""
    entry_id = (LENGTH, LENGTH)
    ids_and_count = (*entry_id, *entry_id, LENGTH) if version >= 2 else ()
    consumer = Many(STRING, 8, *((8,) if version >= 3 else ()), Many(16))
    group = Many(
        STRING,
        *entry_id,
        *((LENGTH,) if version >= 2 else ()),
        Many(16, 8, LENGTH),
        consumer,
        *((Many(16),) if version >= 5 else ()),
    )
    producers = Many(STRING, Many(STRING, *entry_id))
    idempotence = (LENGTH, LENGTH, producers, LENGTH, LENGTH) if version >= 4 else ()
    return Many(STRING, STRING), LENGTH, *entry_id, *ids_and_count, group, *idempotence


_ARRAY_VALUE: Final = {0: (STRING,), 1: (8,), 2: (8,), 3: (STRING,)}

VALUES: Final[dict[int, tuple[str, Shape]]] = {
    0: ("string", (STRING,)),
    1: ("list", (Many(STRING),)),
    2: ("set", (Many(STRING),)),
    3: ("zset", (Many(STRING, DECIMAL),)),
    4: ("hash", (Many(STRING, STRING),)),
    5: ("zset", (Many(STRING, 8),)),
    7: ("module", (LENGTH, MODULE)),
    9: ("hash", (STRING,)),
    10: ("list", (STRING,)),
    11: ("set", (STRING,)),
    12: ("zset", (STRING,)),
    13: ("hash", (STRING,)),
    14: ("list", (Many(STRING),)),
    15: ("stream", _stream(1)),
    16: ("hash", (STRING,)),
    17: ("zset", (STRING,)),
    18: ("list", (Many(LENGTH, STRING),)),
    19: ("stream", _stream(2)),
    20: ("set", (STRING,)),
    21: ("stream", _stream(3)),
    24: ("hash", (8, Many(LENGTH, STRING, STRING))),
    25: ("hash", (8, STRING)),
    26: ("stream", _stream(4)),
    27: ("stream", _stream(5)),
    28: ("array", (Many(LENGTH, _ARRAY_VALUE, after=({0: (), 1: (LENGTH,)},)),)),
}
"""Names and shapes of values, by the byte before the key."""
VALKEY_VALUES: Final = {
    **{kind: value for kind, value in VALUES.items() if kind <= 21},
    22: ("hash", (Many(STRING, STRING, 8),)),
}

RECORDS: Final[dict[int, Shape]] = {
    244: (LENGTH, LENGTH, LENGTH),  # a slot of a cluster
    245: (STRING,),  # a library of functions
    247: (LENGTH, MODULE),  # what a module keeps beside the keys
    248: (LENGTH,),  # when the next key was used last
    249: (1,),  # how often
    250: (STRING, STRING),  # about the server
    251: (LENGTH, LENGTH),  # the number of keys
}
"""Shapes of what is neither a key nor needed, by the first byte."""
REDIS_RECORDS: Final = {**RECORDS, 243: (Many(4, MODULE),)}
VALKEY_RECORDS: Final = {**RECORDS, 243: (STRING, Many(LENGTH, LENGTH))}


def dialect(*, is_valkey: bool) -> tuple[dict[int, tuple[str, Shape]], dict[int, Shape]]:
    """Returns the values and the records of Redis, or those of Valkey from version 9 on."""
    return (VALKEY_VALUES, VALKEY_RECORDS) if is_valkey else (VALUES, REDIS_RECORDS)


def skip(reader: RdbReader, shape: Shape) -> None:
    """Skips what has this shape. Raises UnreadableRdb."""
    for part in shape:
        if part is STRING:
            reader.skip_string()
        elif part is LENGTH:
            reader.length()
        elif isinstance(part, int):
            reader.skip(part)
        elif isinstance(part, Many):
            count = reader.length()
            skip(reader, part.after)
            for _ in range(count):
                skip(reader, part.each)
        elif isinstance(part, dict):
            skip(reader, _chosen(reader, part))
        elif part is DECIMAL:
            size = reader.byte()
            reader.skip(size if size <= _LONGEST_DECIMAL else 0)
        else:
            while kind := reader.length():
                if kind not in _MODULE_PARTS:
                    raise reader.error(f"a module's value has the unknown part {kind}")
                skip(reader, _MODULE_PARTS[kind])


def _chosen(reader: RdbReader, shapes: dict[int, Shape]) -> Shape:
    choice = reader.length()
    if choice not in shapes:
        raise reader.error(f"{choice} should be one of {', '.join(map(str, shapes))}")
    return shapes[choice]
