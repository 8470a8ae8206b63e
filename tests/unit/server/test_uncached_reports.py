"""What a node accepts as a report of uncached calls, and where it shows it."""

from contextlib import AsyncExitStack

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.operations import Release, UncachedReason, UncachedReport
from cacheservice.server.codecs import decode
from tests.unit.server.serving import address_of, started
from tests.unit.server.telemetry.fetching import fetch
from tests.unit.server.uncached import report_of, send


@pytest.mark.parametrize("number", [-1, len(UncachedReason)])
def test_an_unknown_reason_is_unspecified_and_a_report_has_no_other_effect(number: int) -> None:
    request = report_of("user:1", "no_tenant")
    request.uncached.reason = number  # type: ignore[assignment]
    request.error, request.too_large = "failed", True
    assert decode.release(request) == Release(
        "user:1", b"", uncached=UncachedReport(UncachedReason.UNSPECIFIED, 1)
    )


def test_a_report_needs_a_key_and_has_no_token() -> None:
    with pytest.raises(InvalidArgument, match="key"):
        decode.release(report_of("", "no_tenant"))
    request = report_of("user:1", "no_tenant")
    request.lease_token = b"token"
    with pytest.raises(InvalidArgument, match="lease_token must be empty with uncached"):
        decode.release(request)


async def test_the_http_port_names_no_namespace_that_may_be_private(stack: AsyncExitStack) -> None:
    node = await started(stack, http_listen="127.0.0.1:0")
    await send(address_of(node), report_of("ada@example.com:cart", "no_tenant"))
    for path in ("/metrics", "/cluster"):
        text = (await fetch(node.http_port, path)).text
        assert "no_tenant" in text
        assert "ada@" not in text
