import pytest

from tests.unit.node.nodes import Cluster


@pytest.fixture
async def cluster(virtual_time: None) -> Cluster:  # noqa: ARG001
    return await Cluster().start()
