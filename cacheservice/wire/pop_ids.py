"""The request ids of pops, which tell the holders of a key when a result has reached its caller.

A pop's result has the only copy of its elements, so the holders keep it until then. As in the sessions of
NFSv4.1 (RFC 8881, 2.10.6), an id is a slot and a sequence number. A slot is used again only when its result
has arrived, so a later id acknowledges the earlier ones. The next pop may be long in coming, so the sender
of a large result also revokes the id `acknowledgement(request_id)`, which no pop has.

    bits 61 to 56   a mark     55 to 41   the sequence number     40   acknowledges     39 to 0   the slot

One random id in 64 has the mark too. Its result is then only kept for longer.
"""

from typing import Final

LARGE_RESULT_BYTES: Final = 16 << 10
"""Size from which a result is acknowledged at once."""
POPPED_ELEMENTS: Final = "popped elements"
"""The resource in the refusal of a large pop, which has taken nothing and may be sent again."""
TOO_MANY_POPS: Final = "large elements that were popped have yet to reach their callers"
SLOT_MASK: Final = (1 << 40) - 1

_ACKNOWLEDGES: Final = 1 << 40
_STEP: Final = 1 << 41
_MARK_SHIFT: Final = 56
_MARK: Final = 0b101101
"""Our other ids are below 2 ** 61."""
_RANDOM_BITS: Final = ((1 << _MARK_SHIFT) - 1) ^ _ACKNOWLEDGES


def in_slot(number: int) -> int:
    """Returns an id for a pop, whose slot and sequence number are bits of a random `number`."""
    return _MARK << _MARK_SHIFT | number & _RANDOM_BITS


def has_slot(request_id: int) -> bool:
    return request_id >> _MARK_SHIFT == _MARK


def following(request_id: int) -> int:
    """Returns the id of the slot's next pop; 0 if its sequence numbers are used up."""
    return request_id + _STEP if has_slot(request_id + 2 * _STEP) else 0


def acknowledgement(request_id: int) -> int:
    return request_id + _ACKNOWLEDGES


def is_acknowledgement(request_id: int) -> bool:
    return has_slot(request_id) and request_id & _ACKNOWLEDGES != 0
