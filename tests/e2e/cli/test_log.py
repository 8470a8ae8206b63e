"""The log of a node as text and as JSON."""

import json
import logging
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import pytest

from cacheservice.cli.nodes.log import JsonFormatter, TextFormatter
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.testing import NodeProcess, wait_until
from tests.unit.rpc.handlers import add_handlers
from tests.unit.server.serving import serving

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


def test_each_line_is_an_object_with_the_node_in_it(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1", "--log-format", "json")
    wait_until(lambda: "ready node=n1" in node.log.read_text(), "the node is ready")
    assert node.stop() == 0
    lines = list(map(json.loads, node.log.read_text().splitlines()))
    assert {line["node_id"] for line in lines} == {"n1"}
    assert {line["level"] for line in lines} == {"info"}
    assert lines[-1]["message"] == "stopped"
    times = [datetime.fromisoformat(line["time"]) for line in lines]
    assert times == sorted(times)


def test_each_line_of_text_has_the_node_too(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1")
    node.wait_ready()
    assert node.stop() == 0
    assert {line.split()[3] for line in node.log.read_text().splitlines()} == {"n1"}


def test_a_defect_stays_on_one_line() -> None:
    try:
        raise ValueError("first\nsecond")
    except ValueError:
        record = logging.LogRecord("log", logging.ERROR, "", 1, "%s", ("a\nb",), sys.exc_info())
    text = JsonFormatter("n1").format(record)
    assert "\n" not in text
    line = json.loads(text)
    assert line["message"] == "a\nb"
    assert line["exception"].endswith("ValueError: first\nsecond")


@pytest.mark.parametrize("formatter", [JsonFormatter("n1"), TextFormatter("n1")])
async def test_the_log_records_of_a_call_have_its_trace(
    formatter: logging.Formatter, caplog: pytest.LogCaptureFixture
) -> None:
    """And what other calls log has none."""

    async def fail(*_: Any) -> bytes:
        raise ZeroDivisionError

    caplog.handler.setFormatter(formatter)
    methods = Methods()
    add_handlers(methods, "t.T", {"M": grpc.unary_unary_rpc_method_handler(fail, bytes, bytes)})
    async with serving(methods) as channel:
        ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/t.T/M")
        for metadata in ((("traceparent", f"00-{TRACE_ID}-00f067aa0ba902b7-01"),), ()):
            call = ask(b"", metadata=metadata)
            assert await call.code() == grpc.StatusCode.INTERNAL
    _, first, second = caplog.text.split("bug while handling a request")
    assert TRACE_ID in first
    assert "trace_id" not in second


async def test_headers_stay_out_of_it_at_every_level(caplog: pytest.LogCaptureFixture) -> None:
    """Callers may have credentials in them."""

    async def answer(*_: Any) -> bytes:
        return b""

    methods = Methods()
    add_handlers(methods, "t.T", {"M": grpc.unary_unary_rpc_method_handler(answer, bytes, bytes)})
    with caplog.at_level(logging.DEBUG):
        async with serving(methods) as channel:
            ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/t.T/M")
            await ask(b"", metadata=(("authorization", "a secret"),))
        logging.getLogger(__name__).debug("the level is right")
    assert caplog.messages[-1] == "the level is right"
    assert "secret" not in caplog.text
