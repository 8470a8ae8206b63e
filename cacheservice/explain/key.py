"""Puts an ExplainResponse into words."""

from collections.abc import Iterator

from cacheservice.errors import format_key
from cacheservice.explain.namespaces import CAUSES
from cacheservice.explain.uncached import wording_of
from cacheservice.util.units import format_duration
from cacheservice.v1.explain_pb2 import ExplainedEntry, ExplainedLoads, ExplainedMiss, ExplainResponse

_WITHOUT_REMOVAL = {
    "not_seen": "not seen before: nothing has stored it lately",
    "unknown": "unknown: it has not been stored, or its removal is forgotten",
}


def describe_key(response: ExplainResponse) -> dict[str, str]:
    """Returns lines of text by their labels, the answer first."""
    facts = list(_loads(response.loads))
    is_missing = response.HasField("miss")
    if is_missing and not (facts and response.miss.cause in _WITHOUT_REMOVAL):
        facts.append(_miss(response.miss))
    lines = {"state": "; ".join(["missing" if is_missing else _state(response.entry), *facts])}
    if response.HasField("uncached"):
        text, remedy = wording_of(response.uncached.reason)
        ago = format_duration(response.uncached.seconds_ago)
        lines |= {"uncached": f"{text}, {ago} ago", "remedy": remedy}
    if response.HasField("entry"):
        entry = response.entry
        lines |= {
            "size": f"{entry.value_bytes:,} byte{'' if entry.value_bytes == 1 else 's'}",
            "written": f"{format_duration(entry.age_seconds)} ago",
            "expires": _expiry(entry),
            "tags": ", ".join(map(format_key, entry.tags)) or "(none)",
            "version": str(entry.version),
        }
    owners = [f"{owner} (primary)" for owner in response.owners[:1]] + response.owners[1:]
    return lines | {
        "owners": ", ".join(owners) or "(none)",
        "namespace": format_key(response.namespace) if response.namespace else "(none)",
        "rules": ", ".join(f"{name} = {value}" for name, value in sorted(response.rules.items())),
    }


def _state(entry: ExplainedEntry) -> str:
    if entry.kind == "rate_limit":
        return "rate limit"
    kind = "absence" if entry.kind == "absent" else entry.kind.replace("_", " ")
    return f"cached {kind}" + (", served as stale" if entry.ttl_seconds < 0 else "")


def _loads(loads: ExplainedLoads) -> Iterator[str]:
    if running := loads.running_seconds:
        subject = (
            "a load is in progress,"
            if len(running) == 1
            else f"{len(running)} loads are in progress, the first"
        )
        yield f"{subject} for {format_duration(running[0])} so far"
    if loads.paused_seconds:
        yield f"loads are paused for another {format_duration(loads.paused_seconds)}"
    if loads.HasField("ended_seconds_ago"):
        outcomes = {0: "the last load was not stored,", 1: "the last load failed,"}
        outcome = outcomes.get(loads.failures, f"{loads.failures:,} loads in a row failed, the last")
        reason = loads.reason if loads.reason.isprintable() else repr(loads.reason)
        yield f"{outcome} {format_duration(loads.ended_seconds_ago)} ago" + (f" ({reason})" if reason else "")
    elif loads.lease_expired:
        yield "the last load's lease has expired without a value"


def _miss(miss: ExplainedMiss) -> str:
    text = _WITHOUT_REMOVAL.get(miss.cause) or CAUSES.get(miss.cause, miss.cause)
    if miss.pattern:
        text += (
            f" ({format_key(miss.pattern)})"
            if miss.cause.endswith("follower")
            else f" {format_key(miss.pattern)}"
        )
    if miss.HasField("seconds_ago"):
        text += f", {format_duration(miss.seconds_ago)} ago"
    if miss.caller and not miss.cause.endswith("follower"):
        text += f", by {format_key(miss.caller)}"
    return text + (", if it was cached then" if miss.cause == "lost" else "")


def _expiry(entry: ExplainedEntry) -> str:
    if not entry.HasField("ttl_seconds"):
        return "never"
    left = entry.ttl_seconds
    return f"in {format_duration(left)}" if left > 0 else f"{format_duration(-left)} ago"
