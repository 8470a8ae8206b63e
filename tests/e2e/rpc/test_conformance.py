"""What h2spec, which checks servers against RFC 7540 and RFC 7541, finds at a node that it sends gRPC calls.

RFC 9113, which has replaced RFC 7540, requires less of a server in places.
"""

import asyncio
import logging
import os
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from xml.etree import ElementTree

import pytest

from cacheservice.server.app import NodeServer
from cacheservice.v1.cache_pb2 import SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.e2e.go_program import BUILD_SECONDS
from tests.e2e.rpc.h2spec.build import built
from tests.unit.server.serving import channel_to, started

pytestmark = pytest.mark.timeout(2 * BUILD_SECONDS)

Case = tuple[str, str]
"""Section and description."""

LATE = "the stream has ended here by then; what comes late is ignored, as it may have been on its way"
NO_PRIORITIES = "priorities are ignored; RFC 9113 has deprecated them (section 5.3.2)"
NO_LENGTHS = "gRPC messages have a length of their own, and content-length is ignored"
FAILURES = {
    ("http2/4.2", "Sends a large size HEADERS frame that exceeds the SETTINGS_MAX_FRAME_SIZE"): (
        "it exceeds the size that every server must accept; this one allows more"
    ),
    ("http2/5.1", "closed: Sends a DATA frame after sending RST_STREAM frame"): LATE,
    ("http2/5.1", "closed: Sends a HEADERS frame after sending RST_STREAM frame"): LATE,
    ("http2/5.1", "closed: Sends a DATA frame"): LATE,
    ("http2/5.1", "closed: Sends a HEADERS frame"): LATE,
    ("http2/5.1.1", "Sends stream identifier that is numerically smaller than previous"): LATE,
    ("http2/5.3.1", "Sends HEADERS frame that depend on itself"): NO_PRIORITIES,
    ("http2/5.3.1", "Sends PRIORITY frame that depend on itself"): NO_PRIORITIES,
    (
        "hpack/6.3",
        "Sends a dynamic table size update larger than the value of SETTINGS_HEADER_TABLE_SIZE",
    ): "the server asks for no table, to decode headers faster, but clients may have one of the usual size",
    (
        "http2/6.9.1",
        "Sends multiple WINDOW_UPDATE frames increasing the flow control window to above 2^31-1 on a stream",
    ): "the whole connection is closed, which is allowed for every error of a stream (section 5.4)",
    (
        "http2/8.1.2.6",
        'Sends a HEADERS frame with the "content-length" header field which does not equal the '
        "DATA frame payload length",
    ): NO_LENGTHS,
    (
        "http2/8.1.2.6",
        'Sends a HEADERS frame with the "content-length" header field which does not equal the '
        "sum of the multiple DATA frames payload length",
    ): NO_LENGTHS,
}
"""The cases in which the node does something else, and why that is right."""

HALF_CLOSED = {
    "http2/5.1/5": ("http2/5.1", "half closed (remote): Sends a DATA frame"),
    "http2/5.1/6": ("http2/5.1", "half closed (remote): Sends a HEADERS frame"),
    "http2/6.1/2": (
        "http2/6.1",
        'Sends a DATA frame on the stream that is not in "open" or "half-closed (local)" state',
    ),
}
"""Cases that need a call which is not answered yet. A Get may or may not be, so they count with a Watch."""


@pytest.fixture(scope="module")
def h2spec(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("go") is None and "CI" not in os.environ:
        pytest.skip("h2spec is built with Go, which is not installed")
    return built(tmp_path_factory.mktemp("h2spec"))


async def verdicts(
    h2spec: Path, node: NodeServer, method: str, *sections: str, seconds: int = 2
) -> dict[Case, bool]:
    """Whether each case has passed; one that was skipped has not."""
    report = h2spec.with_name(f"{method}.xml")
    path = f"/cacheservice.v1.CacheService/{method}"
    options = (f"--port={node.port}", f"--path={path}", f"--timeout={seconds}", f"--junit-report={report}")
    checking = await asyncio.create_subprocess_exec(h2spec, *options, *sections)
    await checking.wait()
    passed: dict[Case, bool] = {}
    for case in ElementTree.parse(report).iter("testcase"):
        name = case.attrib["package"], case.attrib["classname"]
        # Some cases have the same name.
        passed[name] = passed.get(name, True) and len(case) == 0
    return passed


async def test_h2spec_fails_only_the_known_cases(
    h2spec: Path, stack: AsyncExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    node = await started(stack)
    await CacheServiceStub(await channel_to(stack, node)).Set(SetRequest(key="h2spec", value=b"a value"))
    passed = await verdicts(h2spec, node, "Get")
    # The node serves a thousand calls before it refuses one, which can take longer than the usual timeout.
    passed |= await verdicts(h2spec, node, "Get", "http2/5.1.2", seconds=60)
    watching = await verdicts(h2spec, node, "Watch", *HALF_CLOSED)
    assert watching.keys() == set(HALF_CLOSED.values())
    assert len(passed) > 140
    assert {case for case, has_passed in (passed | watching).items() if not has_passed} == FAILURES.keys()
    assert sum(part.stats.hits for part in node._node.shard.store.parts.values()) > 20, "keys were read"
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
