import asyncio
import gc
import os
import random
import signal
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.constants_ast import Constants

from cacheservice.client.keys.closures import forget_warnings
from cacheservice.client.keys.templates import TEMPLATES
from cacheservice.client.loading.uncached import STREAKS
from tests.effort import FULL_EXAMPLES, SOAK
from tests.steady_time import SteadyTime

ROOT = Path(__file__).resolve().parents[1]
_CPU_AT_SETUP = pytest.StashKey[float]()
_SAMPLED_ONE_IN = 64
"""CI runs one in so many tests of `make simulate`. Their names decide which, so the sample is fixed."""
_SEEDS = random.Random()
"""Seeds the generators of in-process nodes."""

# A shell starts background jobs with SIGINT ignored, and the tests' child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline, because machines differ in speed. A failure prints the line that reproduces it.
settings.register_profile(
    "full",
    max_examples=FULL_EXAMPLES if SOAK else 30,
    derandomize=not SOAK,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("quick", settings.get_profile("full"), max_examples=10)
settings.load_profile(os.environ.get("EXAMPLES", "quick"))
if not SOAK:
    # Hypothesis would parse whichever of our modules are imported, and also draw their literals.
    pytest.MonkeyPatch().setattr("hypothesis.internal.conjecture.providers._get_local_constants", Constants)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hides the imported modules and collected tests from the garbage collector, which would rescan them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000, 3, 3)
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Marks tests as e2e by their folder, and all but the first `seed` of a parametrised test as slow.

    Marks the simulations that CI runs as `sampled`. Deselects tests marked `soak` unless SOAK is set.
    """
    if not SOAK:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]
    first_seeds: dict[str, object] = {}
    for item in items:
        if item.nodeid.startswith(("tests/e2e/", "benchmarks/")):
            item.add_marker(pytest.mark.e2e)
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        if seed != first_seeds.setdefault(item.nodeid.partition("[")[0], seed):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("simulation") and crc32(item.nodeid.encode()) % _SAMPLED_ONE_IN == 0:
            item.add_marker(pytest.mark.sampled)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Any) -> Generator[None, object, object]:
    """Repeats the timeout's alarm, because a test may hang again while it unwinds, as in joining a thread."""
    result = yield
    if signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, 30)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    item.stash[_CPU_AT_SETUP] = _cpu_seconds()
    if not SOAK:
        random.seed(item.nodeid)
        _SEEDS.seed(random.random())
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Adds the test's CPU time to the JUnit report. Its wall time depends on what runs beside it."""
    yield
    item.user_properties.append(("cpu_seconds", round(_cpu_seconds() - item.stash[_CPU_AT_SETUP], 2)))


def _cpu_seconds() -> float:
    """Of this process, and of its children that have exited."""
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints what tests have recorded, such as how many tests of other projects they ran."""
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")


@pytest.fixture(autouse=True, scope="session")
def _sources_of_randomness() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        # Child processes must hash differently from each other, as the nodes of a real cluster do.
        patch.delenv("PYTHONHASHSEED", raising=False)
        if not SOAK:
            for module in ("app", "streams.pubsub", "telemetry.timing"):
                patch.setattr(f"cacheservice.server.{module}.Random", lambda: random.Random(_SEEDS.random()))
        yield


@pytest.fixture(autouse=True)
def _own_templates() -> Iterator[None]:
    """A test's key templates must not make later tests run without the cache, nor its warnings mute them."""
    yield
    TEMPLATES.clear()
    forget_warnings()


@pytest.fixture(autouse=True)
def _own_streaks() -> None:
    """Whether a test logs a warning must not depend on the uncached calls of earlier ones."""
    STREAKS.__init__()


@pytest.fixture
def ignore_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the leases of in-process nodes from lapsing while a busy machine stalls.

    Requests would still succeed, but take other paths than those that a test counts or traces.
    """
    monkeypatch.setattr("cacheservice.node.agreement.agreement.READ_LEASE_MS", 60_000)
    monkeypatch.setattr("cacheservice.node.node.STALL_MS", 60_000)


@pytest.fixture
def patient_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raises the connect timeout from one second, which applies whatever a call's own timeout is."""
    for module in ("rpc.http2.channel", "rpc.http2.blocking_channel", "client.sync.driver"):
        monkeypatch.setattr(f"cacheservice.{module}.CONNECT_SECONDS", 3.0)


@pytest.fixture(scope="session")
def tool() -> Callable[[str], str]:
    """Returns the path of a program from `make tools`. If it is missing, skips the test, or fails in CI."""

    def find(name: str) -> str:
        path = ROOT / ".tools" / name
        if not path.exists():
            (pytest.fail if "CI" in os.environ else pytest.skip)(f"{name} is missing: run `make tools`")
        return str(path)

    return find


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    """An exit stack that is closed when the test ends."""
    async with AsyncExitStack() as opened:
        yield opened


@pytest.fixture
async def steady_time() -> SteadyTime:
    """Gives the test's event loop a clock that ignores stalls. Threads keep the real clock."""
    steady = SteadyTime()
    vars(asyncio.get_running_loop())["time"] = steady.now
    return steady


@pytest.fixture(params=["builtin", pytest.param("grpcio", marks=pytest.mark.slow)])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs the test once with each gRPC server, for all nodes that it starts in this process."""
    # Imported late, because the workers of xdist start only after its main process has loaded this file.
    from cacheservice.testing.local import TEST_SETTINGS

    monkeypatch.setitem(TEST_SETTINGS, "transport", request.param)
    return str(request.param)


@pytest.fixture(autouse=True, scope="session")
def _unhurried_transactions() -> None:
    """Lifts the limit for nodes in this process, where one garbage collection can take as long."""
    pytest.MonkeyPatch().setattr("cacheservice.resp.database.CPU_SECONDS", 60.0)
