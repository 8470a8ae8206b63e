import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from cacheservice.client.loading.circuit_breaker import FAILURES
from cacheservice.contrib import lifetime
from cacheservice.contrib.shared import client as shared_client
from cacheservice.testing import NodeProcess


@contextmanager
def open_circuit(adapter: Any) -> Iterator[None]:
    circuit = adapter._shared._circuit
    circuit._failures, circuit._next_probe_at = FAILURES, math.inf
    yield
    circuit.succeeded()


def close_adapters() -> None:
    """Ends the clients that the adapters share, as the end of the process would."""
    for shared in shared_client._clients.values():
        shared.failed_writes.close()
        shared.client.close()


@pytest.fixture(scope="module", autouse=True)
def _connections() -> Iterator[None]:
    """Ends the threads behind the adapters, which otherwise live as long as the process."""
    yield
    close_adapters()
    # They remember failures, and would not log those of the next module.
    shared_client._clients.clear()


@pytest.fixture(autouse=True)
def _as_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Failed deletions are queued. test_lost_deletions.py has the processes in which they are not."""
    monkeypatch.setattr(lifetime, "_is_declared", True)


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a node for tests that have keys of their own. Leases in `short` end soon."""
    folder = tmp_path_factory.mktemp("node")
    settings = folder / "node.toml"
    settings.write_text(
        "[namespaces.short]\nlease_seconds = 1\n[namespaces.slow]\nslow_failure_seconds = 0\n"
        "[namespaces.quick]\nslow_failure_seconds = 3600\n"
        "[namespaces.kept]\nstale_if_error_seconds = 3600\nslow_failure_seconds = 3600\n"
        "[namespaces.passing]\nmax_concurrent_loads = 1\n"
        "[namespaces.single]\nmax_concurrent_loads = 1\nlease_seconds = 600\n"
        "[namespaces.exact]\nnear_cache = true\n"
    )
    process = NodeProcess(folder, "n1", "--config", str(settings))
    yield process.address
    assert process.stop() == 0


NOBODY = "127.0.0.1:1"
"""An address where nobody listens."""
