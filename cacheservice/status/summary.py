"""Sums up the status of a cluster in a few sentences: the page's banner, and `summary` of `status --json`.

`status --json` has these sentences in `summary`. The page's banner is yellow if a stopped node leaves fewer
than three, and for any other warning, unless the cluster merely has two nodes. A node that has died is no
longer missed once another has taken its place.
"""

from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass
from typing import Any, Final, Literal

from cacheservice.status.merging import FAILING_REGION, STALE, ClusterStatus, Finding, few_names
from cacheservice.v1 import admin_pb2 as pb

type Tone = Literal["good", "warning", "bad"]

_FEW_NODES: Final = "fewer-than-three-nodes"
_NO_LOCKS: Final = "locks-are-refused"
_REFUSALS: Final = (
    _NO_LOCKS,
    "redis-commands-are-refused",
    "a-namespace-is-full",
    "an-origin-is-at-its-limit",
)
"""The warnings that mean that some requests fail, although all kinds of keys are served."""
_SECTIONS: Final = {STALE: "staleness", FAILING_REGION: "other-regions"}
_ALIKE: Final = {
    pb.SERVED_ALL: "Reads and writes work",
    pb.SERVED_PARTLY: "Some reads and writes fail",
    pb.SERVED_NONE: "Reads and writes fail",
}


@dataclass(frozen=True, slots=True)
class Sentence:
    text: str
    tone: Tone = "good"
    section: str = ""
    """The id of the page's section that has the details."""
    action: str = ""
    """What to do, with commands in backticks."""


def summarize(status: ClusterStatus) -> list[Sentence]:
    """Returns the news, the worst first, and then what works. A cluster that is merely small is no news."""
    served = Sentence(_served(status), "good" if status.is_served else "bad")
    news = [*([] if status.is_served else [served]), *_silence(status), *_warnings(status.warnings)]
    others = [each for each in status.warnings if each.cause != _FEW_NODES]
    if others and not news:
        news.append(Sentence(f"Warning: {others[0].reason}", "warning", "problems"))
    news.sort(key=lambda each: each.tone != "bad")
    up = len(status.nodes)
    count = Sentence("1 node is up" if up == 1 else f"{'' if news else 'All '}{up} nodes are up")
    sentences = [*news, *([] if status.silent else [count]), *([served] if status.is_served else [])]
    if lacking := status.under_replicated_entries:
        sentences.append(Sentence(f"Entries with too few copies, for lack of memory: about {lacking:,}"))
    return sentences


def as_json(status: ClusterStatus) -> dict[str, Any]:
    """Returns the status with its summary, whose tone is that of its first sentence."""
    nodes = {"nodes": list(status.nodes), "silent": list(status.silent)}
    return nodes | status.as_json() | {"summary": [asdict(each) for each in summarize(status)]}


def _verb(names: Collection[str], singular: str = "is", plural: str = "are") -> str:
    return singular if len(names) == 1 else plural


def _silence(status: ClusterStatus) -> Iterator[Sentence]:
    if not (silent := status.silent):
        return
    count = f"{len(status.nodes)} of {len(status.nodes) + len(silent)} nodes {_verb(status.nodes)} up"
    # Nodes call their cluster small only while they wait for nobody.
    if any(each.cause == _FEW_NODES for each in status.warnings):
        yield Sentence(f"{few_names(silent)} {_verb(silent, 'has', 'have')} stopped. {count}", "warning")
    else:
        yield Sentence(f"{few_names(silent)} {_verb(silent)} down. {count}", "bad")


def _warnings(warnings: Collection[Finding]) -> Iterator[Sentence]:
    for each in warnings:
        if section := _SECTIONS.get(each.cause):
            yield Sentence(_capitalized(each.reason), "warning" if each.cause == STALE else "bad", section)
    if refusal := next((each for each in warnings if each.cause in _REFUSALS), None):
        yield Sentence(f"Warning: {refusal.reason}", "warning", action=refusal.action)


def _served(status: ClusterStatus) -> str:
    """Names kinds of keys only if they fare differently."""
    causes = {each.cause for each in status.warnings}
    if status.is_served and _NO_LOCKS in causes:
        return "Evictable keys are served"
    if status.is_served and not causes.isdisjoint(_REFUSALS):
        return "Other requests are served"
    if len(status.verdicts) == 1:
        return _ALIKE[status.verdicts[0].served]
    return ". ".join(
        "All other keys are served" if each.served == pb.SERVED_ALL else _capitalized(each.headline)
        for each in status.verdicts
    )


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]
