from __future__ import annotations

from typing import Any

import pytest

from cacheservice.testing import LocalCluster

NAMESPACES = {"a": {"replication": "async"}, "b": {"replication": "async"}}


@pytest.mark.parametrize(
    ("settings", "warnings"),
    [
        ({"replication": "all"}, 0),
        ({"replication": "async"}, 1),
        ({"namespaces": NAMESPACES}, 1),
        ({"replication": "async", "namespaces": NAMESPACES}, 1),
    ],
)
async def test_a_node_with_the_replication_setting_starts_and_warns_of_async(
    settings: dict[str, Any], warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with LocalCluster(1, **settings):
        assert caplog.text.count('replication = "async" no longer has an effect') == warnings
