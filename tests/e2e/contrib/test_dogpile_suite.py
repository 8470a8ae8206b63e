"""dogpile.cache's own suites for backends, from its package, on ours."""

import pytest

pytest.importorskip("dogpile.cache")

from dogpile.testing import fixtures

UNCONNECTED = {"arguments": {"secret": "s"}}
"""The suites build a backend before any fixture runs."""


@pytest.fixture(scope="class")
def _arguments(request: pytest.FixtureRequest, node: str) -> None:
    request.cls.config_args = {"arguments": {"targets": node, "timeout": 10, "ttl": 60, "secret": "s"}}


@pytest.mark.usefixtures("_arguments")
class TestBackend(fixtures._GenericBackendTestSuite):
    backend = "cacheservice"
    config_args = UNCONNECTED


@pytest.mark.usefixtures("_arguments")
class TestSerializer(fixtures._GenericSerializerTestSuite, fixtures._GenericBackendTestSuite):
    backend = "cacheservice"
    config_args = UNCONNECTED


@pytest.mark.usefixtures("_arguments")
class TestMutex(fixtures._GenericMutexTestSuite):
    backend = "cacheservice"
    config_args = UNCONNECTED
