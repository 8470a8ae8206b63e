"""A scenario in which the release of a lock fails."""

from contextlib import suppress

import pytest

from cacheservice import Client
from cacheservice.errors import Overloaded
from cacheservice.server.requests.admission import Admission
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import WAIT_SECONDS, Adapter, CallError, polling

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def test_a_failed_release_is_repeated_and_spares_the_next_holder(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Overloaded("busy")

    async with (
        LocalCluster() as cluster,
        Client(cluster.addresses, timeout=WAIT_SECONDS) as raw,
        adapter.opened(*cluster.addresses, timeout_ms=300) as client,
    ):
        for key in ("lost", "held"):
            assert await client("lock", key=key, ttl_ms=3_600_000, wait=True)
        await raw.set("lost", b"the next holder")
        with monkeypatch.context() as overload:
            overload.setattr(Admission, "check", refuse)
            for key in ("lost", "held"):
                with suppress(CallError):  # Go returns the error of the first attempt.
                    await client("unlock", key=key)
        async for _ in polling():
            if await raw.get("held") is None:
                break
        assert await raw.get("lost") == b"the next holder"
