"""The cost of a failure grows linearly with the cluster. measure_fleet.py has the times."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from cacheservice.node.cluster.messages import Message
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS
from cacheservice.node.operations import Set, SetResult
from cacheservice.server.codecs import configuration as codec
from tests.simulation import cpu_time
from tests.simulation.fleet import Fleet
from tests.simulation.fleet_events import Events, Plan
from tests.simulation.scenarios import simulate
from tests.simulation.virtual_time import Process, run
from tests.simulation.world import World

SECONDS = 15


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [30, pytest.param(100, marks=pytest.mark.simulation)])
def test_a_lost_node_fails_no_write_and_costs_each_node_few_messages(nodes: int) -> None:
    async def story(world: World) -> None:
        host = world.nodes["n1"]

        async def write(number: int) -> bool:
            await asyncio.sleep(number / 20)
            return isinstance((await host.spawn(host.serve(Set(str(number), b"v"), 2_000)))[0], SetResult)

        await asyncio.sleep(3)
        before = world.agreement_messages
        world.network.hung.add(world.nodes["n2"].address)
        world.crash("n2")
        assert all(await asyncio.gather(*map(write, range(20 * SECONDS))))
        assert world.is_whole()
        heartbeats = (nodes - 1) * SECONDS * 1_000 // HEARTBEAT_MS
        assert world.agreement_messages - before - heartbeats < 45 * nodes

    simulate(nodes, story)


def outcomes(plan: Plan, *names: str) -> list[Counter[str]]:
    async def story() -> list[Counter[str]]:
        events, found = Events(plan), []
        for name in names:
            if name != "cold":
                await events.prepare()
            found.append(await events.run(name))
        events.fleet.stop()
        return found

    return run(story())


@pytest.mark.slow
def test_a_proposal_is_encoded_once_and_not_sent_back() -> None:
    with patch.object(codec, "_configuration_to_proto", wraps=codec._configuration_to_proto) as encode:
        [term] = outcomes(Plan(24, virtual_nodes=8), "term")
    terms = [call.args[0].term for call in encode.call_args_list]
    assert len(terms) == len(set(terms))
    assert term["agreement messages"] < 5 * 24
    assert term["agreement bytes"] < 24 * 24 * 60
    assert term["status bytes"] < 200 * term["status messages"]


@pytest.mark.slow
def test_machines_start_and_restart_with_few_polls_and_exclude_nobody() -> None:
    total = sum(outcomes(Plan(3, 6, restarts=1, virtual_nodes=8), "cold", "roll"), Counter[str]())
    assert (total["ended"], total["excluded"], total["failed calls"]) == (2, 0, 0)
    assert total["poll messages"] < 45 * 18


@pytest.mark.slow
@pytest.mark.parametrize(("late", "is_polling"), [((), True), (("n3",), False)])
def test_a_suspicion_yields_only_to_a_poll_with_a_late_node(late: tuple[str, ...], is_polling: bool) -> None:
    async def story() -> None:
        await (fleet := Fleet(0, virtual_nodes=8)).gather(10)
        await asyncio.sleep(1)
        fleet.counts.clear()
        agreement = fleet.nodes["n2"].node.agreement
        agreement.suspect("n3")
        await agreement.handle("n1", Message(0, participants=frozenset(late), is_poll=True))
        await asyncio.sleep(1)
        fleet.stop()
        assert fleet.counts["poll messages"] == 9 * is_polling

    run(story())


def test_charged_work_delays_only_its_own_process(monkeypatch: pytest.MonkeyPatch) -> None:
    began: list[float] = []
    monkeypatch.setattr(cpu_time, "thread_time", lambda: len(began))  # Each callback takes a second.
    loop, busy, other = cpu_time.ChargingLoop(), Process(), Process()
    loop.is_charging = True
    for process in (busy, busy, busy, other):
        loop.call_soon(lambda: began.append(round(loop.time())), context=process.context)
    loop.run_until_complete(asyncio.sleep(5))
    loop.close()
    assert began == [0, 0, 1, 2]
    core = loop.cores[busy]
    assert (core.seconds, core.longest_step, core.longest_turn) == pytest.approx((3, 1, 2))
