"""Finds the entries of a tenant in a table without reading their keys, for two bytes a slot."""

from __future__ import annotations

from array import array
from typing import Final

from mypy_extensions import i64

from cacheservice.store.slots import FIRST_SLOT

_LOWEST: Final = 0x100
_SURROGATES: Final = 0xD800


def fingerprint_of(mark: str) -> str:
    """Returns one of 55,040 characters for a tenant's mark."""
    return chr(_code_of(mark))


def _code_of(mark: str) -> int:
    hashed: i64 = hash(mark)
    return _LOWEST + hashed % (_SURROGATES - _LOWEST)


class TenantColumn:
    """The fingerprint of each slot's tenant. They are characters, which `str.find` searches fastest."""

    def __init__(self, codes: list[int]) -> None:
        self._codes = array("H", codes)

    def reserve(self, capacity: int) -> None:
        self._codes = self._codes + array("H", bytes(2 * (capacity - len(self._codes))))

    def set(self, slot: int, mark: str) -> None:
        self._codes[slot] = _code_of(mark)

    def clear(self, slot: int) -> None:
        self._codes[slot] = 0

    def copy(self, slots: list[int], capacity: int) -> TenantColumn:
        """Returns the column of a table in which `slots` have the numbers from FIRST_SLOT on."""
        codes = self._codes.tolist()
        unused = [0] * (capacity - FIRST_SLOT - len(slots))
        return TenantColumn([0] * FIRST_SLOT + [codes[slot] for slot in slots] + unused)

    def slots_with(self, fingerprints: str) -> list[int]:
        """Returns the slots that have any of the fingerprints."""
        text, slots = self._codes.tobytes().decode("utf-16"), []
        for fingerprint in fingerprints:
            slot = text.find(fingerprint)
            while slot >= 0:
                slots.append(slot)
                slot = text.find(fingerprint, slot + 1)
        return slots
