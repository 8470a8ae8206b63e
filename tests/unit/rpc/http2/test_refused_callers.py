"""How often the log tells of callers that TLS refuses."""

import logging
import ssl

import pytest

from cacheservice.rpc.refused_handshakes import PAUSE_SECONDS, RECENT_MINUTES, RefusedHandshakes
from tests.documents import runbook_entries


def failure(reason: str) -> ssl.SSLError:
    error = ssl.SSLError(1, f"[SSL: {reason}]")
    error.reason = reason
    return error


def test_the_same_problem_is_told_once_a_minute_with_how_many_had_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = 0.0
    refused = RefusedHandshakes(lambda: now)
    with caplog.at_level(logging.WARNING):
        for _ in range(100):
            refused.add("10.0.0.1", failure("WRONG_VERSION_NUMBER"))
            refused.add("10.0.0.2", failure("PEER_DID_NOT_RETURN_A_CERTIFICATE"))
            refused.add("10.0.0.3", ConnectionResetError())
        now = PAUSE_SECONDS
        refused.add("10.0.0.4", failure("HTTP_REQUEST"))
    assert caplog.messages == [
        "refused 10.0.0.1: it does not use TLS",
        "refused 10.0.0.2: it has no certificate",
        "refused 10.0.0.4: it does not use TLS (99 more since then)",
    ]
    assert (refused.counts["plaintext"], sum(refused.counts.values())) == (101, 201)
    now = RECENT_MINUTES * 60
    [(warning, _)] = refused.warnings()
    assert warning.endswith("a caller does not use TLS")
    assert all(f"`{reason}`" in runbook_entries()["tls-handshakes-are-refused"] for reason in refused.counts)
