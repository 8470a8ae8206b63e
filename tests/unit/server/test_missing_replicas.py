"""The warning that entries have fewer copies than the replication factor."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.membership import Member, Phase, State
from cacheservice.node.cluster.peers import ViewBuilder
from cacheservice.server import missing_replicas
from cacheservice.server.config import Settings
from cacheservice.server.missing_replicas import MissingReplicasLog
from tests.unit.server.serving import two_settled
from tests.waiting import until


def member(name: str, **fields: Any) -> Member:
    return Member(name, f"{name}:1", **fields)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    own = [record for record in caplog.records if record.name == missing_replicas.__name__]
    return [record.getMessage() for record in own if record.levelno == logging.WARNING]


def follow(*views: list[Member], **given: Any) -> None:
    """Shows the views, one after the other, to the log of node "a"."""
    settings = Settings(node_id="a", **given)
    log = MissingReplicasLog(settings, lambda: settings.seeds)
    for members in views:
        log.update(ViewBuilder(1, settings.replication_factor).view_of(members).ring, members)


A, B, C = map(member, "abc")


async def test_a_normal_start_is_silent(caplog: pytest.LogCaptureFixture) -> None:
    workers = [member(name, failure_domain="pod") for name in "ab"]
    follow([A], [A, member("b", phase=Phase.JOINING)], [A, B])
    follow(workers, [*workers, member("c", phase=Phase.JOINING)], [*workers, C], seeds="c:1")
    assert warnings(caplog) == []


async def test_each_change_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    dead_b, dead_c = B.with_state(State.DEAD), C.with_state(State.DEAD)
    whole, two, one = [A, B, C], [A, B, dead_c], [A, dead_b, dead_c]
    leaving = [member("a", phase=Phase.LEAVING), B, dead_c]
    follow(whole, two, two, one, one, whole, two, leaving, replication_factor=3)
    assert [line.partition(",")[0] for line in warnings(caplog)] == [
        "each entry has 2 copies",
        "each entry has 1 copy",
        "each entry has 2 copies",
    ]


@pytest.mark.parametrize("given", [{"seeds": "b:1"}, {"replication_factor": 2}])
async def test_a_node_that_stays_alone_warns_unless_it_is_meant_to(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, given: dict[str, Any]
) -> None:
    monkeypatch.setattr(missing_replicas, "START_SECONDS", 0)
    follow([A])
    follow([A], **given)
    await until(lambda: bool(warnings(caplog)))
    [warning] = warnings(caplog)
    assert "the ring has 1 node" in warning


async def test_nodes_in_one_failure_domain_warn_at_once(caplog: pytest.LogCaptureFixture) -> None:
    async with AsyncExitStack() as stack:
        await two_settled(stack, failure_domain="rack")
        first, second = warnings(caplog)
    assert first == second
    assert "1 copy, but replication_factor is 2: nodes in one failure domain ('rack')" in first
