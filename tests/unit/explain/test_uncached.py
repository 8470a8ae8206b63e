"""The words for calls that ran without the cache."""

import re

from cacheservice.driver.v1 import driver_pb2
from cacheservice.explain.advice import advise
from cacheservice.explain.namespaces import merge_namespaces
from cacheservice.explain.uncached import MAX_ROWS, REASONS, uncached_calls
from cacheservice.node.operations import UncachedReason
from cacheservice.v1.admin_pb2 import NamespaceUsage, StatsResponse, StorePart, UncachedCount
from tests.documents import ROOT


def usage(namespace: str, **calls: int) -> NamespaceUsage:
    counts = [UncachedCount(reason=reason, calls=count) for reason, count in calls.items()]
    return NamespaceUsage(namespace=namespace, uncached=counts)


def test_each_reason_of_the_protocol_has_its_number_its_words_and_its_row_in_the_guide() -> None:
    numbers = {f"UNCACHED_REASON_{each.name}": each.value for each in UncachedReason}
    assert numbers == dict(driver_pb2.UncachedReason.items())
    assert set(REASONS) == {each.name.lower() for each in UncachedReason}
    guide = (ROOT / "docs/guides/hit-ratio-and-staleness.md").read_text()
    section = guide.partition("## Calls that run without the cache")[2].partition("\n## ")[0]
    assert {*re.findall(r"^\| `(\w+)`", section, re.MULTILINE), "unspecified"} == set(REASONS)


def test_nodes_are_added_up_and_declined_calls_come_last() -> None:
    usages = [usage("user", no_tenant=2, declined=90), usage("user", no_tenant=3), usage("menu", closure=7)]
    rows = [each[:3] for each in uncached_calls(merge_namespaces(usages))]
    assert rows == [("menu", "closure", 7), ("user", "no_tenant", 5), ("user", "declined", 90)]
    assert advise([StatsResponse(namespaces=usages, parts=[StorePart()])]) == []


def test_rows_are_bounded_and_a_later_versions_reason_keeps_its_name() -> None:
    rows = uncached_calls(merge_namespaces(usage(f"n{calls}", later=calls) for calls in range(1, 300)))
    assert len(rows) == MAX_ROWS
    assert rows[0] == ("n299", "later", 299, *REASONS["unspecified"])
