"""The values of a cached function that encloses something, each with the fingerprint of what it enclosed."""

from copy import copy
from typing import Any, Final

from cacheservice.client.values.values import (
    FINGERPRINT_BYTES,
    FINGERPRINTED,
    HAS_VALUE,
    Inputs,
    Reading,
    Values,
)
from cacheservice.errors import UndecodableValue, format_key

_ABSENCE_BYTES: Final = len(FINGERPRINTED) + FINGERPRINT_BYTES


def with_inputs(plain: Values[Any], inputs: Inputs) -> Values[Any]:
    """Returns the conversion for one call of a cached function.

    It replaces the entries that were made with another `ignore`. Otherwise adding a variable to that would
    bring no hits until they expire.
    """
    values = _Fingerprinted(plain, inputs) if inputs.fingerprint else copy(plain)
    values.spared = FINGERPRINTED + inputs.variant
    return values


class _Fingerprinted(Values[Any]):
    """Loads accept only the entries that have this fingerprint.

    One without any may have been made for somebody else, so it counts as undecodable, and is loaded again.
    """

    def __init__(self, plain: Values[Any], inputs: Inputs) -> None:
        self._plain, self.inputs = plain, inputs
        self.codec, self.counts, self._compress_above = plain.codec, plain.counts, plain._compress_above  # noqa: SLF001
        self.plain_below, self.allows_absence = b"", False
        self.header = FINGERPRINTED + inputs.fingerprint
        self.absence = self.header if plain.allows_absence else None

    def encode(self, key: str, value: Any) -> bytes:
        return self.header + HAS_VALUE + self._plain.encode(key, value)

    def decode(self, key: str, data: bytes, reading: Reading = Reading.ENTRY) -> Any:
        if data == self.absence:
            return None
        if data.startswith(self.header + HAS_VALUE):
            return self._plain.decode(key, data[_ABSENCE_BYTES + len(HAS_VALUE) :], reading)
        if reading is Reading.LOADED:
            text = "is not known to be made from what the function encloses"
            raise UndecodableValue(f"the value of {format_key(key)} {text}", key=key)
        return self._plain.decode(key, data, reading)


def is_absence(data: bytes) -> bool:
    """Whether it stands for None. The nodes' own absences have no room for a fingerprint."""
    return len(data) == _ABSENCE_BYTES and data.startswith(FINGERPRINTED)
