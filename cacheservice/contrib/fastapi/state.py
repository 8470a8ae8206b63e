"""Records which values an endpoint reads from `request.state`, so that a cache hit can compare them."""

from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any, Final
from uuid import UUID

OPAQUE: Final = "opaque"
"""The digest of a per-request object that cannot be compared, such as a user model or a database session."""
_ABSENT: Final = "absent"
_FROM_LIFESPAN: Final = "lifespan"
_ALL_NAMES: Final = "*"
"""Among reads: the whole state was read. Among digests: the key for the list of all names."""
_MAX_ITEMS: Final = 1_000
"""Maximum number of items, nested ones included, of a value that is compared."""


class ObservedState(dict[str, Any]):
    """The dict behind `request.state`. It adds each name that is read to `reads`, unless that is None."""

    reads: set[str] | None = None


def _record_reads(method: Callable[..., Any], *, takes_name: bool) -> Callable[..., Any]:
    def call(self: ObservedState, *arguments: Any) -> Any:
        if self.reads is not None:
            self.reads.add(arguments[0] if takes_name else _ALL_NAMES)
        return method(self, *arguments)

    return call


for _name in ("__getitem__", "__contains__", "get", "pop", "setdefault"):
    setattr(ObservedState, _name, _record_reads(getattr(dict, _name), takes_name=True))
for _name in ("__iter__", "__len__", "__repr__", "__eq__", "copy", "items", "keys", "popitem", "values"):
    setattr(ObservedState, _name, _record_reads(getattr(dict, _name), takes_name=False))


class StateSnapshot:
    """Digests of the values in `request.state` before the endpoint runs, and the names read afterwards.

    Objects in `lifespan_state`, such as a connection pool, count as equal for all requests. If `state` is not
    an ObservedState, all of it counts as read.
    """

    def __init__(self, state: Mapping[str, Any], lifespan_state: Mapping[str, Any]) -> None:
        self._digests = {
            name: _FROM_LIFESPAN
            if name in lifespan_state and lifespan_state[name] is value
            else _digest(value)
            for name, value in state.items()
        }
        self._digests[_ALL_NAMES] = _digest(sorted(map(str, state)))
        self._reads = {_ALL_NAMES}
        if isinstance(state, ObservedState):
            state.reads = self._reads = set()

    def digests_read(self) -> dict[str, str]:
        """Returns the digest for each name that was read since this snapshot, whether it existed or not."""
        names = self._digests if _ALL_NAMES in self._reads else self._reads
        return {name: self._digests.get(name, _ABSENT) for name in names}

    def matches(self, digests: Mapping[str, str]) -> bool:
        """Whether this state has the values that another request's `digests_read` describes."""
        return all(self._digests.get(name, _ABSENT) == digest for name, digest in digests.items())


def _digest(value: object) -> str:
    """Returns a hash of a scalar or a built-in container of scalars, and OPAQUE for any other value."""
    items: list[Any] = [value]
    for item in items:  # Grows as containers are opened.
        if type(item) in (dict, list, tuple, set, frozenset) and len(items) + len(item) <= _MAX_ITEMS:
            items.extend([*item, *item.values()] if type(item) is dict else item)
        elif not isinstance(item, str | bytes | int | float | UUID | None):
            return OPAQUE
    return sha256(ascii(value).encode()).hexdigest()[:32]
