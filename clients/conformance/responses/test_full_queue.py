"""An invalidation is done or queued, or its caller is told."""

import secrets

import pytest
from grpc import StatusCode

from cacheservice.testing import ProcessCluster
from clients.conformance.responses.servers import BUILDERS, COMMANDS, Origin, started

pytestmark = [pytest.mark.e2e, pytest.mark.soak]


@pytest.mark.parametrize("name", COMMANDS)
async def test_a_call_fails_if_its_invalidation_finds_the_queue_full(name: str) -> None:
    """The queue holds 4 MiB, and each call adds about 1.4 KiB."""
    command, codes = COMMANDS[name] or BUILDERS[name](), list[StatusCode]()
    with ProcessCluster(1) as cluster:
        async with (
            Origin().listening() as origin,
            started(name, command, cluster.addresses[0], origin.address) as server,
        ):
            cluster["n1"].kill()
            while len(codes) < 4_000 and codes[-1:] != [StatusCode.INTERNAL]:
                update = server("Update", id=secrets.token_hex(512), timeout=4)
                codes.append((await origin.play(update, "done")).code)
    assert (set(codes[:2_000]), codes[-1]) == ({StatusCode.OK}, StatusCode.INTERNAL)
