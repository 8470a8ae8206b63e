"""Dictionaries are learned beside the event loop."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from threading import get_ident

import pytest

from cacheservice.server.process.background import TrainingThread
from tests.unit.node.shard.compressing import Fixture
from tests.waiting import until


@pytest.fixture
def thread() -> Iterator[TrainingThread]:
    with closing(TrainingThread()) as thread:
        yield thread


async def test_training_runs_in_another_thread_and_reports_on_the_event_loop(
    thread: TrainingThread,
) -> None:
    told: asyncio.Future[tuple[bytes | None, int]] = asyncio.get_running_loop().create_future()
    thread.run_training(lambda: b"%d" % get_ident(), lambda data: told.set_result((data, get_ident())))
    trained_in, told_in = await asyncio.wait_for(told, 20)
    assert trained_in is not None
    assert int(trained_in) != told_in == get_ident()


async def test_a_namespace_learns_again_after_a_failure(
    thread: TrainingThread, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise MemoryError

    at = Fixture(run_training=thread.run_training)
    with monkeypatch.context() as patch:
        patch.setattr("cacheservice.node.shard.compression.train", fail)
        at.write("a", range(20))
    await until(lambda: not at.compression.is_training_first)
    assert "could not train a dictionary" in caplog.text
    at.write("a", range(100))
    await until(at.compression.in_use)
