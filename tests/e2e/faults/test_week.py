"""One week of `make soak`, with timeouts that are long enough for a busy machine."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.deploy.rendering import Tool
from tests.soak.week import Soak


@pytest.mark.network
@pytest.mark.timeout(1_200)
def test_users_do_not_notice_an_operators_week(tmp_path: Path, tool: Tool) -> None:
    with ExitStack() as stack:
        soak = Soak(stack, tmp_path, tool, is_patient=True)
        soak.run_week()
        soak.conclude()
        assert soak.faults == []
        soak.make_mistakes()
    assert "stale price" in soak.faults[0]
    assert "lost session" in soak.faults[1]
    assert {"page hits", "pages published", "price hits", "sessions found", "jobs run"} <= set(soak.counts)
