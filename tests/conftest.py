from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from cacheservice.testing.local import TEST_SETTINGS
from tests.effort import FULL_EXAMPLES
from tests.steady_time import SteadyTime

ROOT = Path(__file__).resolve().parents[1]

# A shell starts background jobs with SIGINT ignored, and the tests' child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline, because machines differ in speed. A failure prints the line that reproduces it.
settings.register_profile(
    "full",
    max_examples=FULL_EXAMPLES,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("quick", settings.get_profile("full"), max_examples=10)
settings.load_profile(os.environ.get("EXAMPLES", "quick"))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks all but the first `seed` of each parametrised test as slow, so `make test` runs it once."""
    first_seeds: dict[str, object] = {}
    for item in items:
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        if seed != first_seeds.setdefault(item.nodeid.partition("[")[0], seed):
            item.add_marker(pytest.mark.slow)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints what tests have recorded, such as how many tests of other projects they ran."""
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")


@pytest.fixture
def no_doubts(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests with nodes in this process, which a busy machine may let stand still for a second.

    These would then ask each other before they answer, and refuse writes for a moment.
    """
    monkeypatch.setattr("cacheservice.node.rebalancing.ownership.SUSPENSION_MS", 60_000)


@pytest.fixture
def patient_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever its timeout is, a call to a single address fails if connecting twice takes over a second."""
    monkeypatch.setattr("cacheservice.rpc.http2.channel.CONNECT_SECONDS", 3.0)


@pytest.fixture(scope="session")
def tool() -> Callable[[str], str]:
    """Finds a tool that `make tools` builds; skips where there is no Go toolchain, but never in CI."""

    def find(name: str) -> str:
        path = ROOT / ".tools" / name
        if path.exists():
            return str(path)
        if shutil.which("go") is None and "CI" not in os.environ:
            pytest.skip(f"{name} is built with Go, which is not installed")
        pytest.fail(f"{name} is missing: run `make tools`")

    return find


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    """What the test has opened; closed in the end."""
    async with AsyncExitStack() as opened:
        yield opened


@pytest.fixture
async def steady_time() -> SteadyTime:
    """The clock of the test's event loop, from now until that is closed. Threads keep the real one."""
    steady = SteadyTime()
    vars(asyncio.get_running_loop())["time"] = steady.now
    return steady


@pytest.fixture(params=["builtin", pytest.param("grpcio", marks=pytest.mark.slow)])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs the test once with each gRPC server, for all nodes that it starts in this process."""
    monkeypatch.setitem(TEST_SETTINGS, "transport", request.param)
    return str(request.param)
