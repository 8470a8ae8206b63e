"""Says why calls ran without the cache, or stored nothing, and what to do about it."""

from collections.abc import Iterable
from heapq import nsmallest
from typing import Final, NamedTuple

from cacheservice.explain.namespaces import NamespaceFigures

MAX_ROWS: Final = 100


class Wording(NamedTuple):
    text: str
    remedy: str


REASONS: Final = {
    "transaction": Wording(
        "in a transaction that may have written",
        "Call the cache before the first write, or after the commit.",
    ),
    "old_reads": Wording(
        "the key changed after the transaction or session began to read",
        "Keep transactions and sessions short, or call the cache at their start.",
    ),
    "no_tenant": Wording("no tenant", "Set the tenant before the call, or list the key's prefix as shared."),
    "other_template": Wording(
        "the key matches another template", "Give each template a literal start of its own."
    ),
    "closure": Wording(
        "the key does not name all that the result depends on",
        "Name a function's enclosed values or a request's fields in the key, and send its vary headers.",
    ),
    "unstorable": Wording(
        "the value cannot be stored",
        "Return what the codec can encode, within max_value_bytes and the quota.",
    ),
    "lost_lease": Wording(
        "the lease was lost during the load", "Write or invalidate the key less often, or load it faster."
    ),
    "set_became_deletion": Wording(
        "a set became a deletion", "Keep values within max_value_bytes, and set them outside transactions."
    ),
    "declined": Wording(
        "declined by the application", "Nothing, if its condition is meant to hold so often."
    ),
    "unspecified": Wording("a reason that this version does not know", "Read the client's log."),
}
"""The words for each `UncachedCount.reason`."""


class UncachedCalls(NamedTuple):
    """The calls of one namespace with one reason, on all nodes since they started."""

    namespace: str
    reason: str
    calls: int
    text: str
    remedy: str


def wording_of(reason: str) -> Wording:
    """A node of a later version may name a reason that has no words here."""
    return REASONS.get(reason, REASONS["unspecified"])


def uncached_calls(namespaces: Iterable[NamespaceFigures]) -> list[UncachedCalls]:
    """Returns up to MAX_ROWS, the most calls first, but those that the application has declined last."""
    counts = ((each.name, *count) for each in namespaces for count in each.uncached.items())
    first = nsmallest(MAX_ROWS, counts, key=lambda each: (each[1] == "declined", -each[2], each))
    return [UncachedCalls(name, reason, calls, *wording_of(reason)) for name, reason, calls in first]
