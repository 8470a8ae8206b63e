"""Finds the entries of a tenant in a table without reading their keys, for two bytes a slot."""

from typing import Final

from librt.vecs import extend, vec
from mypy_extensions import i16, i64

from cacheservice.store.slots import FIRST_SLOT

_LOWEST: Final = 0x100
_END: Final = 0x8000


def fingerprint_of(mark: str) -> str:
    """Returns one of 32,512 characters for a tenant's mark."""
    return chr(_code_of(mark))


def _code_of(mark: str) -> int:
    hashed: i64 = hash(mark)
    return _LOWEST + hashed % (_END - _LOWEST)


class TenantColumn:
    """The fingerprint of each slot's tenant. They are characters, which `str.find` searches fastest."""

    def __init__(self, capacity: int) -> None:
        self._codes = vec[i16]([0] * capacity)

    def reserve(self, capacity: int) -> None:
        more = vec[i16]([0] * (capacity - len(self._codes)))
        self._codes = extend(extend(vec[i16](capacity=capacity), self._codes), more)

    def set(self, slot: int, mark: str) -> None:
        self._codes[slot] = _code_of(mark)

    def clear(self, slot: int) -> None:
        self._codes[slot] = 0

    def copy(self, slots: list[int], capacity: int) -> TenantColumn:
        """Returns the column of a table in which `slots` have the numbers from FIRST_SLOT on."""
        copy = TenantColumn(capacity)
        codes, new_codes = self._codes, copy._codes
        for index, slot in enumerate(slots):
            new_codes[FIRST_SLOT + index] = codes[slot]
        return copy

    def slots_with(self, fingerprints: str) -> list[int]:
        """Returns the slots that have any of the fingerprints."""
        text, slots = str(self._codes, "utf-16"), []
        for fingerprint in fingerprints:
            slot = text.find(fingerprint)
            while slot >= 0:
                slots.append(slot)
                slot = text.find(fingerprint, slot + 1)
        return slots
